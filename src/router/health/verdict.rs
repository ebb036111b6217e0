//! Whether an endpoint or pair may be sent a request, and why not.

use seam_engines::State;

use crate::engines::Engine;

/// The verdict on an endpoint, ordered from best to worst. A request goes only to the endpoints with the best verdict
/// among those that could serve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointHealth {
    Usable,
    /// The endpoint will probably fail the request. It is still tried if nothing better is left, as in Envoy's panic
    /// mode.
    LastResort(Problem),
    /// The endpoint is never used, because using it would be unsafe or against an order, or because its port refuses
    /// connections.
    Out(Problem),
}

/// The cause of a verdict, from least to most severe. The variants before `Ejected` do not mean that the endpoint is
/// broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Problem {
    /// The endpoint has just joined or woken up, and its output has not been checked yet.
    Unchecked,
    /// The request is being retried, and the endpoint's last request has failed too.
    FailedOthers,
    /// The endpoint returns more errors than its peers, and is being skipped for some attempts.
    Outlier,
    /// The engine picks the rank on this route, and one of its ranks is down.
    SickRank,
    /// Several ranks of the engine have failed this request, so the fault is probably the engine's.
    FailedSiblings,
    /// An aggregated request would run on a prefill engine.
    PrefillOnly,
    /// The leg needs a KV transfer, and a NIC for that is down.
    DeadNic,
    Ejected,
    Silent,
    Stuck,
    /// The engine's polls fail or time out, or its identity is in doubt.
    Dead,
    Asleep,
    /// The output check has excluded the endpoint.
    Wrong,
    /// The endpoint is drained or removed, has not been polled yet, or has already failed this request.
    Withdrawn,
}

impl EndpointHealth {
    #[inline]
    pub(crate) fn is_out(self) -> bool {
        matches!(self, Self::Out(_))
    }

    /// Whether the endpoint itself is at fault, whatever the request.
    pub fn is_failing(self) -> bool {
        self >= Self::LastResort(Problem::Ejected)
    }

    /// The fault of the endpoint itself, for `explain`.
    pub fn fault(self) -> Option<&'static str> {
        let (Self::LastResort(problem) | Self::Out(problem)) = self else { return None };
        match problem {
            Problem::Outlier => Some("more errors than its peers"),
            Problem::Ejected => Some("ejected"),
            Problem::Silent => Some("silent"),
            Problem::Stuck => Some("stuck"),
            Problem::Dead => Some("dead"),
            Problem::Asleep => Some("asleep"),
            Problem::Wrong => Some("wrong output"),
            _ => None,
        }
    }
}

impl Problem {
    #[inline]
    pub(crate) fn last_resort_if(self, applies: bool) -> EndpointHealth {
        if applies { EndpointHealth::LastResort(self) } else { EndpointHealth::Usable }
    }
}

impl Engine {
    /// The verdict from the engine's reports alone.
    #[inline]
    pub fn verdict(&self) -> EndpointHealth {
        let status = &self.status;
        // Assume that an engine with an agent accepts connections if its polls are merely late.
        let is_reachable = || status.accepts_connections || status.is_late && self.agent.is_some();
        match status.state {
            _ if status.draining || self.is_removed() => EndpointHealth::Out(Problem::Withdrawn),
            State::Up => EndpointHealth::Usable,
            State::Stuck if self.is_watched() => EndpointHealth::LastResort(Problem::Stuck),
            State::Dead if self.is_watched() && is_reachable() => EndpointHealth::LastResort(Problem::Dead),
            State::Dead | State::Stuck => EndpointHealth::Out(Problem::Dead),
            State::Asleep => EndpointHealth::Out(Problem::Asleep),
            State::Unknown => EndpointHealth::Out(Problem::Withdrawn),
        }
    }
}
