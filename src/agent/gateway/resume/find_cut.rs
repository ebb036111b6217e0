//! Finds the point from which another engine can continue a stream.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::super::proxy::Proxy;
use super::super::tokenizer::Tokenizer;
use crate::cores::routing::{Contact, Cut, Search};

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Completes the search for the stream of `proxy`. Engines that fail are asked again until `patience` has passed.
///
/// # Errors
/// The reason why there is no such point.
pub(super) async fn find_cut(proxy: &Proxy, search: Option<Search>, patience: Duration) -> Result<Cut, String> {
    let Some(search) = search else { return Ok(Cut::default()) };
    let began = Instant::now();
    let tokenizer = proxy.tokenizer();
    loop {
        match tokenizer.with_any_engine(|engine| complete(search.clone(), &tokenizer, engine)).await {
            Ok(cut) => return Ok(cut?),
            Err(error) if began.elapsed() >= patience => return Err(error),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// The outer error is the engine's, and the inner one the stream's.
async fn complete(
    search: Search,
    tokenizer: &Tokenizer<'_>,
    engine: Contact,
) -> Result<Result<Cut, &'static str>, String> {
    match search {
        Search::Text(search) => tokenizer.counts(&engine, search.texts()).await.map(|counts| search.finish(&counts)),
        Search::Tokens(mut search) => loop {
            let text = tokenizer.text_of(&engine, search.tokens()).await?;
            if let Some(cut) = search.advance(&text) {
                return Ok(cut);
            }
        },
    }
}
