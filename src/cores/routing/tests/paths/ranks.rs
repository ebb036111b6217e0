//! Fleets under a steady load, whose ranks have all the metrics of vLLM with NIXL.

use std::time::Duration;

use super::*;
use crate::base::model::PathState;
use crate::engines::Fetches;

/// A transfer, between ranks that are named as in `d0 rank 3`.
struct Read {
    from: String,
    to: String,
    owner: Result<u64, (u64, Subject)>,
    /// The time that the engine measures; `None` if the read fails at once.
    ms: Option<u64>,
    ends_at: Mono,
}

/// The milliseconds for `TOKENS`, from the names of the two ranks and the count of the decode rank's transfers.
type Network = fn(&str, &str, u64) -> Option<u64>;

const HEALTHY: Network = |_, _, _| Some(USUAL_MS);

struct Cluster {
    lab: Lab,
    network: Network,
    handshake_ms: u64,
    /// The interval between polls. Reports are repeated each second in between.
    poll_ms: u64,
    /// The tensor-parallel workers of a rank, of which only one is slow.
    workers: u64,
    counts_failures: bool,
    /// The tokens of each client's prompt that the decode ranks have cached, unknown to the gateway.
    cached_tokens: u64,
    connected_at: BTreeMap<(String, String), Mono>,
    in_flight: Vec<Read>,
    ended: Vec<Read>,
    totals: BTreeMap<String, Fetches>,
    /// Whether each client's transfer of the last run was strict, with its decode rank and its whole time.
    served: Vec<(bool, String, u64)>,
}

impl Cluster {
    fn new(engines: &[&str], ranks: u32) -> Self {
        let status = |engine: &str| {
            let mut status = ranked(metered(if engine.starts_with('p') { prefill() } else { decode() }), 0..ranks);
            status.ranks.iter_mut().for_each(|rank| (rank.queued, rank.is_generating) = (Some(0), true));
            status
        };
        let (connected_at, in_flight, ended, totals, served) = Default::default();
        let gateway = Gateway::direct(engines.iter().map(|it| (*it, status(it))));
        let lab = Lab::new(gateway.with_rules(Rules { local: false, ..by_cost() }));
        Self {
            lab,
            network: HEALTHY,
            handshake_ms: 0,
            poll_ms: 500,
            workers: 1,
            counts_failures: true,
            cached_tokens: 0,
            connected_at,
            in_flight,
            ended,
            totals,
            served,
        }
    }

    fn warm(engines: &[&str], ranks: u32) -> Self {
        let mut cluster = Self::new(engines, ranks);
        assert_eq!(cluster.run(20, HEALTHY), [""]);
        cluster
    }

    /// Sends four requests a second, of which two in five are batch. Returns each change of the findings.
    fn run(&mut self, seconds: u64, network: Network) -> Vec<String> {
        (self.network, self.served) = (network, Vec::new());
        let mut findings = Vec::new();
        for step in 0..seconds * 1_000 / STEP_MS {
            self.lab.gateway.after(STEP_MS).send(Input::Tick);
            self.advance();
            match step * STEP_MS % self.poll_ms {
                0 => self.poll(),
                age_ms if age_ms % 1_000 == 0 => self.lab.gateway.repeat_reports(age_ms),
                _ => {}
            }
            if step % 5 == 0 {
                self.send(if self.lab.prompts % 5 < 2 { BATCH } else { Class::FIRST });
            }
            findings.push(self.lab.findings().join("; "));
        }
        findings.dedup();
        findings
    }

    fn send(&mut self, class: Class) {
        let demand = self.lab.new_prompt();
        let (request, _) = self.lab.gateway.begin_as(&demand, class, None);
        while matches!(self.lab.gateway.step(request), Step::Prefill { .. }) {
            self.lab.gateway.next(request, prefilled());
        }
        match self.lab.gateway.step(request).clone() {
            Step::Decode { prefill, decode, .. } => {
                let ms = self.read(&prefill, &decode, Ok(request), TOKENS - self.cached_tokens);
                self.served.push((class.default_limits().is_strict(), decode.to_string(), ms));
            }
            _ => _ = self.lab.gateway.send(Input::Cancel(request)),
        }
    }

    fn read(&mut self, prefill: &Target, decode: &Target, owner: Result<u64, (u64, Subject)>, tokens: u64) -> u64 {
        let (now, from, to) = (self.lab.gateway.now, prefill.to_string(), decode.to_string());
        let free_at =
            self.connected_at.iter().filter(|((_, own), _)| *own == to).map(|(_, at)| *at).fold(now, Mono::max);
        let connected_at =
            *self.connected_at.entry((from.clone(), to.clone())).or_insert(free_at.plus_ms(self.handshake_ms));
        let count = self.in_flight.iter().chain(&self.ended).filter(|it| it.to == to).count();
        let ms = (self.network)(&from, &to, count as u64).map(|ms| ms * tokens / TOKENS);
        let ends_at = connected_at.max(now).plus_ms(ms.unwrap_or(USUAL_MS));
        self.totals.entry(to.clone()).or_default().tokens += tokens;
        self.in_flight.push(Read { from, to, owner, ms, ends_at });
        ends_at.ms_since(now)
    }

    fn advance(&mut self) {
        let now = self.lab.gateway.now;
        for read in Vec::from_iter(self.in_flight.extract_if(.., |it| it.ends_at <= now)) {
            let totals = self.totals.get_mut(&read.to).unwrap();
            totals.reads += if read.ms.is_some() { self.workers } else { 0 };
            totals.failed += u64::from(read.ms.is_none() && self.counts_failures);
            totals
                .slow_reads
                .iter_mut()
                .zip(Fetches::SLOW_MS)
                .for_each(|(count, ms)| *count += u64::from(read.ms > Some(ms)));
            self.lab.finish(Fetch { pair: (read.from.clone(), read.to.clone()), owner: read.owner, since: now, ms: 0 });
            self.ended.push(read);
        }
        let running = Vec::from_iter(self.in_flight.iter().filter_map(|read| Some(read.owner.err()?.1)));
        for (number, TransferTest { legs, tokens, .. }) in self.lab.begin_tests(&running) {
            self.read(legs.prefill.as_ref().unwrap(), &legs.target, Err((number, legs.ids())), tokens);
        }
    }

    fn poll(&mut self) {
        let now = self.lab.gateway.now;
        for engine in self.lab.gateway.engine_names() {
            self.lab.gateway.change(&engine, |status| {
                let is_only_rank = status.ranks.len() == 1;
                for rank in &mut status.ranks {
                    let name = if is_only_rank { engine.clone() } else { format!("{engine} rank {}", rank.id) };
                    let recent = self.ended.iter().rev().take_while(|it| now.ms_since(it.ends_at) < 5_000);
                    let times = recent.filter(|it| it.to == name).filter_map(|it| it.ms);
                    let least = if self.workers > 1 { Some(USUAL_MS) } else { times.clone().min() };
                    rank.load.fetch_ms = least.zip(times.max()).map(|(least, most)| (least as f64, most as f64));
                    rank.load.waiting =
                        self.in_flight.iter().filter(|it| it.to == name).count() as u32 + rank.queued.unwrap();
                    rank.fetches = self.totals.get(&name).copied();
                }
                let failed = status.ranks.iter().filter_map(|rank| rank.fetches).map(|it| it.failed).sum();
                status.transfer_failures = Some(TransferFailures { failed, expired: 0 });
            });
        }
    }

    fn count(&self, is_strict: bool, decode: &str) -> usize {
        self.served.iter().filter(|(strict, to, _)| *strict == is_strict && to == decode).count()
    }

    fn finding(&self) -> String {
        self.lab.gateway.fleet().path_findings().first().map(PathFinding::to_string).unwrap_or_default()
    }
}

fn slow_if(is_slow: bool) -> Option<u64> {
    Some(if is_slow { SLOW_MS } else { USUAL_MS })
}

#[test]
fn one_rank_is_named_with_its_nic_and_its_siblings_go_on_serving() {
    let (mut cluster, network): (_, Network) = (Cluster::warm(&["p0", "d0"], 4), |_, to, _| slow_if(to == "d0 rank 2"));
    cluster.lab.gateway.change("d0", |status| status.rank_nics = (0..4).map(|it| format!("mlx5_{it}")).collect());
    assert_eq!(cluster.run(6, network), ["", "KV transfers to d0 rank 2 are slow"]);
    assert!(cluster.finding().contains("check that rank's NIC (mlx5_2)"), "{}", cluster.finding());
    cluster.run(20, network);
    assert_eq!([0, 1, 2, 3].map(|rank| cluster.count(true, &format!("d0 rank {rank}")) > 0), [true, true, false, true]);
    assert_eq!(cluster.run(10, HEALTHY), ["KV transfers to d0 rank 2 are slow", ""]);
}

#[test]
fn a_jittery_host_keeps_its_finding_and_its_batch_until_it_is_repaired() {
    let network: Network = |_, to, count| Some(USUAL_MS + if to == "d0" && count % 5 == 0 { 1_500 } else { 0 });
    let mut cluster = Cluster::warm(&["p0", "p1", "d0", "d1", "d2"], 1);
    cluster.run(60, network);
    assert_eq!(cluster.run(60, network), ["KV transfers to d0 are stalling"]);
    assert!(cluster.finding().contains("one in 5 stalls for about 1."), "{}", cluster.finding());
    assert_eq!((cluster.count(true, "d0"), cluster.count(false, "d0") > 10), (0, true));
    let fleet = cluster.lab.gateway.fleet();
    let health = fleet.pair_views()[0].health;
    assert_eq!((health.state, health.p99_latency_ms), (PathState::DegradedRestricted, 1_500.0));
    let degraded = fleet.engine_scores().into_iter().filter(|(.., gfs)| *gfs > 0.1);
    assert_eq!(Vec::from_iter(degraded), [(name("d0"), name("d0"), health.gfs)]);
    assert_eq!(cluster.run(60, HEALTHY), ["KV transfers to d0 are stalling", ""]);
}

#[test]
fn a_slow_link_between_racks_is_one_finding() {
    fn rack(engine: &str) -> &'static str {
        if engine.ends_with(['0', '2']) { "a" } else { "b" }
    }
    for (has_racks, expected) in [(true, "between racks a and b"), (false, "between many engines")] {
        let mut cluster = Cluster::warm(&["p0", "p1", "p2", "d0", "d1", "d2", "d3"], 1);
        for engine in cluster.lab.gateway.engine_names().iter().filter(|_| has_racks) {
            cluster.lab.gateway.change(engine, |status| status.rack = Some(rack(engine).to_owned()));
        }
        cluster.run(40, |from, to, _| slow_if(rack(from) != rack(to)));
        assert_eq!(cluster.lab.findings(), [format!("KV transfers {expected} are slow")]);
        assert_eq!(cluster.run(30, HEALTHY).last().unwrap(), "");
    }
}

#[test]
fn handshakes_are_no_fault_and_strict_requests_prefer_connected_ranks() {
    let mut cluster = Cluster { handshake_ms: 3_000, ..Cluster::new(&["p0", "d0", "d1"], 3) };
    assert_eq!(cluster.run(30, HEALTHY), [""]);
    for state in [State::Dead, State::Up] {
        cluster.lab.gateway.change("d1", |status| status.state = state);
    }
    cluster.connected_at.retain(|(_, to), _| to.starts_with("d0"));
    assert_eq!(cluster.run(30, HEALTHY), [""]);
    assert!(cluster.served.iter().all(|(is_strict, _, ms)| !is_strict || *ms == USUAL_MS), "{:?}", cluster.served);
    assert_eq!(cluster.connected_at.len(), 3 * 6);
}

#[test]
fn tokens_that_did_not_move_give_no_baseline() {
    let mut cluster = Cluster { cached_tokens: TOKENS - 128, ..Cluster::new(&["p0", "d0"], 1) };
    cluster.run(10, |_, _, _| Some(400));
    cluster.cached_tokens = 0;
    assert_eq!(cluster.run(20, |_, _, _| Some(400)), [""]);
}

#[test]
fn a_baseline_that_all_transfers_contradict_is_dropped() {
    let findings = Cluster::warm(&["p0", "d0"], 1).run(330, |_, _, _| Some(450));
    assert_eq!(findings, ["", "KV transfers from p0 to d0 are slow", ""]);
}

#[test]
fn one_slow_worker_of_a_full_engine_is_found() {
    let mut cluster = Cluster { workers: 8, ..Cluster::new(&["p0", "d0", "d1"], 1) };
    cluster.run(10, HEALTHY);
    for engine in ["d0", "d1"] {
        cluster.lab.gateway.change(engine, |status| status.ranks[0].queued = Some(1));
    }
    let findings = cluster.run(30, |_, to, _| Some(if to == "d0" { 1_500 } else { USUAL_MS }));
    assert_eq!(findings, ["", "KV transfers from p0 to d0 are slow"]);
}

#[test]
fn a_test_passes_only_if_the_engine_has_counted_its_read() {
    let network: Network = |_, to, _| Some(USUAL_MS).filter(|_| to != "d0");
    let mut cluster = Cluster::warm(&["p0", "d0", "d1"], 1);
    cluster.run(10, network);
    cluster.counts_failures = false;
    assert_eq!(cluster.run(60, network), ["KV transfers from p0 to d0 are failing"]);
    assert_eq!(cluster.run(15, HEALTHY).last().unwrap(), "");
}

#[test]
fn a_repeated_report_makes_no_later_transfer_a_failure() {
    for poll_ms in [1_500, 3_000] {
        let mut cluster = Cluster { poll_ms, ..Cluster::warm(&["p0", "p1", "d0", "d1"], 1) };
        let findings = cluster.run(30, |from, to, _| Some(USUAL_MS).filter(|_| (from, to) != ("p0", "d0")));
        let expected = "KV transfers from p0 to d0 are failing";
        assert_eq!(findings, ["", expected], "{poll_ms}");
        assert_eq!(cluster.run(30, HEALTHY), [expected, ""], "{poll_ms}");
    }
}

#[test]
fn the_tests_of_a_repaired_pair_do_not_wait_for_a_poll_each() {
    let mut cluster = Cluster { poll_ms: 3_000, ..Cluster::warm(&["p0", "p1", "d0", "d1"], 1) };
    cluster.run(18, |from, to, _| Some(USUAL_MS).filter(|_| (from, to) != ("p0", "d0")));
    assert_eq!(cluster.run(12, HEALTHY), ["KV transfers from p0 to d0 are failing", ""]);
}

#[test]
fn one_failure_counts_once_among_repeated_tests() {
    // Without workers the ranks count no reads, which would show that none is missing.
    let mut cluster = Cluster { poll_ms: 3_000, workers: 0, ..Cluster::new(&["p0", "p1", "d0", "d1"], 1) };
    cluster.run(21, HEALTHY);
    cluster.run(18, |from, to, _| Some(USUAL_MS).filter(|_| (from, to) != ("p0", "d0")));
    assert_eq!(cluster.run(6, HEALTHY), ["KV transfers from p0 to d0 are failing"]);
    cluster.totals.get_mut("d0").unwrap().failed += 1;
    cluster.run(3, HEALTHY);
    assert_eq!(cluster.finding(), "");
}

#[test]
fn a_gateway_that_is_short_of_cpu_time_says_so_and_blames_no_path() {
    let mut cluster = Cluster::warm(&["p0", "p1", "d0", "d1"], 1);
    for _ in 0..20 {
        // The engines share the gateway's CPUs, so their own times are long too.
        cluster.network = |_, _, _| Some(SLOW_MS);
        cluster.send(Class::FIRST);
        cluster.lab.gateway.after(SLOW_MS);
        cluster.advance();
        cluster.lab.gateway.send(Input::Paused(Duration::from_millis(SLOW_MS)));
        assert_eq!((cluster.run(1, HEALTHY), cluster.lab.is_all_clear()), (vec![String::new()], true));
    }
    let line = |cluster: &Cluster| cluster.lab.gateway.fleet().paths.starvation("g").map(|it| it.line);
    assert_eq!(line(&cluster).unwrap(), "the gateway g is short of CPU time");
    cluster.run(10, HEALTHY);
    assert_eq!(line(&cluster), None);
}
