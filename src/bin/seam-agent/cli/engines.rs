//! Parses the engine lists of `--worker-urls`, `--prefill` and `--decode`: URLs and bootstrap ports, separated by
//! spaces or commas.

use clap::parser::Indices;
use seam_config::EngineUrl;
use seam_router::EngineRole;

/// All values of one flag.
pub(super) struct Flag<'a> {
    name: &'static str,
    role: EngineRole,
    /// The values, each with its position on the command line.
    values: Vec<(usize, &'a str)>,
}

impl<'a> Flag<'a> {
    pub(super) fn new(name: &'static str, role: EngineRole, values: &'a [String], at: Option<Indices<'_>>) -> Self {
        Self { name, role, values: at.into_iter().flatten().zip(values.iter().map(String::as_str)).collect() }
    }
}

pub(super) struct Engine {
    pub(super) url: EngineUrl,
    pub(super) role: EngineRole,
    pub(super) bootstrap_port: Option<u16>,
}

#[derive(Default)]
pub(super) struct Listed {
    /// The engines in command-line order. If a URL is listed twice, its first entry wins.
    pub(super) engines: Vec<Engine>,
    /// One line for each entry that is malformed.
    pub(super) problems: Vec<String>,
}

/// One URL or port. A single command-line value holds several words if it is a comma-separated list or a quoted shell
/// variable.
struct Word<'a> {
    flag: &'a Flag<'a>,
    position: usize,
    text: &'a str,
}

impl Word<'_> {
    /// Whether this word is the bootstrap port that follows the prefill URL `url`. A flag's name takes up a position
    /// too, so values at adjacent positions belong to the same occurrence of the flag.
    fn is_bootstrap_port_of(&self, url: &Self) -> bool {
        url.flag.role == EngineRole::Prefill && self.position <= url.position + 1 && is_port_like(self.text)
    }
}

pub(super) fn parse(flags: &[Flag<'_>]) -> Listed {
    let mut words = Vec::new();
    for flag in flags {
        for &(position, value) in &flag.values {
            let texts = value.split(|c: char| c == ',' || c.is_whitespace()).filter(|text| !text.is_empty());
            words.extend(texts.map(|text| Word { flag, position, text }));
        }
    }
    words.sort_by_key(|word| word.position);

    let mut words = words.into_iter().peekable();
    let mut listed = Listed::default();
    while let Some(word) = words.next() {
        let port = words.next_if(|next| next.is_bootstrap_port_of(&word));
        match parse_engine(word.text, word.flag.role, port.map(|port| port.text)) {
            Ok(engine) => listed.engines.push(engine),
            Err(problem) => listed.problems.push(format!("{}: {problem}", word.flag.name)),
        }
    }
    listed
}

fn parse_engine(url: &str, role: EngineRole, port: Option<&str>) -> Result<Engine, String> {
    let url = parse_url(url)?;
    let bootstrap_port = port.filter(|port| !port.eq_ignore_ascii_case("none")).map(|text| {
        let port = text.parse().ok().filter(|port| *port > 0);
        port.ok_or_else(|| format!("found the bootstrap port {text} for {url}, allowed 1 to 65535, or none"))
    });
    Ok(Engine { bootstrap_port: bootstrap_port.transpose()?, url, role })
}

/// Parses an engine URL; `HOST:PORT` means HTTP. Errors leave out the parts of a URL that can hold a secret.
fn parse_url(text: &str) -> Result<EngineUrl, String> {
    if !text.contains('@')
        && let Some((url, _)) = text.split_once('?')
    {
        return Err(format!("found {url:?} with a query; remove the query"));
    }
    if let Some((url, after)) = text.rsplit_once('@') {
        let is_rank = is_port_like(after) && url.parse::<EngineUrl>().is_ok() && !url.contains('?');
        return Err(if is_rank {
            format!("found {text:?}, which names a rank; list {url} once, and Seam detects its ranks")
        } else {
            "found a URL with a user or a password; put the engine's key in a file, and use \
                      --set engine.token_file=FILE"
                .to_owned()
        });
    }
    if is_port_like(text) {
        return Err(format!("found {text:?} in place of a URL; a bootstrap port follows the URL of --prefill"));
    }
    match text.split_once("://") {
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("grpc") => {
            Err(format!("found {text:?}, but gRPC is not supported; start the engine with its HTTP server"))
        }
        Some(_) => text.parse(),
        // Reject a text with neither a scheme nor a port. It is more likely a stray word than an engine on port 80.
        None if !text.split('/').next().is_some_and(|authority| authority.contains(':')) => {
            Err(format!("found {text:?} without a scheme or a port, allowed http://HOST:PORT or HOST:PORT"))
        }
        None => format!("http://{text}").parse(),
    }
}

fn is_port_like(text: &str) -> bool {
    text.eq_ignore_ascii_case("none") || !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
