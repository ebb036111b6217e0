//! Turns gray parts into findings. Each fault yields one finding, which locates it only as precisely as its late
//! transfers allow.

use std::collections::BTreeSet;

use seam_types::core::Mono;
use seam_types::diagnosis::{Ends, Fault, Lateness, Sensor, Site, Suspicion, Symptom, Topic};
use seam_types::model::NodeName;

use crate::engines::{EndpointId, EngineId};
use crate::fleet::Fleet;
use crate::paths::{self, End, Part, Path, Paths, Reference, Side, Suspect};

/// If a model has at least this many gray pairs, they are merged into one finding.
const MANY_PAIRS: usize = 3;

/// A gray part of the KV paths.
#[derive(Clone, Debug, PartialEq)]
pub struct PathFinding {
    /// The sending engine, unless the fault spans several.
    pub prefill: Option<NodeName>,
    /// The receiving engine, unless the fault spans several.
    pub decode: Option<NodeName>,
    /// The start of its first late transfer.
    pub since: Mono,
    /// The path of its last late transfer.
    pub example: Path,
    pub fault: Fault,
}

impl PathFinding {
    /// Whether it is within the limits of all classes in use.
    pub fn is_harmless(&self) -> bool {
        self.fault.topic == Topic::Hint
    }

    /// Whether both findings describe one fault. Findings that name no engine may have unrelated causes, so they are the
    /// same only if they concern the same model, and if either both or neither lose transfers.
    pub fn is_same_fault(&self, Self { fault: other, .. }: &Self) -> bool {
        let Fault { site, ends, is_lost, .. } = &self.fault;
        let is_wide = matches!(site, Site::Fabric { .. });
        *ends == other.ends && (!is_wide || *site == other.site && *is_lost == other.is_lost)
    }
}

/// Names the ends of paths, so that findings read the same whether their transfers come from a gateway or from a file.
pub(crate) trait PathNames {
    fn paths(&self) -> &Paths;

    fn engine_name(&self, id: EngineId) -> Option<NodeName>;

    /// The name under which the network's faults are merged: that of the engine's host, if it has an agent.
    fn host_name(&self, id: EngineId) -> Option<NodeName> {
        self.engine_name(id)
    }

    /// The end's display name; `None` if the end is down or silent. Such an end also delays transfers, but is reported
    /// in a separate finding.
    fn name_of(&self, end: End) -> Option<String>;

    /// The ranks of an engine, each as its operator-facing number and its path end.
    fn ranks_of(&self, id: EngineId) -> Vec<(u32, End)>;

    fn rack_of(&self, end: End) -> Option<&str>;

    fn nic_of(&self, end: End) -> Option<&str>;

    /// Whether the operator could have named the rack of this end, and has not.
    fn lacks_rack(&self, end: End) -> bool;

    /// The findings for all gray parts, ordered from single NICs to the whole fabric.
    fn findings(&self) -> Vec<PathFinding> {
        let mut findings = Vec::<PathFinding>::new();
        for (part, suspect) in self.paths().gray_parts() {
            let Some(new) = self.finding_of_part(part, suspect) else { continue };
            let known = match findings.iter_mut().find(|known| known.is_same_fault(&new)) {
                Some(known) => known,
                None => findings.push_mut(new),
            };
            if !self.paths().is_harmless(part, suspect) {
                known.fault.topic = Topic::Paths;
                known.fault.alert = Some("SeamPathGray".to_owned());
            }
        }
        findings
    }

    /// The finding for one gray part. Many gray pairs are reported as a fault of the fabric, and several bad ranks as a
    /// fault of their engine.
    fn finding_of_part(&self, part: Part, suspect: &Suspect) -> Option<PathFinding> {
        let paths = self.paths();
        let last = *suspect.paths.last()?;
        match part {
            Part::Pair(_) => {
                let is_wider = |it: Part| it != part && suspect.paths.iter().all(|path| path.crosses(it));
                if paths.gray_parts().any(|(it, other)| is_wider(it) && other.harm.is_losing >= suspect.harm.is_losing)
                {
                    return None;
                }
                let pairs = paths.gray_parts().filter(|(part, _)| matches!(part, Part::Pair(_)));
                let is_many =
                    pairs.filter(|(_, it)| it.common(|path| path.model) == Some(last.model)).count() >= MANY_PAIRS;
                self.finding(if is_many { Part::Fabric { model: last.model } } else { part }, suspect, last)
            }
            Part::Nic(side, EndpointId { engine, .. }) | Part::Engine(side, engine) => {
                let is_of_engine = |it: &Part| match *it {
                    Part::Nic(own, EndpointId { engine: id, .. }) | Part::Engine(own, id) => {
                        (own, id) == (side, engine)
                    }
                    _ => false,
                };
                let siblings = Vec::from_iter(paths.gray_parts().filter(|(it, _)| is_of_engine(it)).map(|(_, it)| it));
                if siblings.len() == 1 && !suspect.is_partial {
                    return self.finding(part, suspect, last);
                }
                let confirmed_paths = siblings.iter().flat_map(|it| &it.confirmed_paths).copied().collect();
                let since = siblings.iter().map(|it| it.since).min()?;
                let all = Suspect { confirmed_paths, since, ..suspect.clone() };
                let mut finding = self.finding(Part::Engine(side, engine), &all, last)?;
                finding.fault.figures = format!("{}: {suspect}", self.gray_ranks(side, engine)?);
                if (suspect.is_partial || matches!(part, Part::Nic(..)))
                    && let Symptom::LateTransfers { suspicion, .. } = &mut finding.fault.symptom
                {
                    *suspicion = Suspicion::NicsOfRanks;
                }
                Some(finding)
            }
            Part::Uplink { .. } | Part::Racks(..) | Part::Fabric { .. } => self.finding(part, suspect, last),
        }
    }

    /// Names the ranks of an engine whose transfers are gray.
    fn gray_ranks(&self, side: Side, id: EngineId) -> Option<String> {
        let gray = self.ranks_of(id).into_iter().filter(|(_, end)| self.paths().is_gray_end(side, *end));
        let numbers = Vec::from_iter(gray.map(|(number, _)| number.to_string()));
        let ranks = if numbers.len() == 1 { "rank" } else { "ranks" };
        Some(format!("{ranks} {} of {}", numbers.join(", "), self.engine_name(id)?))
    }

    /// Builds a finding that counts as harmless. Returns `None` if it would name a rank that is down or silent.
    fn finding(&self, part: Part, suspect: &Suspect, last: Path) -> Option<PathFinding> {
        let from = suspect.involved_end(part, Side::Prefill);
        let to = suspect.involved_end(part, Side::Decode);
        let mut ends = Ends::default();
        for (end, name) in [(from, &mut ends.from), (to, &mut ends.to)] {
            if let Some(end) = end {
                *name = Some(self.name_of(end)?);
            }
        }
        let [sender, receiver] = [from, to].map(|end| self.host_name(end?.engine));
        let site = Site::between(sender.as_ref(), receiver.as_ref()).or_else(|| self.fabric(part, suspect, last))?;
        let is_lost = suspect.harm.is_losing;
        let suspicion = if suspect.example.reference == Reference::Compute && !is_lost && suspect.is_steady() {
            Suspicion::TcpFallback
        } else if let Some(end) = from.xor(to) {
            let is_of_rank = end.has_siblings && end.rank.is_some();
            Suspicion::Nic { is_of_rank, name: self.nic_of(end).map(str::to_owned) }
        } else if matches!(&site, Site::Fabric { racks, .. } if racks.is_empty()) && self.lacks_rack(last.from) {
            Suspicion::UnknownRacks
        } else {
            Suspicion::Network
        };
        let lateness = match suspect.example.symptom {
            paths::Symptom::Hanging => Lateness::Hanging,
            paths::Symptom::Failed => Lateness::Failing,
            _ if suspect.is_intermittent && !part.is_fabric() => Lateness::Stalling,
            paths::Symptom::Slow | paths::Symptom::Overdue => Lateness::Slow,
        };
        let [prefill, decode] = [from, to].map(|end| self.engine_name(end?.engine));
        let fault = Fault::of_network(Sensor::Transfers, site, Symptom::LateTransfers { lateness, suspicion })
            .blaming(prefill.iter().chain(&decode));
        let fault = Fault { topic: Topic::Hint, ends, is_lost, figures: suspect.to_string(), ..fault };
        Some(PathFinding { prefill, decode, since: suspect.since, example: last, fault })
    }

    /// The site of a fault that spans several senders and receivers.
    fn fabric(&self, part: Part, suspect: &Suspect, last: Path) -> Option<Site> {
        let hashes = match (part, suspect.common(|path| path.racks()).flatten()) {
            (Part::Uplink { .. } | Part::Racks(..), Some((one, other))) => vec![one, other],
            (Part::Uplink { rack }, None) => vec![rack],
            _ => Vec::new(),
        };
        let mut racks = Vec::new();
        for hash in hashes {
            let end = [last.from, last.to].into_iter().find(|end| end.rack == Some(hash))?;
            racks.push(self.rack_of(end)?.to_owned());
        }
        racks.sort();
        Some(Site::Fabric { model: last.model, racks })
    }
}

impl Fleet {
    /// The findings for all gray parts, ordered from single NICs to the whole fabric.
    #[must_use]
    pub fn path_findings(&self) -> Vec<PathFinding> {
        self.findings()
    }

    /// The faults that are not about a gray part: a gateway that is short of CPU time, and failed fetches from an unknown
    /// sender.
    pub(crate) fn path_notices(&self, gateway: &NodeName) -> Vec<Fault> {
        let mut all = Vec::new();
        if let Some(share) = self.paths.starved_share() {
            let percent = 100.0 * share;
            let figures = format!("it was paused for {percent:.0} % of the time, so it blames no KV path for a delay");
            all.push(Fault::new(Topic::Agent, Site::Node(gateway.clone()), Symptom::ShortOfCpu).with_figures(figures));
        }
        let ids = BTreeSet::from_iter(self.paths.ranks_with_unattributed_failures().map(|rank| rank.engine));
        for engine in ids.into_iter().filter_map(|id| self.engines.by_id(id)) {
            if !self.paths.has_losing_path_to(engine.model_key(), engine.id) {
                let figures = "its counter of failed fetches rises, and no test has shown whose transfers those are";
                all.push(
                    Fault::of_engine(Topic::Paths, &engine.contact.name, Symptom::FailedFetches).with_figures(figures),
                );
            }
        }
        all
    }
}

impl PathNames for Fleet {
    fn paths(&self) -> &Paths {
        &self.paths
    }

    fn engine_name(&self, id: EngineId) -> Option<NodeName> {
        Some(self.engines.by_id(id)?.contact.name.clone())
    }

    fn host_name(&self, id: EngineId) -> Option<NodeName> {
        Some(self.engines.by_id(id)?.host_name().clone())
    }

    fn name_of(&self, end: End) -> Option<String> {
        let engine = self.engines.by_id(end.engine).filter(|engine| engine.is_up())?;
        engine.endpoints.iter().find(|rank| !rank.silence.is_silent())?;
        let name = &engine.contact.name;
        Some(match end.rank {
            Some(rank) if end.has_siblings => {
                format!("{name} rank {}", engine.ranks_up().find(|(id, _)| id.rank == rank)?.1.global_rank?)
            }
            Some(_) | None => name.to_string(),
        })
    }

    fn ranks_of(&self, id: EngineId) -> Vec<(u32, End)> {
        let Some(engine) = self.engines.by_id(id) else { return Vec::new() };
        engine
            .ranks()
            .map(|(id, rank)| (rank.global_rank.unwrap_or(id.rank.into()), engine.end(Some(id.rank))))
            .collect()
    }

    fn rack_of(&self, end: End) -> Option<&str> {
        self.engines.by_id(end.engine)?.status.rack.as_deref()
    }

    fn nic_of(&self, end: End) -> Option<&str> {
        let nic = self.engines.by_id(end.engine)?.status.rank_nics.get(usize::from(end.rank?))?;
        if nic.is_empty() { None } else { Some(nic) }
    }

    fn lacks_rack(&self, end: End) -> bool {
        end.rack.is_none()
    }
}
