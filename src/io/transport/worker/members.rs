//! The peers that may announce completed puts to this host, and their tokens.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::transport::fabric::{Arrivals, FabricError};

/// A random token issued to one peer, so that no peer can announce for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Token([u8; 16]);

/// A notification that a put has landed: the sender's token and the put's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Announcement {
    pub(crate) token: Token,
    pub(crate) number: u64,
}

impl Announcement {
    pub(crate) const BYTES: usize = 24;

    pub(crate) fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let (token, number) = bytes.split_at_mut(16);
        token.copy_from_slice(&self.token.0);
        number.copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// Returns `None` unless `bytes` has exactly the right length.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (token, number) = bytes.split_first_chunk()?;
        Some(Self { token: Token(*token), number: u64::from_le_bytes(number.try_into().ok()?) })
    }
}

/// The peers that may announce.
#[derive(Default)]
pub(crate) struct Members {
    all: Mutex<HashMap<Token, Arc<Arrivals>>>,
    awaited: Arc<AtomicUsize>,
}

impl Members {
    /// Issues a token to a new peer.
    pub(super) fn admit(&self) -> Result<(Token, Arc<Arrivals>), FabricError> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|error| FabricError::Local(error.to_string()))?;
        let arrivals = Arc::new(Arrivals::counted(&self.awaited));
        self.lock().insert(Token(random), Arc::clone(&arrivals));
        Ok((Token(random), arrivals))
    }

    /// Revokes a token. Its remaining waiters never resolve.
    pub(super) fn revoke(&self, token: &Token) {
        self.lock().remove(token);
    }

    /// Whether any task is waiting for an announcement.
    pub(super) fn are_awaited(&self) -> bool {
        self.awaited.load(Ordering::Relaxed) > 0
    }

    /// Delivers an announcement, or ignores it if its token is unknown.
    pub(crate) fn deliver(&self, announcement: Announcement) {
        let arrivals = self.lock().get(&announcement.token).cloned();
        if let Some(arrivals) = arrivals {
            arrivals.deliver(announcement.number);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Token, Arc<Arrivals>>> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn announcements_are_per_token_and_revoked_tokens_are_ignored() {
        let members = Members::default();
        let (one, first) = members.admit().unwrap();
        let (other, second) = members.admit().unwrap();
        members.deliver(Announcement { token: one, number: 7 });
        assert!(!second.has_arrived(7).await && first.has_arrived(7).await);
        let awaited = second.arrived(8, || {
            assert!(members.are_awaited());
            members.deliver(Announcement { token: one, number: 8 });
            members.deliver(Announcement { token: other, number: 8 });
        });
        awaited.await;
        assert!(!members.are_awaited());
        members.revoke(&one);
        members.deliver(Announcement { token: one, number: 9 });
        assert!(first.has_arrived(8).await && !first.has_arrived(9).await);
    }

    #[test]
    fn an_announcement_round_trips_and_other_lengths_are_refused() {
        let announcement = Announcement { token: Members::default().admit().unwrap().0, number: 0x0102_0304 };
        let bytes = announcement.to_bytes();
        assert_eq!(Announcement::from_bytes(&bytes), Some(announcement));
        assert_eq!((Announcement::from_bytes(&bytes[1..]), Announcement::from_bytes(&[])), (None, None));
        assert_eq!(Announcement::from_bytes(&[&bytes[..], &[0]].concat()), None);
    }
}
