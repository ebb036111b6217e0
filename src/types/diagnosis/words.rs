//! The line and the advice for each symptom.

use super::{Cause, Fault, Lateness, Site, Suspicion, Symptom, Topic, Trouble};
use crate::api::Status;

pub const CHECK_GPU: &str = "look for a throttled GPU, or another process on its host";
const CHECK_BETWEEN: &str = "check the network between them";

impl Fault {
    /// The faulty part and its symptom, without the start.
    pub fn line(&self) -> String {
        let site = &self.site;
        match &self.symptom {
            Symptom::Impaired => format!("the engine {site} is up, with a problem"),
            Symptom::Down { state } => format!("the engine {site} is {state}"),
            Symptom::Unreachable { gateway } => format!("{gateway} cannot connect to the engine {site}"),
            Symptom::RejectsKey => format!("{site} rejects the gateway's API key"),
            Symptom::Troubled { trouble, ranks } => match &ranks[..] {
                [] => format!("{site} {}", trouble.words()),
                [rank] => format!("{site} {} on rank {rank}", trouble.words()),
                _ => format!("{site} {} on ranks {}", trouble.words(), listed(ranks)),
            },
            Symptom::WrongOutput { ranks, prompts: None } => wrong_output(site, ranks),
            Symptom::WrongOutput { ranks, prompts: Some(kind) } => {
                format!("{} for {kind} prompts", wrong_output(site, ranks))
            }
            Symptom::Pauses => format!("{site} keeps pausing"),
            Symptom::FailedFetches => format!("{site} fails to fetch KV caches from an unknown sender"),

            Symptom::Nic { name, state } => format!("{name} on {} {state}", listed(&site.hosts())),
            Symptom::LostProbes { cause, loss } => format!("the KV network {site} {}", cause.words(*loss)),
            Symptom::BadPaths { rail, .. } if matches!(site, Site::Pair { .. }) => {
                format!("{} is {}", paths(site, rail.as_deref()), if self.is_lost { "unusable" } else { "gray" })
            }
            Symptom::BadPaths { rail, is_lossy, .. } => {
                let state = if *is_lossy { "loses packets" } else { "is slow" };
                format!("the network {site} {state}{}", after(" on ", rail.as_deref()))
            }
            Symptom::MostPathsBad { rail, is_lossy, bad, all, .. } => {
                let state = if *is_lossy { "lose packets" } else { "are slow" };
                format!("the paths of {bad} of {all} host pairs {state}{}", after(" on ", rail.as_deref()))
            }
            Symptom::Recovering { rail } => format!("{} is recovering", paths(site, rail.as_deref())),
            Symptom::LateTransfers { lateness, .. } => {
                format!("KV transfers {} are {}", self.scope(), lateness.words())
            }
            Symptom::SlowLink => format!("KV transfers {} are slow", self.scope()),
            Symptom::FailingSplits => format!("split requests {} fail", self.scope()),
            Symptom::SteadyDelay => format!("all paths {site} share a steady delay"),
            Symptom::UnreachedBandwidth { declared_gbps } => {
                format!("rail {site} does not reach its declared {declared_gbps} Gb/s")
            }

            Symptom::NoEngine | Symptom::EnginesDown => format!("the model {site} has no engine that can serve it"),
            Symptom::UnreadyPods => {
                format!("{}the model {site} has no engine that can serve it", Status::DISCOVERY_NOTE)
            }
            Symptom::ShortOfMemory => format!("KV memory limits {site}"),
            Symptom::NotSplit => format!("no prompt of {site} is split"),
            Symptom::FailsCheck { prompts } => format!("no engine of {site} passes the check with {prompts} prompts"),
            Symptom::Unchecked => format!("not measured: the output of {site}"),
            Symptom::TestsPaused => format!("test transfers of {site} are paused"),

            Symptom::ShortOfCpu => format!("the gateway {site} is short of CPU time"),
            Symptom::IgnoresFaults { leg, is_random, .. } => {
                let method = if *is_random { "at random" } else { "by round robin" };
                format!("{site} chooses{} engines {method}", after(" ", leg.as_deref()))
            }
            Symptom::UntimedPairs { untimed, all } => {
                format!("not measured: the speed of {untimed} of {all} prefill/decode pairs")
            }
            Symptom::UnusedConnectors { engines } => {
                format!("{engines} aggregated engines seem to have a KV connector")
            }
            Symptom::LatencyLimitUnmet => format!("class {site} has a latency limit that no healthy path meets"),
            Symptom::LimitsTooFine { classes } => {
                format!("the limits of {} are finer than the gateway can measure", listed(classes))
            }
            Symptom::Note { line, .. } => line.clone(),
            Symptom::Unknown => format!("{site} has an unknown fault"),
        }
    }

    /// What to do; may be empty.
    pub fn advice(&self) -> String {
        let advice = match &self.symptom {
            Symptom::Down { .. } => "check the engine's log",
            Symptom::Unreachable { .. } => {
                "start the engine with --host 0.0.0.0, open its port in the firewall, or correct engine.advertise"
            }
            Symptom::RejectsKey => {
                "put the engine's current key into engine.token_file, and reload the gateway with SIGHUP"
            }
            Symptom::Troubled { trouble: Trouble::Slow, .. } => CHECK_GPU,
            Symptom::Troubled { .. } => "read its log, and restart it",
            Symptom::WrongOutput { .. } => match self.site {
                Site::Node(_) => "restart it",
                Site::Model(_) => "check the weights and the build that they share",
                _ => "check the network, and flush the decode engines' caches",
            },
            Symptom::Pauses => "look for garbage collections, compilations or adapter loads, and check its CPU limit",
            Symptom::FailedFetches => {
                "read its log for the failed fetches, and look for clients that bypass the gateways"
            }

            Symptom::Nic { .. } => "check its cable, switch port and slot; seamctl engines shows the ranks that use it",
            Symptom::LostProbes { cause, .. } => cause.advice(),
            Symptom::BadPaths { is_located: false, .. } => {
                "check both hosts' links, as there are too few other hosts to locate the fault"
            }
            Symptom::BadPaths { .. } if matches!(self.site, Site::Pair { .. }) => CHECK_BETWEEN,
            Symptom::BadPaths { .. } => "check its NIC and its link",
            Symptom::MostPathsBad { sender, .. } => {
                let suspect = sender.as_ref().map_or("a spine".to_owned(), |sender| format!("the NIC of {sender}"));
                &format!("check what they share, such as {suspect}, a switch or other traffic; no drain would help")
            }
            Symptom::Recovering { .. } => "wait; it is restored automatically",
            Symptom::LateTransfers { suspicion, .. } => &self.advice_on_transfers(suspicion),
            Symptom::SlowLink => {
                "unless the hosts are farther apart than others, check the rate of their NICs and PCIe slots"
            }
            Symptom::FailingSplits => {
                "read the engines' logs, and check that the side channel or bootstrap port can be reached"
            }
            Symptom::SteadyDelay => {
                "this counts against no path; if you expect less, check this host's NIC and its switch"
            }
            Symptom::UnreachedBandwidth { .. } => {
                "this counts against no path; if you expect more, check the rail's backend and the hosts' CPUs"
            }

            Symptom::NoEngine => "start an engine for it",
            Symptom::EnginesDown => "run seamctl engines",
            Symptom::UnreadyPods => "read the pods' events and logs",
            Symptom::ShortOfMemory => "add engines, or offload the KV cache",
            Symptom::NotSplit => {
                "if no other finding explains this, check that --kv-connector names the engines' connector"
            }
            Symptom::FailsCheck { .. } if self.topic == Topic::Output => {
                "turn off the prefix cache, or try another build of the engine"
            }
            Symptom::FailsCheck { .. } => "a small model may be unable to; try a long prompt of yours",
            Symptom::Unchecked => "try a prompt of yours",
            Symptom::TestsPaused => "read the engines' logs",

            Symptom::ShortOfCpu => "raise its CPU limit, or move other work off its host",
            Symptom::IgnoresFaults { key, .. } => &format!("remove --{} or gateway.{key}", key.replace('_', "-")),
            Symptom::UntimedPairs { .. } => "run seamctl check",
            Symptom::UnusedConnectors { .. } => "to split requests, list them with --prefill and --decode",
            Symptom::LatencyLimitUnmet => "raise the class's latency_sla, or set its on_no_admissible to least_bad",
            Symptom::Note { advice, .. } => advice,
            Symptom::LimitsTooFine { .. } => "raise their jitter_limit, or accept that shorter stalls go unseen",
            Symptom::Impaired | Symptom::Unknown => "",
        };
        advice.to_owned()
    }

    /// The affected transfers, such as `to d0 rank 3`.
    pub fn scope(&self) -> String {
        match (&self.ends.from, &self.ends.to) {
            (Some(from), Some(to)) => format!("from {from} to {to}"),
            (Some(from), None) => format!("from {from}"),
            (None, Some(to)) => format!("to {to}"),
            (None, None) => self.site.to_string(),
        }
    }

    fn advice_on_transfers(&self, suspicion: &Suspicion) -> String {
        const CHECK_SHARED: &str = "check the switches and uplinks that they share";
        let advice = match suspicion {
            Suspicion::Network => match &self.site {
                Site::Fabric { racks, .. } if racks.is_empty() => CHECK_SHARED,
                Site::Fabric { racks, .. } if racks.len() == 1 => "check that rack's uplinks",
                _ if self.is_lost => &format!("{CHECK_BETWEEN}, and its MTU"),
                _ => CHECK_BETWEEN,
            },
            Suspicion::UnknownRacks => &format!("{CHECK_SHARED}; set engines.rack to have the racks named"),
            Suspicion::Nic { is_of_rank, name } => {
                let owner = if *is_of_rank { "rank" } else { "host" };
                let name = name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
                &format!("check that {owner}'s NIC{name} and the transport that its connector uses")
            }
            Suspicion::NicsOfRanks => "check the NICs of those ranks",
            Suspicion::TcpFallback => "check that the engines' connector uses RDMA, and has not fallen back to TCP",
        };
        advice.to_owned()
    }
}

impl Trouble {
    fn words(self) -> &'static str {
        match self {
            Self::WrongAtTimes => "gives wrong output at times",
            Self::Hangs => "hangs",
            Self::Fails => "fails requests",
            Self::Stuck => "is stuck or asleep",
            Self::Slow => "is slow",
        }
    }
}

impl Lateness {
    fn words(self) -> &'static str {
        match self {
            Self::Slow => "slow",
            Self::Stalling => "stalling",
            Self::Hanging => "hanging",
            Self::Failing => "failing",
        }
    }
}

impl Cause {
    /// A phrase that follows the name of a port or a network. `loss` is the share of lost packets.
    pub fn words(self, loss: f64) -> String {
        match self {
            Self::Loss => format!("loses {:.1} % of its packets", loss * 100.0),
            Self::SomeFlows(bad) => format!("loses packets on {bad} of {} flows (a bad ECMP member)", Self::FLOWS),
            Self::BlackHole { frame_bytes } => format!("drops all frames of {frame_bytes} bytes (an MTU black hole)"),
            Self::Dead => "drops all packets".to_owned(),
            Self::Rdma { udp_passes: true } => "drops RDMA while UDP passes".to_owned(),
            Self::Rdma { udp_passes: false } => "drops all RDMA writes".to_owned(),
        }
    }

    pub fn advice(self) -> &'static str {
        match self {
            Self::Loss => "check the cables, the transceivers and the switch ports' error counters",
            Self::SomeFlows(_) => "check each member of the ECMP group or bond between them",
            Self::BlackHole { .. } => "check the MTU of each switch port between them",
            Self::Dead => "check the links, the routes and the firewalls between them",
            Self::Rdma { udp_passes: true } => "check the switches' ACLs and QoS for RoCE (UDP port 4791)",
            Self::Rdma { udp_passes: false } => "check the links between them, and the subnet manager",
        }
    }
}

fn wrong_output(site: &Site, ranks: &[u32]) -> String {
    let ranks = match ranks {
        [] => String::new(),
        [rank] => format!(" rank {rank}"),
        _ => format!(" (ranks {})", listed(ranks)),
    };
    match site {
        Site::Model(model) => format!("every endpoint of the model {model} gives wrong output"),
        Site::Node(engine) => format!("{engine}{ranks} gives wrong output"),
        _ => format!("KV transfers {site}{ranks} give wrong output"),
    }
}

/// Names a pair as `seamctl take-out` takes it, and any other site as a network.
fn paths(site: &Site, rail: Option<&str>) -> String {
    match site {
        Site::Pair { from, to } => format!("{from}>{to}{}", after("/", rail)),
        _ => format!("the network {site}"),
    }
}

fn after(prefix: &str, text: Option<&str>) -> String {
    text.map(|text| format!("{prefix}{text}")).unwrap_or_default()
}

fn listed(items: &[impl ToString]) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join(", ")
}
