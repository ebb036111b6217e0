//! Maps work completion statuses to errors.

use crate::transport::fabric::FabricError;

/// `IBV_WC_SUCCESS`.
#[cfg(feature = "verbs")]
pub(super) const SUCCESS: u32 = 0;

/// The error for a work request that ended with a non-zero `status`. Devices and drivers add codes, so an unknown one
/// is an ordinary path failure.
pub(super) fn error(status: u32, vendor: u32) -> FabricError {
    let text = describe(status);
    let detail = format!("{text} (status {status}, vendor code {vendor})");
    match status {
        1..=4 | 6 | 8 | 14..=18 | 22 => FabricError::Local(detail),
        9 => FabricError::Skew(detail),
        10 => FabricError::Protection(detail),
        _ => FabricError::PeerGone(detail),
    }
}

fn describe(status: u32) -> &'static str {
    match status {
        1 => "local length error",
        2 | 3 | 14..=18 | 22 => "invalid queue pair operation",
        4 | 8 => "local memory protection error",
        5 => "flushed because the queue pair had already failed",
        6 => "a memory window could not be bound",
        7 => "unexpected response from the peer",
        9 => "the peer rejected the request as invalid",
        10 => "remote access error",
        11 => "remote operation error",
        12 => "the peer is not responding: transport retries exceeded",
        13 => "the peer has no receive posted: RNR retries exceeded",
        19 => "the device has failed",
        20 => "response timeout",
        21 => "general device error",
        _ => "unknown work completion error",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_status_maps_to_the_side_at_fault() {
        let gone = [5, 7, 11, 12, 13, 19, 20, 21];
        assert!(gone.into_iter().all(|status| matches!(error(status, 0), FabricError::PeerGone(_))));
        assert!([1, 2, 4, 8].into_iter().all(|status| matches!(error(status, 0), FabricError::Local(_))));
        assert!(matches!(error(9, 0), FabricError::Skew(_)));
        assert!(matches!(error(10, 0), FabricError::Protection(_)));
        let text = error(12, 129).to_string();
        assert_eq!(text, "the peer is not responding: transport retries exceeded (status 12, vendor code 129)");
    }

    #[test]
    fn an_unknown_status_is_an_ordinary_error() {
        for status in [23, 24, 99, u32::MAX] {
            let FabricError::PeerGone(text) = error(status, 0) else { panic!("{status}") };
            assert!(text.starts_with("unknown work completion error"), "{text}");
        }
    }
}
