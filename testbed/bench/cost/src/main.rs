//! The parts of the cost benchmark that Python would be too slow for. The script `run` starts them.

mod chat;
mod load;
mod pool;
mod proxy;

use serde::Deserialize;

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The only argument, in JSON.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    Load(load::Options),
    Proxy(proxy::Options),
}

fn main() -> Result<()> {
    let argument = std::env::args().nth(1).ok_or("expected a command in JSON; use testbed/bench/cost/run")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match serde_json::from_str(&argument)? {
        Command::Load(options) => runtime.block_on(load::run(options)),
        Command::Proxy(options) => runtime.block_on(proxy::run(options)),
    }
}
