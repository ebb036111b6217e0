//! Puts the gray parts into words. One fault is one finding, which names no more than its late transfers show.

use std::fmt;

use super::Paths;
use super::baseline::Reference;
use super::evidence::{PathCondition, Suspect};
use super::late::{Late, Symptom};
use super::part::{End, Part, Path, Side, pairs_from};
use crate::base::model::NodeName;
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::report::{Diagnosis, Topic};

use crate::base::core::Mono;

/// This many gray pairs of one model are one finding.
const MANY_PAIRS: usize = 3;

/// A gray part of the KV paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathFinding {
    /// The sending engine, unless the fault spans several.
    pub prefill: Option<NodeName>,
    /// The receiving engine, unless the fault spans several.
    pub decode: Option<NodeName>,
    /// The transfers that it is about: `to d0 rank 3`.
    pub(crate) scope: String,
    /// The start of its first late transfer.
    pub(crate) since: Mono,
    /// Its transfers hang or fail, which no class tolerates.
    pub(crate) is_lost: bool,
    /// The path of its last late transfer.
    pub(crate) example: Path,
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

    pub(crate) fn diagnosis(&self) -> Diagnosis {
        Diagnosis::new(Topic::Paths, self.headline())
            .with_evidence(&self.evidence)
            .with_advice(&self.advice)
            .with_alert("SeamPathGray")
            .blaming(self.prefill.iter().chain(&self.decode))
    }
}

impl fmt::Display for PathFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnosis().fmt(f)
    }
}

impl fmt::Display for Late {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (tokens, took_ms, usual_ms) = (self.tokens, self.took.as_millis(), self.usual.as_millis());
        match self.symptom {
            Symptom::Failed => return write!(f, "the decode engine failed to fetch {tokens} tokens"),
            Symptom::PossiblyFailed => return write!(f, "a fetch of {tokens} tokens may have failed"),
            Symptom::Slow => write!(f, "{tokens} tokens took {took_ms} ms")?,
            Symptom::Overdue | Symptom::Hanging => write!(f, "{tokens} tokens took over {took_ms} ms")?,
        }
        match self.reference {
            Reference::Past => write!(f, ", against {usual_ms} ms before"),
            Reference::Peers => write!(f, ", against {usual_ms} ms on other pairs"),
            Reference::Compute => write!(f, ", against {usual_ms} ms to compute them"),
            Reference::None => Ok(()),
        }
    }
}

impl fmt::Display for Suspect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_steady() {
            return self.example.fmt(f);
        }
        write!(f, "one in {:.0} ", (1.0 / self.harm.late_share).max(2.0))?;
        match self.example.symptom {
            Symptom::Failed | Symptom::PossiblyFailed => f.write_str("fails")?,
            Symptom::Hanging => f.write_str("hangs")?,
            Symptom::Slow | Symptom::Overdue => write!(f, "stalls for about {:.1} s", self.harm.delay.as_secs_f64())?,
        }
        write!(f, ": {} of the last {}", self.paths.len(), self.harm.transfers)
    }
}

impl Suspect {
    /// The value that all its late transfers have in common, if they have one.
    fn common<T: PartialEq>(&self, of: impl Fn(&Path) -> T) -> Option<T> {
        self.paths.first().map(&of).filter(|first| self.paths.iter().all(|path| of(path) == *first))
    }
}

impl Paths {
    /// Why the path is avoided, for `explain`.
    pub(crate) fn describe(&self, path: Path) -> Option<String> {
        match self.link_faults.get(&path.pair()) {
            Some(fault) => Some(format!("its KV path is gray: the network {}", fault.text)),
            None => self.worst(path).map(|it| describe(it.state, it.suspect)),
        }
    }

    pub(crate) fn describe_sender(&self, end: End) -> Option<String> {
        match self.link_faults.range(pairs_from(end.engine)).next() {
            Some((_, fault)) => Some(format!("its KV path to {} is gray: the network {}", fault.to, fault.text)),
            None => end.parts(Side::Prefill).into_iter().flatten().find_map(|part| self.describe_part(part)),
        }
    }

    pub(crate) fn describe_part(&self, part: Part) -> Option<String> {
        self.evidence.suspects.get(&part).map(|suspect| describe(suspect.state, suspect))
    }
}

fn describe(state: PathCondition, suspect: &Suspect) -> String {
    format!("its KV path is {}: {suspect}", if state == PathCondition::Gray { "gray" } else { "suspect" })
}

impl Fleet {
    /// The gray parts, from NICs to the whole fabric.
    #[must_use]
    pub fn path_findings(&self) -> Vec<PathFinding> {
        let evidence = &self.paths.evidence;
        let gray = || evidence.suspects.iter().filter(|(_, suspect)| suspect.state == PathCondition::Gray);
        let mut findings = Vec::<PathFinding>::new();
        for (&(mut part), suspect) in gray() {
            let Some(&last) = suspect.paths.last() else { continue };
            if let Part::Pair(_) = part {
                let is_wider = |it: &Part| *it != part && suspect.paths.iter().all(|path| path.crosses(*it));
                if last.parts().filter(is_wider).any(|it| evidence.state(it) == PathCondition::Gray) {
                    continue;
                }
                let pairs = gray().filter(|(part, _)| matches!(part, Part::Pair(_)));
                if pairs.filter(|(_, it)| it.common(|path| path.model) == Some(last.model)).count() >= MANY_PAIRS {
                    part = Part::Fabric { model: last.model };
                }
            }
            let new = self.finding(part, suspect, last);
            findings.extend(new.filter(|new| findings.iter().all(|known| known.scope != new.scope)));
        }
        findings
    }

    /// `None` if a rank that it would name is down or silent. That delays transfers too, and has a finding of its own.
    fn finding(&self, part: Part, suspect: &Suspect, last: Path) -> Option<PathFinding> {
        let named_end = |side| {
            let whole = |path: &Path| End { rank: None, ..path.end(side) };
            match part {
                // If all its late transfers had one partner, either may be at fault.
                Part::Nic(..) => suspect.common(|path| path.end(side)),
                Part::Engine(..) | Part::Pair(_) => suspect.common(whole),
                Part::Uplink { .. } | Part::Racks(..) | Part::Fabric { .. } => None,
            }
        };
        let (from, to) = (named_end(Side::Prefill), named_end(Side::Decode));
        let rack = |hash| {
            let end = [last.from, last.to].into_iter().find(|end| end.rack == Some(hash))?;
            self.engines.by_id(end.engine)?.status.rack.as_deref()
        };
        let is_lost = suspect.example.is_lost();
        let between = format!("check the network between them{}", if is_lost { ", and its MTU" } else { "" });
        let (scope, mut advice) = match (from, to, part, suspect.common(|path| path.racks()).flatten()) {
            (Some(from), Some(to), ..) => (format!("from {} to {}", self.name_of(from)?, self.name_of(to)?), between),
            (Some(from), None, ..) => (format!("from {}", self.name_of(from)?), self.advice_on(from)?),
            (None, Some(to), ..) => (format!("to {}", self.name_of(to)?), self.advice_on(to)?),
            (.., Part::Uplink { .. } | Part::Racks(..), Some((one, other))) => {
                let (one, other) = (rack(one)?, rack(other)?);
                (format!("between racks {} and {}", one.min(other), one.max(other)), between)
            }
            (.., Part::Uplink { rack: hash }, None) => {
                (format!("into and out of rack {}", rack(hash)?), "check that rack's uplinks".to_owned())
            }
            _ => {
                let hint = if last.from.rack.is_none() { "; set engines.rack to have the racks named" } else { "" };
                ("between many engines".to_owned(), format!("check the switches and uplinks that they share{hint}"))
            }
        };
        if suspect.example.reference == Reference::Compute && !is_lost && suspect.is_steady() {
            "check that the engines' connector uses RDMA, and has not fallen back to TCP".clone_into(&mut advice);
        }
        let symptom = match suspect.example.symptom {
            Symptom::Slow | Symptom::Overdue if suspect.is_steady() || part.is_fabric() => "slow",
            Symptom::Slow | Symptom::Overdue => "stalling",
            Symptom::Hanging => "hanging",
            Symptom::Failed | Symptom::PossiblyFailed => "failing",
        };
        let name = |end: Option<End>| Some(self.engines.by_id(end?.engine)?.contact.name.clone());
        Some(PathFinding {
            prefill: name(from),
            decode: name(to),
            scope,
            since: suspect.since,
            is_lost,
            example: last,
            symptom,
            evidence: suspect.to_string(),
            advice,
        })
    }

    fn name_of(&self, end: End) -> Option<String> {
        let engine = self.engines.by_id(end.engine).filter(|engine| engine.is_up())?;
        engine.endpoints.iter().find(|rank| !rank.silence.is_silent())?;
        let name = &engine.contact.name;
        Some(match end.rank.filter(|_| end.has_siblings) {
            Some(rank) => format!("{name} rank {}", engine.ranks_up().find(|(id, _)| id.rank == rank)?.1.global_rank?),
            None => name.to_string(),
        })
    }

    fn advice_on(&self, end: End) -> Option<String> {
        let nics = &self.engines.by_id(end.engine)?.status.rank_nics;
        let owner = if end.has_siblings && end.rank.is_some() { "rank" } else { "host" };
        let nic = end.rank.and_then(|rank| nics.get(usize::from(rank))).filter(|nic| !nic.is_empty());
        let nic = nic.map(|nic| format!(" ({nic})")).unwrap_or_default();
        Some(format!("check that {owner}'s NIC{nic} and the transport that its connector uses"))
    }
}
