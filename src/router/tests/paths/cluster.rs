//! A fixture: a fleet under a steady load, whose ranks have all the metrics of vLLM with NIXL.

use super::*;

/// A transfer, between ranks that are named as in `d0 rank 3`.
pub(super) struct Read {
    from: String,
    to: String,
    owner: Result<u64, (u64, CheckTarget)>,
    /// The time that the engine measures; `None` if the read fails at once.
    ms: Option<u64>,
    ends_at: Mono,
}

/// Returns the time to transfer `TOKENS` in milliseconds, or `None` for a failure. The arguments are the names of the
/// two ranks, and the number of transfers that the decode rank has had so far.
pub(super) type Network = fn(&str, &str, u64) -> Option<u64>;

pub(super) const HEALTHY: Network = |_, _, _| Some(USUAL_MS);

pub(super) struct Cluster {
    pub(super) lab: Lab,
    pub(super) network: Network,
    pub(super) handshake_ms: u64,
    /// The interval between polls. Reports are repeated each second in between.
    pub(super) poll_ms: u64,
    /// The number of tensor-parallel workers per rank. In a slow transfer, only one of them is slow.
    pub(super) workers: u64,
    /// The number of workers whose reads succeed when a transfer fails.
    pub(super) good_workers: u64,
    /// Polls see partial counts: for each transfer in flight, one worker's read is counted before the other workers'
    /// reads.
    pub(super) has_torn_polls: bool,
    /// A decode rank that counts failed fetches of a client that bypasses the gateway, and the interval between those
    /// failures in milliseconds.
    pub(super) outside_failures: Option<(&'static str, u64)>,
    /// The time until the first token after a failed fetch.
    pub(super) recompute_ms: u64,
    pub(super) counts_failures: bool,
    /// The tokens of each client's prompt that the decode ranks have cached, unknown to the gateway.
    pub(super) cached_tokens: u64,
    pub(super) connected_at: BTreeMap<(String, String), Mono>,
    pub(super) in_flight: Vec<Read>,
    pub(super) ended: Vec<Read>,
    pub(super) totals: BTreeMap<String, Fetches>,
    /// For each client transfer of the last run: whether it was strict, its decode rank, and its total time in
    /// milliseconds.
    pub(super) served: Vec<(bool, String, u64)>,
}

impl Cluster {
    pub(super) fn new(engines: &[&str], ranks: u32) -> Self {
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
            good_workers: 0,
            has_torn_polls: false,
            outside_failures: None,
            recompute_ms: USUAL_MS,
            counts_failures: true,
            cached_tokens: 0,
            connected_at,
            in_flight,
            ended,
            totals,
            served,
        }
    }

    pub(super) fn warm(engines: &[&str], ranks: u32) -> Self {
        let mut cluster = Self::new(engines, ranks);
        assert_eq!(cluster.run(20, HEALTHY), [""]);
        cluster
    }

    /// Sends four requests a second, of which two in five are batch. Returns each change of the findings.
    pub(super) fn run(&mut self, seconds: u64, network: Network) -> Vec<String> {
        self.network = network;
        self.served = Vec::new();
        let mut findings = Vec::new();
        for step in 0..seconds * 1_000 / STEP_MS {
            self.lab.gateway.after(STEP_MS).send(Input::Tick);
            self.advance();
            if let Some((rank, _)) = self.outside_failures.filter(|(_, ms)| (step * STEP_MS).is_multiple_of(*ms)) {
                let totals = self.totals.entry(rank.to_owned()).or_default();
                totals.failed += 1;
                totals.tokens += TOKENS;
            }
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

    pub(super) fn send(&mut self, class: Class) {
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

    fn read(&mut self, prefill: &Target, decode: &Target, owner: Result<u64, (u64, CheckTarget)>, tokens: u64) -> u64 {
        let now = self.lab.gateway.now;
        let from = prefill.to_string();
        let to = decode.to_string();
        let free_at =
            self.connected_at.iter().filter(|((_, own), _)| *own == to).map(|(_, at)| *at).fold(now, Mono::max);
        let connected_at =
            *self.connected_at.entry((from.clone(), to.clone())).or_insert(free_at.plus_ms(self.handshake_ms));
        let count = self.in_flight.iter().chain(&self.ended).filter(|it| it.to == to).count();
        let ms = (self.network)(&from, &to, count as u64).map(|ms| ms * tokens / TOKENS);
        let ends_at = connected_at.max(now).plus_ms(ms.unwrap_or(self.recompute_ms));
        self.totals.entry(to.clone()).or_default().tokens += tokens;
        self.in_flight.push(Read { from, to, owner, ms, ends_at });
        ends_at.ms_since(now)
    }

    pub(super) fn advance(&mut self) {
        let now = self.lab.gateway.now;
        for read in Vec::from_iter(self.in_flight.extract_if(.., |it| it.ends_at <= now)) {
            let totals = self.totals.get_mut(&read.to).unwrap();
            totals.reads += if read.ms.is_some() { self.workers } else { self.good_workers };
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

    pub(super) fn poll(&mut self) {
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
                    if self.has_torn_polls
                        && let Some(fetches) = &mut rank.fetches
                    {
                        fetches.reads += self.in_flight.iter().filter(|it| it.to == name).count() as u64;
                    }
                }
                let failed = status.ranks.iter().filter_map(|rank| rank.fetches).map(|it| it.failed).sum();
                status.transfer_failures = Some(TransferFailures { failed, expired: 0 });
            });
        }
    }

    pub(super) fn count(&self, is_strict: bool, decode: &str) -> usize {
        self.served.iter().filter(|(strict, to, _)| *strict == is_strict && to == decode).count()
    }

    pub(super) fn finding(&self) -> String {
        self.lab.gateway.fleet().path_findings().first().map(|it| it.fault.to_string()).unwrap_or_default()
    }
}
