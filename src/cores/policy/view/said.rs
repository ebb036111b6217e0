//! Caches the blame data derived from all degraded paths. It is computed lazily, because a host that is bad for
//! everyone causes reports from every observer several times a second.

use std::sync::OnceLock;

use crate::base::model::{PathHealth, PathId};
use crate::cores::policy::blame::Complaints;
use crate::cores::policy::narrow::Narrow;

#[derive(Clone, Debug, Default)]
pub(super) struct Said(OnceLock<(Complaints, Narrow)>);

impl Said {
    /// Returns the blame data for the `degraded` paths, which must not have changed since the last
    /// [`forget`](Self::forget).
    pub(super) fn of<'a, I>(&self, degraded: impl FnOnce() -> I) -> &(Complaints, Narrow)
    where
        I: Iterator<Item = (&'a PathId, &'a PathHealth)> + Clone,
    {
        self.0.get_or_init(|| {
            let paths = degraded();
            (Complaints::of(paths.clone().map(|(path, _)| (&path.source, &path.destination))), Narrow::among(paths))
        })
    }

    pub(super) fn forget(&mut self) {
        self.0.take();
    }
}

/// A cache does not affect the equality of two views.
impl PartialEq for Said {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
