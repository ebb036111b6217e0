//! Turns gray parts into findings. Each fault yields one finding, which locates it only as precisely as its late
//! transfers allow.

use std::collections::BTreeSet;
use std::fmt;

use seam_types::core::Mono;
use seam_types::diagnosis::{Diagnosis, NetworkFault, Sensor, Site, Topic};
use seam_types::model::NodeName;

use crate::engines::{EndpointId, EngineId};
use crate::fleet::Fleet;
use crate::paths::{End, Part, Path, Paths, Reference, Side, Suspect, Symptom};

/// If a model has at least this many gray pairs, they are merged into one finding.
const MANY_PAIRS: usize = 3;

/// A gray part of the KV paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathFinding {
    /// The sending engine, unless the fault spans several.
    pub prefill: Option<NodeName>,
    /// The receiving engine, unless the fault spans several.
    pub decode: Option<NodeName>,
    /// Describes the affected transfers, for example `to d0 rank 3`.
    pub scope: String,
    /// The start of its first late transfer.
    pub since: Mono,
    /// Its transfers hang or fail, which no class tolerates.
    pub is_lost: bool,
    /// It is within the limits of all classes in use.
    pub is_harmless: bool,
    /// The path of its last late transfer.
    pub example: Path,
    site: Site,
    symptom: &'static str,
    evidence: String,
    advice: String,
}

impl PathFinding {
    /// The part and its symptom, without figures.
    #[must_use]
    pub fn headline(&self) -> String {
        format!("KV transfers {} are {}", self.scope, self.symptom)
    }

    /// Whether both findings describe one fault. Findings that name no engine may have unrelated causes, so they are the
    /// same only if they concern the same model, and if either both or neither lose transfers.
    pub fn is_same_fault(&self, other: &Self) -> bool {
        let is_wide = self.prefill.is_none() && self.decode.is_none();
        self.scope == other.scope
            && (!is_wide || self.is_lost == other.is_lost && self.example.model == other.example.model)
    }

    pub fn diagnosis(&self) -> Diagnosis {
        let fault = NetworkFault::new(self.site.clone(), Sensor::Transfers, self.is_lost);
        let found = Diagnosis::new(Topic::Paths, self.headline())
            .with_evidence(&self.evidence)
            .with_advice(&self.advice)
            .in_network(NetworkFault { part: self.scope.clone(), ..fault })
            .blaming(self.prefill.iter().chain(&self.decode));
        if self.is_harmless { Diagnosis { topic: Topic::Hint, ..found } } else { found.with_alert("SeamPathGray") }
    }
}

impl fmt::Display for PathFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnosis().fmt(f)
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

    /// Text to append to the advice for a fault between many engines. `end` belongs to one of those engines.
    fn hint_on_racks(&self, end: End) -> &'static str;

    /// The findings for all gray parts, ordered from single NICs to the whole fabric.
    fn findings(&self) -> Vec<PathFinding> {
        let mut findings = Vec::<PathFinding>::new();
        for (part, suspect) in self.paths().gray_parts() {
            let Some(new) = self.finding_of_part(part, suspect) else { continue };
            let is_harmless = self.paths().is_harmless(part, suspect);
            match findings.iter_mut().find(|known| known.is_same_fault(&new)) {
                Some(known) => known.is_harmless &= is_harmless,
                None => findings.push(PathFinding { is_harmless, ..new }),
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
                finding.evidence = format!("{}: {suspect}", self.gray_ranks(side, engine)?);
                if suspect.is_partial || matches!(part, Part::Nic(..)) {
                    "check the NICs of those ranks".clone_into(&mut finding.advice);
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

    /// Builds a finding. Returns `None` if the finding would name a rank that is down or silent.
    fn finding(&self, part: Part, suspect: &Suspect, last: Path) -> Option<PathFinding> {
        let from = suspect.involved_end(part, Side::Prefill);
        let to = suspect.involved_end(part, Side::Decode);
        let rack = |hash| self.rack_of([last.from, last.to].into_iter().find(|end| end.rack == Some(hash))?);
        let is_lost = suspect.harm.is_losing;
        let between = format!("check the network between them{}", if is_lost { ", and its MTU" } else { "" });
        let (scope, mut advice) = match (from, to, part, suspect.common(|path| path.racks()).flatten()) {
            (Some(from), Some(to), ..) => (format!("from {} to {}", self.name_of(from)?, self.name_of(to)?), between),
            (Some(from), None, ..) => (format!("from {}", self.name_of(from)?), self.advice_on(from)),
            (None, Some(to), ..) => (format!("to {}", self.name_of(to)?), self.advice_on(to)),
            (.., Part::Uplink { .. } | Part::Racks(..), Some((one, other))) => {
                let one = rack(one)?;
                let other = rack(other)?;
                (format!("between racks {} and {}", one.min(other), one.max(other)), between)
            }
            (.., Part::Uplink { rack: hash }, None) => {
                (format!("into and out of rack {}", rack(hash)?), "check that rack's uplinks".to_owned())
            }
            _ => {
                let hint = self.hint_on_racks(last.from);
                ("between many engines".to_owned(), format!("check the switches and uplinks that they share{hint}"))
            }
        };
        if suspect.example.reference == Reference::Compute && !is_lost && suspect.is_steady() {
            "check that the engines' connector uses RDMA, and has not fallen back to TCP".clone_into(&mut advice);
        }
        let symptom = match suspect.example.symptom {
            Symptom::Slow | Symptom::Overdue if !suspect.is_intermittent || part.is_fabric() => "slow",
            Symptom::Slow | Symptom::Overdue => "stalling",
            Symptom::Hanging => "hanging",
            Symptom::Failed => "failing",
        };
        let [sender, receiver] = [from, to].map(|end| self.host_name(end?.engine));
        let site = Site::between(sender.as_ref(), receiver.as_ref());
        Some(PathFinding {
            prefill: from.and_then(|end| self.engine_name(end.engine)),
            decode: to.and_then(|end| self.engine_name(end.engine)),
            site: site.unwrap_or_else(|| Site::Area { model: last.model, name: scope.clone() }),
            scope,
            since: suspect.since,
            is_lost,
            is_harmless: false,
            example: last,
            symptom,
            evidence: suspect.to_string(),
            advice,
        })
    }

    fn advice_on(&self, end: End) -> String {
        let owner = if end.has_siblings && end.rank.is_some() { "rank" } else { "host" };
        let nic = self.nic_of(end).map(|nic| format!(" ({nic})")).unwrap_or_default();
        format!("check that {owner}'s NIC{nic} and the transport that its connector uses")
    }
}

impl Fleet {
    /// The findings for all gray parts, ordered from single NICs to the whole fabric.
    #[must_use]
    pub fn path_findings(&self) -> Vec<PathFinding> {
        self.findings()
    }

    /// The diagnoses that are not about a gray part: a gateway that is short of CPU time, and failed fetches from an
    /// unknown sender.
    pub(crate) fn path_notices(&self, gateway: &NodeName) -> Vec<Diagnosis> {
        let mut all = Vec::new();
        if let Some(share) = self.paths.starved_share() {
            let percent = 100.0 * share;
            let found = Diagnosis::new(Topic::Agent, format!("the gateway {gateway} is short of CPU time"))
                .with_evidence(format!(
                    "it was paused for {percent:.0} % of the time, so it blames no KV path for a delay"
                ));
            all.push(found.with_advice("raise its CPU limit, or move other work off its host"));
        }
        let ids = BTreeSet::from_iter(self.paths.ranks_with_unattributed_failures().map(|rank| rank.engine));
        for engine in ids.into_iter().filter_map(|id| self.engines.by_id(id)) {
            let name = &engine.contact.name;
            if !self.paths.has_losing_path_to(engine.model_key(), engine.id) {
                let found =
                    Diagnosis::new(Topic::Paths, format!("{name} fails to fetch KV caches from an unknown sender"))
                        .with_evidence(
                            "its counter of failed fetches rises, and no test has shown whose transfers those are",
                        )
                        .with_advice(
                            "read its log for the failed fetches, and look for clients that bypass the gateways",
                        );
                all.push(found.blaming([name]));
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

    fn hint_on_racks(&self, end: End) -> &'static str {
        if end.rack.is_none() { "; set engines.rack to have the racks named" } else { "" }
    }
}
