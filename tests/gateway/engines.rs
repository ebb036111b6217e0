//! The mock engines of one test.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

pub(crate) use seam_mock::{Connector, Engine, Kind, KvCounters, Leg, Options, Role, expected_text, expected_texts};

use crate::support::common::until;

/// A small, fast vLLM with NIXL, which serves either leg. Without a prefix cache, equal requests take equal times.
pub(crate) fn options() -> Options {
    Options {
        role: Role::Decode,
        kv_tokens: 65_536,
        prefix_cache: false,
        prefill_time: Duration::from_millis(8),
        token_time: Duration::from_millis(1),
        keep_alive: None,
        ..Options::default().scale_time(0.0)
    }
}

/// Starts engines, and sums the KV counters of those that have not been dropped.
#[derive(Default)]
pub(crate) struct Engines(Mutex<Vec<Weak<Engine>>>);

impl Engines {
    pub(crate) fn start(&self, options: Options) -> Arc<Engine> {
        let engine = Arc::new(Engine::start(options).unwrap());
        self.0.lock().unwrap().push(Arc::downgrade(&engine));
        engine
    }

    /// Checks that decode engines have fetched all KV. It waits, because an output check may be holding some.
    pub(crate) async fn assert_all_kv_is_fetched(&self) {
        until("no KV is held", async || self.kv().held == 0).await;
        assert_eq!((self.kv().released, self.kv().expired), (0, 0));
    }

    pub(crate) fn kv(&self) -> KvCounters {
        let engines = self.0.lock().unwrap();
        engines.iter().filter_map(Weak::upgrade).map(|engine| engine.kv()).fold(KvCounters::default(), |sum, kv| {
            KvCounters {
                held: sum.held + kv.held,
                fetched: sum.fetched + kv.fetched,
                released: sum.released + kv.released,
                expired: sum.expired + kv.expired,
                fetched_twice: sum.fetched_twice + kv.fetched_twice,
            }
        })
    }
}
