//! Caches the blame data derived from all degraded paths. It is computed lazily, because a host that is bad for
//! everyone causes reports from every observer several times a second.

use std::sync::OnceLock;

use seam_types::model::{PathHealth, PathId};

use crate::policy::blame::DegradedPairs;
use crate::policy::narrow::Narrow;

#[derive(Clone, Debug, Default)]
pub(super) struct BlameCache(OnceLock<(DegradedPairs, Narrow)>);

impl BlameCache {
    /// Returns the blame data for the `degraded` paths, which must not have changed since the last
    /// [`invalidate`](Self::invalidate).
    pub(super) fn get_or_compute<'a, I>(&self, degraded: impl FnOnce() -> I) -> &(DegradedPairs, Narrow)
    where
        I: Iterator<Item = (&'a PathId, &'a PathHealth)> + Clone,
    {
        self.0.get_or_init(|| {
            let paths = degraded();
            (DegradedPairs::of(paths.clone().map(|(path, _)| (&path.source, &path.destination))), Narrow::among(paths))
        })
    }

    pub(super) fn invalidate(&mut self) {
        self.0.take();
    }
}

/// A cache does not affect the equality of two views.
impl PartialEq for BlameCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
