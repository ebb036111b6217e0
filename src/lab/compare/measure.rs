//! The quantities that a comparison measures.

use seam_types::model::coded;
use serde::{Deserialize, Serialize};

coded!(
    /// A quantity that is measured in a run. The variants before [`OverCommits`](Self::OverCommits) are per class, and
    /// cover only the requests whose KV cache became ready during the fault. The others cover the whole run.
    Measure {
        /// The percentage of requests whose first token met its deadline.
        InTimePct = "in_time_pct",
        /// The number of requests.
        Requests = "requests",
        /// Complete responses per second that met both the first-token and the mean per-token deadline.
        GoodputPerS = "goodput_per_s",
        /// The median time from arrival to the first token, or until the client left.
        FirstTokenP50Ms = "first_token_p50_ms",
        /// The 99th percentile of the time to the first token.
        FirstTokenP99Ms = "first_token_p99_ms",
        /// The median time from the end of prefill until the KV was delivered, or until the client left.
        HandoverP50Ms = "handover_p50_ms",
        /// The 99th percentile of the handover time.
        HandoverP99Ms = "handover_p99_ms",
        /// Requests sent over a faulty path or to a faulty engine.
        OnFaulty = "on_faulty",
        /// Requests whose client left before they got a session.
        Refused = "refused",
        /// Requests that had to retry although a session was free.
        TurnedAway = "turned_away",
        /// Requests that got a session but no complete response.
        Failed = "failed",
        /// Requests sent to a host without a free session.
        OverCommits = "over_commits",
        /// 100 if any agent detected the fault, else 0.
        DetectedPct = "detected_pct",
        /// The time from the start of the fault to its first detection.
        DetectionMs = "detection_ms",
        /// The time from the first failed transfer until its path left HEALTHY.
        AfterFailureMs = "after_failure_ms",
        /// The number of times that a path left the HEALTHY state although it had no fault.
        FalseExclusions = "false_exclusions",
        /// The percentage of fault attributions (source, destination or between) that were correct, in decisions made
        /// during the fault.
        RightBlamePct = "right_blame_pct",
        /// The number of times that a path recovered and then left the HEALTHY state again during the same fault.
        Flaps = "flaps",
    }
);
