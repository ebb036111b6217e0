//! Passes the verdicts of the output check on to a gateway that has not seen the checks behind them.

use seam_types::core::Mono;
use seam_types::model::NodeName;

use super::check::CheckMode;
use super::state::{Case, Checker, Checks, SharedVerdict};

impl Checker<'_, &Checks> {
    pub(crate) fn shared_verdicts(&self) -> Vec<SharedVerdict> {
        let failed = self.checks.cases.iter().filter(|(_, case)| case.passes == 0);
        let verdicts = failed.filter_map(|(&(subject, kind), case)| {
            // If the conviction dates from before the engine's restart, share it only once the new process has been
            // checked.
            case.conviction.filter(|(at, _)| case.checked_at.max(*at) >= self.latest(subject, |it| it.renewed_at))?;
            let process = self.processes(subject)?;
            Some(SharedVerdict {
                subject: self.name(subject)?,
                process,
                kind,
                rate: self.checks.rate(&case.model, kind),
            })
        });
        verdicts.collect()
    }
}

impl Checker<'_, &mut Checks> {
    /// Records another gateway's ticket and verdicts. No ticket means that the gateway is gone or runs no checks.
    pub(crate) fn set_peer(&mut self, gateway: &NodeName, ticket: Option<u64>, verdicts: &[SharedVerdict]) {
        match ticket {
            Some(ticket) => self.checks.peers.insert(gateway.clone(), (ticket, verdicts.to_vec())),
            None => self.checks.peers.remove(gateway),
        };
        self.inherit_verdicts();
    }

    /// Adopts the peers' verdicts. A verdict may arrive before its engine's first status, so this runs after both
    /// events.
    pub(super) fn inherit_verdicts(&mut self) {
        let verdicts = Vec::from_iter(self.checks.peers.values().flat_map(|(_, verdicts)| verdicts).cloned());
        if self.checks.mode != CheckMode::Off && verdicts.iter().filter_map(|it| self.inherit(it)).count() > 0 {
            self.assign_blame();
        }
    }

    /// Adopts a verdict, unless this gateway has it already, or has seen its subject pass.
    fn inherit(&mut self, verdict @ &SharedVerdict { kind, .. }: &SharedVerdict) -> Option<()> {
        let is_new = |it: &_| !self.checks.is_convicted(*it, kind) && self.last_pass(*it, kind) == Mono(0);
        let subject = self.resolve(&verdict.subject).filter(is_new)?;
        self.processes(subject).filter(|own| *own == verdict.process)?;
        self.open_case(subject, kind, false);
        let Case { model, conviction, .. } = self.checks.cases.get_mut(&(subject, kind))?;
        *conviction = Some((self.now, Mono(0)));
        let rate = &mut self.checks.models.entry(model.clone()).or_default().rates[kind];
        *rate = std::cmp::max_by_key(*rate, verdict.rate, |rate| rate.prompts);
        Some(())
    }
}
