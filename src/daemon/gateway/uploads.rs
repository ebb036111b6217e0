//! Keeps slow and stalled uploads from taking all the memory for request bodies, or all connections.
//!
//! When memory or connections run short, the oldest uploads are shed. A fast upload is always among the newest, so this
//! works without identifying clients. That matters because a gateway behind a load balancer cannot tell clients apart
//! unless they have keys.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;

/// The request bodies that are arriving.
pub(super) struct Uploads {
    /// Uploads are shed while less than this many KiB of the memory pool are free. The threshold is larger than the
    /// part of the pool that is reserved for clients that hold little.
    min_free_kib: usize,
    /// No upload is shed while all uploads together hold at most this many KiB, because they are then not the cause of
    /// the shortage.
    share_kib: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The KiB that each upload holds and the token that sheds it, oldest first.
    by_age: BTreeMap<u64, (usize, CancellationToken)>,
    total_kib: usize,
    next_id: u64,
    max_count: usize,
}

/// One body that is arriving. Drop it when the body is complete.
pub(super) struct Upload<'a> {
    uploads: &'a Uploads,
    id: u64,
    shed: CancellationToken,
}

impl Uploads {
    /// `limit_kib` is the memory for all request bodies, and `connections` the limit on clients' connections.
    pub(super) fn new(limit_kib: usize, connections: usize) -> Self {
        let state = Mutex::new(State { max_count: connections / 2, ..State::default() });
        Self { min_free_kib: limit_kib / 4, share_kib: limit_kib / 4, state }
    }

    /// Follows a change of the limit on clients' connections.
    pub(super) fn set_connections(&self, connections: usize) {
        self.state().max_count = connections / 2;
    }

    pub(super) fn begin(&self) -> Upload<'_> {
        let mut state = self.state();
        let shed = CancellationToken::new();
        if state.by_age.len() >= state.max_count {
            state.shed_oldest();
        }
        let id = state.next_id;
        state.next_id += 1;
        state.by_age.insert(id, (0, shed.clone()));
        Upload { uploads: self, id, shed }
    }

    /// Sheds the oldest uploads if `free_kib` is too low. Shedding starts before memory runs out, because an upload
    /// frees its memory only when its task next runs.
    pub(super) fn shed_if_short(&self, mut free_kib: usize) {
        while free_kib < self.min_free_kib {
            let mut state = self.state();
            if state.total_kib <= self.share_kib {
                return;
            }
            let Some(kib) = state.shed_oldest() else { return };
            free_kib += kib;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns the KiB that the upload held.
    fn shed_oldest(&mut self) -> Option<usize> {
        let (_, (kib, shed)) = self.by_age.pop_first()?;
        self.total_kib -= kib;
        shed.cancel();
        Some(kib)
    }
}

impl Upload<'_> {
    /// Records the memory that the upload holds by now.
    pub(super) fn record_size(&self, kib: usize) {
        let state = &mut *self.uploads.state();
        if let Some((held, _)) = state.by_age.get_mut(&self.id) {
            state.total_kib = state.total_kib - std::mem::replace(held, kib) + kib;
        }
    }

    /// Waits for `work`; `None` if the upload is shed first.
    pub(super) async fn unless_shed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.shed.run_until_cancelled(work).await
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let mut state = self.uploads.state();
        if let Some((kib, _)) = state.by_age.remove(&self.id) {
            state.total_kib -= kib;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_get_at_most_half_of_the_connections() {
        let uploads = Uploads::new(800, 4);
        assert_eq!([(); 3].map(|()| uploads.begin()).map(|upload| upload.shed.is_cancelled()), [true, false, false]);
    }

    #[test]
    fn the_oldest_uploads_are_shed_only_if_they_make_memory_short() {
        let uploads = Uploads::new(800, 100);
        let all = [(); 3].map(|()| uploads.begin());
        all.iter().for_each(|upload| upload.record_size(150));
        let shed_at = |free_kib| {
            uploads.shed_if_short(free_kib);
            all.each_ref().map(|upload| upload.shed.is_cancelled())
        };
        assert_eq!(shed_at(200), [false, false, false]);
        assert_eq!(shed_at(199), [true, false, false]);
        assert_eq!(shed_at(0), [true, true, false]);
        assert_eq!(shed_at(0), [true, true, false], "the rest is within the uploads' share");
        drop(all);
        let state = uploads.state();
        assert_eq!((state.total_kib, state.by_age.len()), (0, 0));
    }
}
