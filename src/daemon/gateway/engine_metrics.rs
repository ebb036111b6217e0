//! `GET /engine_metrics`: the metrics of all engines on one page, in sglang-router's form. Trainers log them from there.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::{HeaderMap, Method, StatusCode};
use futures_util::future::join_all;

use super::access::Trust;
use super::error::GatewayError;
use super::pass_through::PassThrough;
use super::state::Gateway;
use super::workers;

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_SCRAPES: usize = 32;
const MAX_PAGE_BYTES: usize = 256 << 20;

/// Scrapes the engines that are up, and leaves out those that return no metrics.
pub(super) async fn get(gateway: &Gateway, trust: Trust, headers: &HeaderMap) -> Result<String, GatewayError> {
    workers::authorize(gateway, trust, headers)?;
    let engines: Vec<_> =
        gateway.cores.router.read(|fleet, _| fleet.engines.engines_up().map(|(_, it)| it.clone()).collect());
    let headers = &HeaderMap::new();
    let request = PassThrough { gateway, method: Method::GET, headers, is_authenticated: true, timeout: TIMEOUT };
    let mut page = Page::default();
    for batch in engines.chunks(MAX_CONCURRENT_SCRAPES) {
        let responses = join_all(batch.iter().map(|engine| request.send(engine, "/metrics"))).await;
        for (engine, response) in batch.iter().zip(responses) {
            if let Some(response) = response.ok().filter(|response| response.status().is_success()) {
                page.add(&engine.url, &String::from_utf8_lossy(response.body()))?;
            }
        }
    }
    Ok(page.into_text())
}

/// The merged metrics, grouped by family. Prometheus's text format allows each family only once, with all its samples
/// together.
#[derive(Default)]
struct Page {
    families: BTreeMap<String, String>,
    bytes: usize,
}

impl Page {
    /// Adds an engine's samples with the label `worker_addr`, and with underscores for the colons in their names.
    fn add(&mut self, url: &str, text: &str) -> Result<(), GatewayError> {
        let mut family = String::new();
        let mut is_new = false;
        for line in text.lines() {
            let comment = ["# HELP ", "# TYPE "].into_iter().find(|start| line.starts_with(start));
            let Some((name, rest)) = split_name(line.trim_start_matches(comment.unwrap_or(" "))) else { continue };
            let is_same_family = match comment {
                Some(_) => name == family,
                None => matches!(name.strip_prefix(&family), Some("" | "_bucket" | "_sum" | "_count")),
            };
            if !is_same_family {
                is_new = !self.families.contains_key(&name);
                family.clone_from(&name);
            }
            let line = match (comment, rest.strip_prefix('{')) {
                (Some(start), _) if is_new => format!("{start}{name}{rest}\n"),
                (Some(_), _) => continue,
                (None, Some(labels)) => format!("{name}{{worker_addr={url:?},{labels}\n"),
                (None, None) => format!("{name}{{worker_addr={url:?}}}{rest}\n"),
            };
            self.bytes += line.len();
            if self.bytes > MAX_PAGE_BYTES {
                let message = format!("the engines' metrics exceed {MAX_PAGE_BYTES} bytes; scrape each engine instead");
                return Err(GatewayError::new(StatusCode::BAD_GATEWAY, "engines_failed", message));
            }
            self.families.entry(family.clone()).or_default().push_str(&line);
        }
        Ok(())
    }

    fn into_text(self) -> String {
        self.families.into_values().collect()
    }
}

/// Splits a line after the metric name that it begins with.
fn split_name(line: &str) -> Option<(String, &str)> {
    let (name, rest) = line.split_at(line.find(['{', ' '])?);
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_:".contains(&byte));
    is_name.then(|| (name.replace(':', "_"), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_appears_once_with_the_samples_of_all_engines() {
        let text = "# HELP e:t Time.\n# TYPE e:t summary\ne:t_sum{model=\"m:1\"} 2\n\n# A note.\nup 1\n";
        let mut page = Page::default();
        for url in ["a", "b"] {
            page.add(url, text).unwrap();
        }
        let expected = [
            "# HELP e_t Time.",
            "# TYPE e_t summary",
            r#"e_t_sum{worker_addr="a",model="m:1"} 2"#,
            r#"e_t_sum{worker_addr="b",model="m:1"} 2"#,
            r#"up{worker_addr="a"} 1"#,
            r#"up{worker_addr="b"} 1"#,
        ];
        assert_eq!(Vec::from_iter(page.into_text().lines()), expected);
    }
}
