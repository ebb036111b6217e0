//! A value whose clones share its memory until one of them is changed.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A value that is shared between its clones until one of them changes it. The router keeps its large parts in this
/// type, so that taking a snapshot for the journal under the router's lock is cheap. Each later step copies only what
/// it changes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CopyOnWrite<T>(Arc<T>);

impl<T> From<T> for CopyOnWrite<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Deref for CopyOnWrite<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for CopyOnWrite<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_shares_the_value_until_it_is_changed() {
        let mut live = CopyOnWrite::from(vec![1]);
        let snapshot = live.clone();
        assert_eq!(live.as_ptr(), snapshot.as_ptr());
        live.push(2);
        assert_eq!((&live[..], &snapshot[..]), (&[1, 2][..], &[1][..]));
        assert_eq!(serde_json::to_string(&live).unwrap(), "[1,2]");
    }
}
