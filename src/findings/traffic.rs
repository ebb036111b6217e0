//! The traffic of all gateways as the console shows it: figures over time and by model, engines, and notable requests.

use std::collections::BTreeMap;

use seam_router::{EngineView, RequestRecord};
use seam_types::model::{NodeName, WorkloadName};
use serde::{Deserialize, Serialize};

use super::series::INTERVAL_MS;
pub use super::series::{Counts, Histogram, Series, StageSums};

const MINUTE_MS: u64 = 60_000;
/// The longest range, in minutes.
pub const MAX_MINUTES: u64 = super::HISTORY_MS / MINUTE_MS;
/// The most points in a range.
const MAX_POINTS: u64 = 120;
/// The maximum number of failed requests in a list of notable requests.
const MAX_FAILED: usize = 10;
/// The maximum number of requests that have not failed in a list of notable requests.
const MAX_OTHERS: usize = 20;

/// The sort key for listing the requests that have not failed. The highest value comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sort {
    /// The time to the first byte.
    #[default]
    FirstToken,
    /// The mean time between tokens.
    PerToken,
    /// The time to the last byte.
    Total,
    /// The time of arrival.
    Newest,
}

/// Selects the traffic to show.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TrafficQuery {
    /// Only this model's points and requests.
    pub model: Option<String>,
    /// Only this class's requests.
    pub class: Option<WorkloadName>,
    /// The length of the time range, which ends now.
    pub minutes: u64,
    /// The order of the requests.
    pub sort: Sort,
}

/// One gateway's response to a [`TrafficQuery`]. Later versions may add fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayTraffic {
    steps: Vec<(u64, Counts)>,
    last_minute: BTreeMap<String, Counts>,
    /// The engines that the gateway routes to.
    pub engines: Vec<EngineView>,
    /// The result of [`TrafficQuery::notable`].
    pub requests: Vec<RequestRecord>,
}

/// The figures of some interval. A time or a share is `None` if nothing was measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    /// Requests that ended, per second.
    pub requests_per_s: f64,
    /// Requests that failed, per second.
    pub errors_per_s: f64,
    /// The median time to the first token of a stream.
    pub first_token_p50_ms: Option<f64>,
    /// Its 99th percentile.
    pub first_token_p99_ms: Option<f64>,
    /// The percentiles of the time to the first token, for each class that had a response.
    #[serde(default)]
    pub first_token_by_class: BTreeMap<WorkloadName, Percentiles>,
    /// The median of streams' mean times between tokens.
    pub per_token_p50_ms: Option<f64>,
    /// Its 99th percentile.
    pub per_token_p99_ms: Option<f64>,
    /// The share of prompt tokens that were cached.
    pub cache_hit_ratio: Option<f64>,
    /// The most requests that waited in gateways at once.
    pub queued: u64,
    /// The streams that moved.
    pub moves: u64,
}

/// Two percentiles of a time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Percentiles {
    /// The median.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
}

/// `GET /v1/mesh/traffic`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MeshTraffic {
    /// The time of the query, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The time between points.
    pub step_ms: u64,
    /// The start of each step in the range, and its figures.
    pub points: Vec<(u64, Figures)>,
    /// Each model's figures in the last minute. `""` stands for requests without a known model.
    pub models: BTreeMap<String, Figures>,
    /// For each class, the mean time that its streams spent in each stage before their first token, in milliseconds. It
    /// covers the queried time range.
    #[serde(default)]
    pub stage_ms_by_class: BTreeMap<WorkloadName, BTreeMap<String, f64>>,
    /// The engines of all gateways.
    pub engines: Vec<EngineView>,
    /// The newest failed requests, and then others in the query's order.
    pub requests: Vec<RequestRecord>,
    /// The gateways that responded.
    pub gateways: Vec<NodeName>,
    /// Members that did not respond, or whose version does not record traffic.
    pub not_asked: Vec<NodeName>,
}

impl TrafficQuery {
    fn range_ms(&self) -> u64 {
        self.minutes.clamp(1, MAX_MINUTES) * MINUTE_MS
    }

    fn step_ms(&self) -> u64 {
        (self.range_ms() / MAX_POINTS).next_multiple_of(INTERVAL_MS)
    }

    fn since_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.range_ms()).next_multiple_of(self.step_ms())
    }

    /// Returns whether a request has failed, and its sort key; `None` if the request is in flight or does not match the
    /// query.
    #[must_use]
    pub fn rank(&self, request: &RequestRecord, now_ms: u64) -> Option<(bool, f64)> {
        let ended_ms = request.ts.saturating_add(request.total_ms.unwrap_or(0.0) as u64);
        let is_wanted = (self.model.is_none() || self.model == request.model)
            && self.class.as_ref().is_none_or(|class| *class == request.workload);
        let key = match self.sort {
            _ if request.ended.is_none() || ended_ms < self.since_ms(now_ms) || !is_wanted => return None,
            _ if request.is_failed => ended_ms as f64,
            Sort::FirstToken => request.first_byte_ms.or(request.total_ms)?,
            Sort::PerToken => request.per_token_ms?,
            Sort::Total => request.total_ms?,
            Sort::Newest => request.ts as f64,
        };
        Some((request.is_failed, key))
    }

    /// The requests that are listed, in order, given the [`rank`](Self::rank) of each.
    pub fn notable<T>(mut ranked: Vec<((bool, f64), T)>) -> impl Iterator<Item = T> {
        ranked.sort_unstable_by(|(one, _), (other, _)| other.0.cmp(&one.0).then(other.1.total_cmp(&one.1)));
        let others = ranked.split_off(ranked.partition_point(|((is_failed, _), _)| *is_failed));
        ranked.into_iter().take(MAX_FAILED).chain(others.into_iter().take(MAX_OTHERS)).map(|(_, request)| request)
    }
}

/// The start of the first whole interval in the last minute.
fn last_minute(now_ms: u64) -> u64 {
    now_ms.saturating_sub(MINUTE_MS).next_multiple_of(INTERVAL_MS)
}

impl GatewayTraffic {
    /// The counts for a query, without engines and requests.
    #[must_use]
    pub fn of(series: &Series, query: &TrafficQuery, now_ms: u64) -> Self {
        let steps = series.steps(query.since_ms(now_ms), query.step_ms(), query.model.as_deref());
        Self { steps, last_minute: series.by_model(last_minute(now_ms)), ..Self::default() }
    }
}

impl Figures {
    fn of(counts: &Counts, interval_ms: u64) -> Self {
        let per_s = |count: u64| (count as f64 * 1e6 / interval_ms.max(1) as f64).round() / 1e3;
        let Counts { prompt_tokens, cached_tokens, first_token, per_token, .. } = counts;
        let by_class = counts.first_token_by_class.iter().filter_map(|(class, times)| {
            Some((class.clone(), Percentiles { p50_ms: times.quantile(0.5)?, p99_ms: times.quantile(0.99)? }))
        });
        Self {
            requests_per_s: per_s(counts.requests),
            errors_per_s: per_s(counts.errors),
            first_token_p50_ms: first_token.quantile(0.5),
            first_token_p99_ms: first_token.quantile(0.99),
            first_token_by_class: by_class.collect(),
            per_token_p50_ms: per_token.quantile(0.5),
            per_token_p99_ms: per_token.quantile(0.99),
            cache_hit_ratio: (*prompt_tokens > 0).then(|| *cached_tokens as f64 / *prompt_tokens as f64),
            queued: counts.queued,
            moves: counts.moves,
        }
    }
}

impl MeshTraffic {
    /// Merges the gateways' responses.
    #[must_use]
    pub fn of(
        query: &TrafficQuery,
        now_ms: u64,
        responses: Vec<(NodeName, GatewayTraffic)>,
        not_asked: Vec<NodeName>,
    ) -> Self {
        let mut steps = BTreeMap::<u64, Counts>::new();
        let mut models = BTreeMap::<String, Counts>::new();
        let mut engines = BTreeMap::new();
        let mut ranked = Vec::new();
        let mut gateways = Vec::new();
        for (gateway, traffic) in responses {
            gateways.push(gateway);
            traffic.steps.iter().for_each(|(start, counts)| steps.entry(*start).or_default().add_concurrent(counts));
            for (model, counts) in traffic.last_minute {
                models.entry(model).or_default().add_concurrent(&counts);
            }
            for engine in traffic.engines {
                engines.entry(engine.name.clone()).or_insert(engine);
            }
            ranked.extend(traffic.requests.into_iter().filter_map(|it| Some((query.rank(&it, now_ms)?, it))));
        }
        let mut stages = BTreeMap::<WorkloadName, StageSums>::new();
        for (class, sums) in steps.values().flat_map(|counts| &counts.stages_by_class) {
            stages.entry(class.clone()).or_default().add_all(sums);
        }
        let step_ms = query.step_ms();
        let point =
            |start: u64| (start, Figures::of(&steps.remove(&start).unwrap_or_default(), step_ms.min(now_ms - start)));
        // Omit a step that has only just begun, because its rates would be noisy.
        let starts = (query.since_ms(now_ms)..now_ms.saturating_sub(step_ms / 2)).step_by(step_ms as usize);
        let minute_ms = now_ms.saturating_sub(last_minute(now_ms));
        Self {
            now_ms,
            step_ms,
            points: starts.map(point).collect(),
            models: models.into_iter().map(|(model, counts)| (model, Figures::of(&counts, minute_ms))).collect(),
            stage_ms_by_class: stages.into_iter().map(|(class, sums)| (class, sums.means_ms())).collect(),
            engines: engines.into_values().collect(),
            requests: TrafficQuery::notable(ranked).collect(),
            gateways,
            not_asked,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn query(minutes: u64) -> TrafficQuery {
        TrafficQuery { model: None, class: None, minutes, sort: Sort::FirstToken }
    }

    #[test]
    fn percentiles_are_those_of_all_gateways_requests_together() {
        let gateway = |name: &str, class: &str, requests, ms| {
            let mut series = Series::default();
            series.count(NOW_MS - 1, "m", |counts| {
                counts.requests = requests;
                counts.prompt_tokens = 100;
                counts.cached_tokens = requests;
                (0..requests).for_each(|_| counts.record_first_token(&class.parse().unwrap(), ms));
            });
            (name.parse().unwrap(), GatewayTraffic::of(&series, &query(60), NOW_MS))
        };
        let mesh = MeshTraffic::of(
            &query(60),
            NOW_MS,
            vec![gateway("g0", "interactive", 57, 12.8), gateway("g1", "batch", 3, 819.2)],
            Vec::new(),
        );
        let (start, last) = mesh.points.last().unwrap();
        assert_eq!((mesh.points.len(), *start, last.requests_per_s), (120, NOW_MS - 30_000, 2.0));
        assert_eq!((last.first_token_p50_ms, last.first_token_p99_ms), (Some(12.8), Some(819.2)));
        let by_class = last.first_token_by_class.iter().map(|(class, times)| (class.as_str(), times.p99_ms));
        assert_eq!(Vec::from_iter(by_class), [("batch", 819.2), ("interactive", 12.8)]);
        assert_eq!((mesh.models["m"].requests_per_s, mesh.models["m"].cache_hit_ratio), (1.0, Some(0.3)));
        assert_eq!((mesh.points[0].1.requests_per_s, mesh.points[0].1.first_token_p50_ms), (0.0, None));
    }

    #[test]
    fn failed_requests_come_first_and_leave_room_for_the_slowest() {
        let request = |(age_ms, status, first_byte_ms): (u64, u16, u64)| {
            let record = json!({"request_id": "r", "ts": NOW_MS - age_ms, "gateway": "g0", "route": "/", "tokens": 1,
                "workload": "batch", "status": status, "ended": "", "first_byte_ms": first_byte_ms, "total_ms": 0});
            RequestRecord { is_failed: status >= 500, ..serde_json::from_value(record).unwrap() }
        };
        let too_old = [(61_000, 200, 9_000), (61_000, 502, 1)];
        let all = (1..=50).flat_map(|number| [(number, 502, 1), (number, 200, number)]).chain(too_old).map(request);
        let ranked = all.filter_map(|it| Some((query(1).rank(&it, NOW_MS)?, (it.status, NOW_MS - it.ts))));
        let expected = (1..=10).map(|age| (502, age)).chain((31..=50).rev().map(|age| (200, age)));
        assert!(TrafficQuery::notable(ranked.collect()).eq(expected));
    }
}
