//! Keeps slow and stalled uploads from taking all the memory for request bodies.
//!
//! When that memory runs short, the uploads that have been arriving for longest are shed. A prompt upload is always
//! among the newest, so this needs no notion of a client, which a gateway without keys behind a balancer does not have.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;

/// The request bodies that have partly arrived. Their number is bounded by the limit on connections.
pub(super) struct Uploads {
    /// Uploads are shed while less memory than this is free, in KiB.
    min_free_kib: usize,
    /// None is shed while together they hold no more than this, in KiB: they are then not why memory is short.
    share_kib: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The KiB that each upload holds and the token that sheds it, oldest first.
    by_age: BTreeMap<u64, (usize, CancellationToken)>,
    total_kib: usize,
    next_id: u64,
}

/// One body that is arriving. Drop it when the body is complete.
pub(super) struct Upload<'a> {
    uploads: &'a Uploads,
    id: u64,
    shed: CancellationToken,
}

impl Uploads {
    /// `limit_kib` is the memory for all request bodies.
    pub(super) fn new(limit_kib: usize) -> Self {
        Self { min_free_kib: limit_kib / 8, share_kib: limit_kib / 4, state: Mutex::default() }
    }

    pub(super) fn begin(&self) -> Upload<'_> {
        let (mut state, shed) = (self.state(), CancellationToken::new());
        let id = state.next_id;
        state.next_id += 1;
        state.by_age.insert(id, (0, shed.clone()));
        Upload { uploads: self, id, shed }
    }

    /// Sheds the oldest uploads if `free_kib` is too little. Their memory is freed when their tasks next run, which is
    /// why this begins before all of it is used.
    pub(super) fn shed_if_short(&self, mut free_kib: usize) {
        while free_kib < self.min_free_kib {
            let mut state = self.state();
            if state.total_kib <= self.share_kib {
                return;
            }
            let Some((_, (kib, shed))) = state.by_age.pop_first() else { return };
            state.total_kib -= kib;
            free_kib += kib;
            shed.cancel();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn the_oldest_uploads_are_shed_only_if_they_make_memory_short() {
        let uploads = Uploads::new(800);
        let all = [(); 3].map(|()| uploads.begin());
        all.iter().for_each(|upload| upload.record_size(150));
        let shed_at = |free_kib| {
            uploads.shed_if_short(free_kib);
            all.each_ref().map(|upload| upload.shed.is_cancelled())
        };
        assert_eq!(shed_at(100), [false, false, false]);
        assert_eq!(shed_at(99), [true, false, false]);
        assert_eq!(shed_at(0), [true, true, false]);
        assert_eq!(shed_at(0), [true, true, false], "the rest is within the uploads' share");
        drop(all);
        assert_eq!((uploads.state().total_kib, uploads.state().by_age.len()), (0, 0));
    }
}
