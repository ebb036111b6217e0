//! Lets one request at a time try a gray part that cannot be tested, as a half-open circuit breaker does.
//!
//! A request takes the permit as soon as its prefill endpoint is chosen. If it waited until its transfer began, every
//! request that arrived during its prefill would also find the permit available.

use std::collections::BTreeSet;
use std::time::Duration;

use seam_cores::policy::limits::Limits;
use seam_types::core::Mono;

use super::{Permit, Remedies, Traffic};
use crate::paths::assessment::Needs;
use crate::paths::estimates::{Estimates, Suspect};
use crate::paths::part::{End, Part, Path};
use crate::paths::scales::RECENT_MS;

/// A tolerant request may try a gray part once the part has been unused for this long. For a strict request, the time
/// is `RECENT_MS`.
const TOLERANT_AFTER: Duration = Duration::from_secs(10);

impl Remedies {
    /// Whether a request holds the part's permit, or could take it.
    pub(crate) fn permits(&self, part: Part, suspect: &Suspect, Needs { limits, permit }: Needs) -> bool {
        if !self.has_permits {
            return false;
        }
        match self.traffic.get(&part).map_or(Permit::Closed, |it| it.permit) {
            Permit::Closed => false,
            // A tolerant request may try the part if its class tolerates the fault. It may also try a part whose
            // transfers hang or fail. No class tolerates that, but some request has to try the part.
            Permit::ForTolerant => {
                !limits.is_strict() && (suspect.harm.is_losing || self.tolerates(part, suspect, limits))
            }
            Permit::ForAny => true,
            Permit::Taken(_) => permit == Some(part),
        }
    }

    /// Takes a permit for a request that is sent to the prefill rank `sender`. Returns the permit's part, which is one
    /// that a transfer from that rank can cross.
    pub(crate) fn take_permit(
        &mut self,
        now: Mono,
        estimates: &Estimates,
        (model, sender): (u64, End),
        limits: Limits,
    ) -> Option<Part> {
        let (part, _) = estimates.gray_parts().find(|(part, suspect)| {
            let can_cross = |late: &Path| late.model == model && Path { from: sender, ..*late }.crosses(*part);
            self.permits(*part, suspect, limits.into()) && suspect.paths.iter().any(can_cross)
        })?;
        self.traffic.get_mut(&part)?.permit = Permit::Taken(now);
        Some(part)
    }

    /// Releases a permit once its request has begun its transfer, whether or not the transfer crosses the part.
    pub(crate) fn return_permit(&mut self, part: Part) {
        if let Some(traffic) = self.traffic.get_mut(&part) {
            traffic.permit = Permit::Closed;
        }
    }

    /// Offers the permits that are due. `untestable` has the gray parts for which no test can run.
    pub(crate) fn offer_permits(&mut self, now: Mono, estimates: &Estimates, untestable: &BTreeSet<Part>) {
        for (part, traffic) in &mut self.traffic {
            let suspect = if untestable.contains(part) { estimates.suspects().get(part) } else { None };
            let quiet = suspect.map_or(Duration::ZERO, |suspect| traffic.quiet_for(now, suspect));
            traffic.permit = match traffic.permit {
                // A taken permit expires, because its request may have ended without a transfer.
                Permit::Taken(at) if now.since(at) < TOLERANT_AFTER => Permit::Taken(at),
                _ if quiet < TOLERANT_AFTER => Permit::Closed,
                _ if quiet < Duration::from_millis(RECENT_MS) => Permit::ForTolerant,
                _ => Permit::ForAny,
            };
        }
        self.has_permits = self.traffic.values().any(|traffic| !matches!(traffic.permit, Permit::Closed));
    }

    /// Whether a gray part has been unused for so long that a request should try it if no test can.
    pub(super) fn is_due_for_permit(&self, now: Mono, part: Part, suspect: &Suspect) -> bool {
        self.traffic.get(&part).is_some_and(|traffic| traffic.quiet_for(now, suspect) >= TOLERANT_AFTER)
    }
}

impl Traffic {
    /// The time since the part's last client transfer, which decides when the next permit is due. The time is scaled up
    /// for each timely transfer since the last late one. Timely transfers suggest a repair, so they bring the permit
    /// forward.
    fn quiet_for(&self, now: Mono, suspect: &Suspect) -> Duration {
        let timely = u32::try_from(suspect.timely_since).unwrap_or(u32::MAX);
        let speedup = timely.saturating_mul(if suspect.is_steady() { 30 } else { 1 }).saturating_add(1);
        now.since(self.used_at).saturating_mul(speedup)
    }
}
