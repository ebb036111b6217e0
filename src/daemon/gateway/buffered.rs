//! Counts the bytes that the gateway holds back from a response against `gateway.max_buffered`.
//!
//! The gateway holds bytes back only so that it can retry the request or move it to another engine. Once the limit is
//! reached, a response is therefore forwarded to its client as it arrives, and loses that protection.

use bytes::Bytes;
use seam_config::GatewayConfig;

use super::shares::{Claim, Exhausted};
use super::state::Gateway;

/// Each response may buffer this many bytes without counting against the limit. Typical responses therefore take no
/// lock, and large responses cannot crowd them out. A claim also grows in steps of this size.
const FREE_BYTES: usize = 16 << 10;

/// One response's part of the limit.
#[derive(Default)]
pub(super) struct Buffered(Option<Claim>);

impl Buffered {
    /// Records that the response now holds this many bytes.
    ///
    /// # Errors
    /// The limit is reached, so the caller must stop holding them.
    pub(super) fn resize(&mut self, gateway: &Gateway, client: u64, bytes: usize) -> Result<(), Exhausted> {
        if bytes <= FREE_BYTES {
            self.0 = None;
            return Ok(());
        }
        let claim = self.0.get_or_insert_with(|| gateway.response_memory.claim(client));
        let wanted = bytes.next_multiple_of(FREE_BYTES);
        if wanted <= claim.amount() {
            drop(claim.split_off(claim.amount() - wanted));
            return Ok(());
        }
        let result = claim.grow_within(wanted, gateway.configured(GatewayConfig::max_buffered));
        result.inspect_err(|_| gateway.cores.metrics.dropped("gateway_held_events"))
    }

    /// Hands buffered bytes over for sending to the client. They count against the limit until the connection has
    /// written them.
    pub(super) fn release(&mut self, bytes: Bytes) -> Bytes {
        match &mut self.0 {
            Some(claim) if bytes.len() > FREE_BYTES => {
                Bytes::from_owner(Unwritten { _claim: claim.split_off(bytes.len()), bytes })
            }
            _ => bytes,
        }
    }
}

struct Unwritten {
    bytes: Bytes,
    _claim: Claim,
}

impl AsRef<[u8]> for Unwritten {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::super::shares::Pool;
    use super::*;

    #[test]
    fn released_bytes_count_until_the_last_is_written() {
        let pool = Pool::new(1_000_000);
        let mut claim = pool.claim(0);
        claim.grow_to(300_000).unwrap();
        let unwritten = Buffered(Some(claim)).release(vec![0; 200_000].into()).slice(199_999..);
        assert_eq!(pool.free(), 800_000);
        drop(unwritten);
        assert_eq!(pool.free(), 1_000_000);
    }
}
