//! Finds the point from which another engine can continue a stream.

use std::time::Duration;

use seam_router::{Contact, Cut, Search};
use tokio::time::{Instant, sleep};

use super::super::proxy::Proxy;
use super::super::tokenizer::Tokenizer;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Runs `search` to find the point from which the stream of `proxy` can continue. Failed tokenizer calls are retried
/// until `patience` has passed.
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

/// Runs the search with one engine's tokenizer. The outer error means that the engine failed. The inner error means
/// that the stream has no point from which it can continue.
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
