//! Shares observations between gateways, each of which reaches its own verdicts. A gateway sends only its own
//! observations and numbers them, so none is counted twice. Gateways also share the members of their failure groups
//! (see `transfers/groups.rs`).

use seam_types::core::Mono;

use super::Paths;
use super::exchange::{MAX_SHARED, News, SharedEnd, SharedMember, SharedSample};
use super::observation::{Observation, Outcome};
use super::part::{End, Path};
use super::scales::MEMORY;
use super::transfers::{Context, Member};
use crate::engines::Engines;

impl Paths {
    /// Returns the outbox items after `cursor`, and the number of items that were dropped before the peer could get
    /// them. `cursor` starts at 0, so a gateway that joins receives the recent history.
    pub fn share(
        &self,
        now: Mono,
        engines: &Engines,
        cursor: &mut u64,
    ) -> (Vec<SharedSample>, Vec<SharedMember>, usize) {
        let mut samples = Vec::new();
        let mut members = Vec::new();
        let outbox = &self.exchange.outbox;
        let Some(((first, _), (last, _))) = outbox.front().zip(outbox.back()) else { return (samples, members, 0) };
        let known = std::mem::replace(cursor, *last);
        if known == 0 && self.is_all_clear() && !self.transfers.has_open_groups() {
            // Send no history while all is clear. It could show the start of a fault but not its end, which a third
            // gateway may have observed.
            return (samples, members, 0);
        }
        for &(sequence, news) in outbox.iter().skip((known + 1).saturating_sub(*first) as usize) {
            match news {
                News::Observation(Observation { transfer, path, began, outcome }) if now.since(began) < MEMORY => {
                    let Some((from, to)) = name_ends(engines, path) else { continue };
                    samples.push(SharedSample {
                        sequence,
                        transfer,
                        from,
                        to,
                        age_ms: now.ms_since(began),
                        outcome,
                        tests_groups: true,
                    });
                }
                News::Observation(_) => {}
                News::Member(Member { path, failures, gateway, tokens, is_new, explains_failure }) => {
                    let Some((from, to)) = name_ends(engines, path) else { continue };
                    members.push(SharedMember { from, to, failures, gateway, tokens, is_new, explains_failure });
                }
            }
        }
        (samples, members, if known == 0 { 0 } else { first.saturating_sub(known + 1) as usize })
    }

    /// Applies the observations and group members that another gateway has sent.
    pub fn adopt(&mut self, cx: Context<'_>, samples: &[SharedSample], members: &[SharedMember]) {
        for shared in members.iter().take(MAX_SHARED) {
            let &SharedMember { ref from, ref to, failures, gateway, tokens, is_new, explains_failure } = shared;
            if let Some(path) = find_path(cx.engines, from, to) {
                // This member may be another gateway's test of a path that is known to fail. Postpone this gateway's
                // own tests of the path, because even an inconclusive test need not be repeated at once.
                if self.estimates.explains_failures_on(path) {
                    self.remedies.postpone_tests(cx.now, path);
                }
                self.transfers.add_member(cx.now, Member { path, failures, gateway, tokens, is_new, explains_failure });
            }
        }
        let mut is_urgent = false;
        for shared in samples.iter().take(MAX_SHARED) {
            if self.exchange.take(cx.now, shared) {
                is_urgent |= self.adopt_sample(cx, shared);
            }
        }
        if is_urgent {
            self.judge_soon(cx.now);
        }
    }

    /// Returns whether the observation may change a part's condition at once.
    fn adopt_sample(&mut self, cx: Context<'_>, shared: &SharedSample) -> bool {
        let &SharedSample { transfer, ref from, ref to, age_ms, mut outcome, .. } = shared;
        if let Outcome::Late(late) | Outcome::Revised(late) = &mut outcome {
            late.took = late.took.min(MEMORY);
            late.usual = late.usual.min(MEMORY);
        }
        let Some(path) = find_path(cx.engines, from, to) else { return false };
        if !self.transfers.admit_shared(cx.now, path, outcome) {
            return false;
        }
        // Start the test interval now, rather than when the transfer began. The other gateway's next test is then due
        // before this gateway's, so one gateway does the testing for all.
        self.observe(Observation { transfer, path, began: cx.now.minus_ms(age_ms), outcome }, cx.now)
    }
}

fn name_ends(engines: &Engines, path: Path) -> Option<(SharedEnd, SharedEnd)> {
    let name = |end: End| {
        let contact = &engines.by_id(end.engine)?.contact;
        Some(SharedEnd { engine: contact.name.clone(), process: contact.process, rank: end.rank })
    };
    name(path.from).zip(name(path.to))
}

/// Resolves two shared ends to a local path. Returns `None` if an engine or rank is unknown here, or if the two
/// gateways know different incarnations of an engine.
fn find_path(engines: &Engines, from: &SharedEnd, to: &SharedEnd) -> Option<Path> {
    let find = |end: &SharedEnd| {
        let engine = engines.named(&end.engine).filter(|engine| engine.contact.process == end.process)?;
        engine.endpoints.get(usize::from(end.rank.unwrap_or(0))).map(|_| engine)
    };
    Some(find(to)?.path_from(find(from)?.end(from.rank), to.rank))
}
