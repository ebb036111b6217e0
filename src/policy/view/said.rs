//! What follows from all that is said of degraded paths. It is worked out when a decision needs it: where a host is
//! bad for everybody, everybody says so several times a second.

use std::sync::OnceLock;

use crate::model::{PathHealth, PathId};
use crate::policy::blame::Complaints;
use crate::policy::narrow::Narrow;

#[derive(Clone, Debug, Default)]
pub(super) struct Said(OnceLock<(Complaints, Narrow)>);

impl Said {
    /// What follows from the `degraded` paths, which are the same since the last [`forget`](Self::forget).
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

/// Whether it has been worked out is no difference between two views.
impl PartialEq for Said {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
