//! Formats engines as text. Model names and error details come from the engines, so they are sanitised with `one_line`.

use std::collections::BTreeMap;

use seam_engines::State;
use seam_router::{EngineView, RankView};

use crate::paint::one_line;
use crate::table::{count, or_dash, unwrapped};

/// A longer model name is truncated in the table; `--json` has all of it.
const MAX_MODEL_CHARS: usize = 48;

/// The output of `seamctl engines`. `evidence` describes any wrong output, and `discovery_notes` say why pods are
/// missing.
pub(super) fn with_notes<'a>(
    engines: &[EngineView],
    evidence: &str,
    discovery_notes: impl Iterator<Item = &'a str>,
) -> String {
    let notes: String = discovery_notes.map(|note| format!("{}\n", one_line(note))).collect();
    match (engines.is_empty(), notes.is_empty()) {
        (_, true) => list(engines, evidence),
        (true, false) => format!("No engines yet.\n{notes}"),
        (false, false) => format!("{notes}\n{}", list(engines, evidence)),
    }
}

fn list(engines: &[EngineView], evidence: &str) -> String {
    if engines.is_empty() {
        return "No engines. Next: seamctl engines add URL\n".to_owned();
    }
    let head = ["name", "role", "state", "kind", "models", "ranks", "requests", "kv used", "token time", "watched by"];
    let table = unwrapped(head, engines.iter().map(row));
    let problems: String = engines.iter().flat_map(problems).map(|line| line + "\n").collect::<String>() + evidence;
    let gap = if problems.is_empty() { "" } else { "\n" };
    format!("{table}\n{problems}{gap}{}. Next: seamctl status --all\n", summary(engines))
}

/// The output of `seamctl engines add`.
pub(super) fn added(engine: &EngineView) -> String {
    let name = &engine.name;
    let url = one_line(&engine.url);
    let state = condition(engine);
    let problems: String = problems(engine).into_iter().map(|line| line + "\n").collect();
    format!("Added {name} ({url}, role {}); its state is {state}.\n{problems}Next: seamctl engines\n", engine.role)
}

/// Counts the engines by state, such as `4 engines: 3 up, 1 dead`.
pub(crate) fn summary(engines: &[EngineView]) -> String {
    let mut counts: BTreeMap<(bool, &str), usize> = BTreeMap::new();
    for condition in engines.iter().map(condition) {
        *counts.entry((condition != "up", condition)).or_default() += 1;
    }
    let counts: Vec<_> = counts.iter().map(|((_, condition), number)| format!("{number} {condition}")).collect();
    format!("{}: {}", count(engines.len(), "engine"), counts.join(", "))
}

/// One word for how routing treats the engine. It is `degraded` if the engine's ranks are not all in the same
/// condition.
pub(crate) fn condition(engine: &EngineView) -> &'static str {
    let mut ranks = engine.ranks.iter().map(RankView::condition);
    match ranks.next() {
        _ if engine.state != State::Up => engine.state_text(),
        _ if engine.draining => "draining",
        Some(first) if ranks.all(|other| other == first) => first,
        Some(_) => "degraded",
        None => "up",
    }
}

fn row(engine: &EngineView) -> [String; 10] {
    let ranks = &engine.ranks;
    let healthy = ranks.iter().filter(|rank| rank.condition() == "up").count();
    let capacity: f64 = ranks.iter().map(|rank| rank.kv_tokens as f64).sum();
    let used: f64 = ranks.iter().map(|rank| rank.kv_tokens.saturating_sub(rank.kv_tokens_free) as f64).sum();
    let token_time = ranks.iter().filter_map(|rank| rank.token_time_ms).reduce(f64::max);
    // The last measurements of an engine that is down are stale.
    let is_up = engine.state == State::Up;
    [
        engine.name.to_string(),
        engine.role.to_string(),
        condition(engine).to_owned(),
        or_dash((!engine.kind.is_empty()).then(|| one_line(&engine.kind))),
        models(&engine.models),
        format!("{healthy}/{}", ranks.len()),
        engine.requests().to_string(),
        or_dash((is_up && capacity > 0.0).then(|| format!("{:.0} %", 100.0 * used / capacity))),
        or_dash(if is_up { token_time.map(|ms| format!("{ms:.1} ms")) } else { None }),
        engine.agent.as_ref().map_or_else(|| "gateway".to_owned(), |agent| format!("agent {agent}")),
    ]
}

fn models(names: &[String]) -> String {
    let Some((first, others)) = names.split_first() else { return "-".to_owned() };
    let shown: String = first.chars().take(MAX_MODEL_CHARS).collect();
    let ellipsis = if shown.len() < first.len() { "…" } else { "" };
    let more = if others.is_empty() { String::new() } else { format!(" +{}", others.len()) };
    format!("{}{ellipsis}{more}", one_line(&shown))
}

/// A line for the engine's own problem, and one for each problem of its ranks.
fn problems(engine: &EngineView) -> Vec<String> {
    let name = &engine.name;
    let mut lines = Vec::new();
    if !engine.detail.is_empty() {
        lines.push(one_line(&format!("{name} ({}): {}", engine.url, engine.detail)));
    }
    if engine.state != State::Up {
        return lines;
    }
    let mut by_problem: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for rank in &engine.ranks {
        let nic = rank.nic_fault.as_ref().map(|fault| format!("NIC fault: {}", one_line(fault)));
        for problem in rank_problem(rank).into_iter().chain(nic) {
            by_problem.entry(problem).or_default().push(rank.rank.to_string());
        }
    }
    lines.extend(by_problem.into_iter().map(|(problem, ranks)| match ranks.len() {
        all if all == engine.ranks.len() => format!("{name}: {problem}"),
        1 => format!("{name} rank {}: {problem}", ranks.concat()),
        _ => format!("{name} ranks {}: {problem}", ranks.join(", ")),
    }));
    lines
}

fn rank_problem(rank: &RankView) -> Option<String> {
    match rank.state {
        State::Up if rank.ejected => Some("ejected after failed requests (circuit breaker open)".to_owned()),
        State::Up if rank.failing => Some("its last output checks got an error or no response".to_owned()),
        State::Up => rank.slow.map(|times| format!("slow, {times:.1} times the median time per token")),
        state => Some(state.as_str().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use seam_router::EngineRole;

    use super::*;

    fn engine(name: &str, ranks: u32) -> EngineView {
        let rank = |rank| RankView {
            rank,
            state: State::Up,
            ejected: false,
            wrong: false,
            failing: false,
            slow: None,
            nic_fault: None,
            requests: 2,
            waiting: 0,
            max_sessions: 0,
            kv_tokens: 1_000,
            kv_tokens_free: 750,
            token_time_ms: Some(10.0),
        };
        EngineView {
            down_reason: None,
            unreachable: false,
            name: name.parse().unwrap(),
            url: format!("http://{name}:8000"),
            role: EngineRole::Both,
            kind: "vllm".to_owned(),
            state: State::Up,
            since_ms: 0,
            detail: String::new(),
            draining: false,
            agent: None,
            models: vec!["tiny".to_owned()],
            ranks: (0..ranks).map(rank).collect(),
        }
    }

    #[test]
    fn problems_and_unhealthy_ranks_follow_the_table() {
        let mut ranked = EngineView { agent: "gpu-1".parse().ok(), role: EngineRole::Decode, ..engine("b", 4) };
        ranked.models.push("adapter".to_owned());
        (ranked.ranks[1].slow, ranked.ranks[1].token_time_ms) = (Some(4.0), Some(40.0));
        (ranked.ranks[2].state, ranked.ranks[3].state) = (State::Stuck, State::Stuck);
        let mut dead = EngineView { state: State::Dead, detail: "connection refused".to_owned(), ..engine("c", 1) };
        (dead.ranks[0].state, dead.ranks[0].requests) = (State::Dead, 0);
        let expected = " name  role    state     kind  models   ranks  requests  kv used  token time  watched by
 a     both    up        vllm  tiny     1/1    2         25 %     10.0 ms     gateway
 b     decode  degraded  vllm  tiny +1  1/4    8         25 %     40.0 ms     agent gpu-1
 c     both    dead      vllm  tiny     0/1    0         -        -           gateway

b rank 1: slow, 4.0 times the median time per token
b ranks 2, 3: stuck
c (http://c:8000): connection refused

3 engines: 1 up, 1 dead, 1 degraded. Next: seamctl status --all
";
        assert_eq!(list(&[engine("a", 1), ranked, dead], ""), expected);
    }

    #[test]
    fn a_problem_of_all_ranks_is_reported_for_the_whole_engine() {
        let mut ejected = engine("a", 2);
        ejected.ranks.iter_mut().for_each(|rank| rank.ejected = true);
        assert_eq!(condition(&ejected), "ejected");
        assert_eq!(problems(&ejected), ["a: ejected after failed requests (circuit breaker open)"]);
        assert_eq!(condition(&EngineView { draining: true, ..ejected }), "draining");
    }

    #[test]
    fn text_from_an_engine_cannot_control_the_terminal_or_add_lines() {
        let with = |text: &str| {
            let models = vec![text.repeat(100)];
            EngineView { kind: text.to_owned(), detail: text.to_owned(), models, ..engine("a", 1) }
        };
        let hostile = with("x\u{1b}[2J\r\n\u{9b}\u{7}\u{202e}y");
        let plain = with("xy");
        for (text, plain) in [(added(&hostile), added(&plain)), (list(&[hostile], ""), list(&[plain], ""))] {
            assert!(text.chars().all(|c| c == '\n' || c == '…' || (' '..='~').contains(&c)), "{text:?}");
            assert_eq!(text.lines().count(), plain.lines().count());
        }
    }
}
