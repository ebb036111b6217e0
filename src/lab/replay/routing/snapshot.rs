//! Reads the snapshots of a routing log, whichever build wrote them.

use std::io::Read;

use seam_cores::health::Thresholds;
use seam_journal::routing::RoutingEntry;
use seam_journal::{Damage, Reader};
use seam_router::{Router, Rules};
use serde::Deserialize;
use serde_json::Value;

use crate::replay::journal::{Json, to_json};

/// JSON pointers to the configuration within a router snapshot written by Seam 0.3.
const RULES_OF_0_3: &str = "/rules";
const THRESHOLDS_OF_0_3: &str = "/fleet/slowness/thresholds";

/// The router's state at the start of a file.
#[derive(Clone, Debug)]
pub enum Snapshot {
    /// A snapshot written by this build.
    Own(Box<Router>),
    /// A snapshot written by another build, whose router may have different fields. It can be displayed, but not
    /// restored.
    Foreign(Value),
}

impl Snapshot {
    /// The whole state as JSON.
    ///
    /// # Errors
    /// The router cannot be serialized.
    pub fn to_json(&self) -> Result<Value, serde_json::Error> {
        match self {
            Self::Own(router) => to_json(router),
            Self::Foreign(state) => Ok(state.clone()),
        }
    }

    /// Returns the router that a replay starts from. For another build's snapshot, this is an empty router with the
    /// recorded configuration, which learns about the engines from the steps that follow.
    pub(super) fn into_router(self, config: Option<Box<(Rules, Thresholds)>>) -> Box<Router> {
        match self {
            Self::Own(router) => router,
            Self::Foreign(state) => {
                let of_0_3 = || (read_or_default(&state, RULES_OF_0_3), read_or_default(&state, THRESHOLDS_OF_0_3));
                let (rules, thresholds) = config.map_or_else(of_0_3, |config| *config);
                let mut router = Box::<Router>::default();
                router.configure(rules, thresholds);
                router
            }
        }
    }
}

fn read_or_default<'a, T: Deserialize<'a> + Default>(state: &'a Value, pointer: &str) -> T {
    state.pointer(pointer).and_then(|value| T::deserialize(value).ok()).unwrap_or_default()
}

/// The next entry of a file; `None` at its end.
pub(super) fn next_entry(reader: &mut Reader<impl Read>) -> Result<Option<RoutingEntry<Snapshot>>, Damage> {
    Ok(if reader.header().is_of_this_build() {
        reader.next_routing()?.map(|entry| map_state(entry, Snapshot::Own))
    } else {
        reader.next_routing()?.map(|entry| map_state(entry, |state: Json| Snapshot::Foreign(state.into())))
    })
}

fn map_state<R>(entry: RoutingEntry<R>, map: impl FnOnce(R) -> Snapshot) -> RoutingEntry<Snapshot> {
    match entry {
        RoutingEntry::Snapshot { router, config, lost } => RoutingEntry::Snapshot { router: map(router), config, lost },
        RoutingEntry::Step { now, input, decision } => RoutingEntry::Step { now, input, decision },
        RoutingEntry::Response { request, output_tokens, ids } => {
            RoutingEntry::Response { request, output_tokens, ids }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn another_builds_snapshot_gives_only_its_configuration() {
        let rules = Rules { retries: 7, ..Rules::default() };
        let of_0_3 = Snapshot::Foreign(json!({"rules": rules, "fleet": {"engines": "of an unknown shape"}}));
        assert_eq!(*of_0_3.into_router(None).rules(), rules);

        let later = Snapshot::Foreign(json!({"rules": "of an unknown shape"}));
        assert_eq!(*later.clone().into_router(None).rules(), Rules::default());
        assert_eq!(*later.into_router(Some(Box::new((rules, Thresholds::default())))).rules(), rules);
    }
}
