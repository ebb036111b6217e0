//! Implements `Fabric` for every library that runs on a worker thread.

use std::sync::Arc;

use seam_types::codec::{self, Wire};
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::link::{Target, WorkerEntry, WorkerLink};
use super::{Engine, Worker};
use crate::transport::BoxFuture;
use crate::transport::fabric::{Fabric, FabricError, Greeting, Link, MAX_GREETING, Opening, Welcome};

/// The welcome message: the data that a peer needs to write into this arena.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct WelcomeMessage<E: Engine> {
    pub(super) library: E::ConnectionInfo,
    pub(super) target: Target,
}

impl<E: Engine> Wire for WelcomeMessage<E> {
    const NAME: &'static str = E::WELCOME;
    const LIMIT: usize = MAX_GREETING;
}

/// A library owned by a worker thread. Implementing this provides `Fabric`.
pub(in crate::transport) trait Threaded: Send + Sync + 'static {
    type Engine: Engine;

    fn worker(&self) -> &Arc<Worker<Self::Engine>>;
}

impl<T: Threaded> Fabric for T {
    fn name(&self) -> String {
        format!("{} {}", <T::Engine>::NAME, self.worker().version)
    }

    fn greet<'a>(&'a self, peer: &'a NodeName) -> BoxFuture<'a, Result<Greeting, FabricError>> {
        let opening = WorkerOpening { worker: Arc::clone(self.worker()), peer: peer.clone() };
        // The greeting is empty, because the receiver never connects back.
        Box::pin(async { Ok(Greeting { words: Vec::new(), opening: Box::new(opening) }) })
    }

    fn welcome<'a>(&'a self, _peer: &'a NodeName, _greeting: Vec<u8>) -> BoxFuture<'a, Result<Welcome, FabricError>> {
        Box::pin(async {
            let worker = self.worker();
            // Refuse the session if this host only sends, because the `Welcome` reply would give the peer write access
            // to the whole arena, and with some libraries read access too.
            if !worker.receives {
                return Err(FabricError::Local("this host only sends, and accepts no incoming transfers".to_owned()));
            }
            let (entry, token) = WorkerEntry::admit(worker)?;
            let words =
                WelcomeMessage::<T::Engine> { library: worker.info.clone(), target: Target::new(worker, token) };
            let words = codec::encode(&words).map_err(|error| FabricError::Local(error.to_string()))?;
            Ok(Welcome { words, entry })
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.worker().close())
    }
}

struct WorkerOpening<E: Engine> {
    worker: Arc<Worker<E>>,
    peer: NodeName,
}

impl<E: Engine> Opening for WorkerOpening<E> {
    fn connect(self: Box<Self>, welcome: Vec<u8>) -> BoxFuture<'static, Result<Arc<dyn Link>, FabricError>> {
        Box::pin(async move {
            let words = codec::decode(&welcome)
                .map_err(|error| FabricError::Skew(format!("failed to decode the peer's handshake: {error}")))?;
            WorkerLink::connect(self.worker, words, self.peer).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::event_loop::tests::Scripted;
    use super::*;
    use crate::arena::Arena;

    struct Library(Arc<Worker<Scripted>>);

    impl Threaded for Library {
        type Engine = Scripted;

        fn worker(&self) -> &Arc<Worker<Scripted>> {
            &self.0
        }
    }

    fn library(version: &str, receives: bool) -> Library {
        let arena = Arc::new(Arena::anonymous(64).unwrap());
        let make = |_: &_| Ok((Scripted::default(), 7));
        Library(Worker::start(arena, receives, version.to_owned(), |error| error, make).unwrap())
    }

    /// Connects a library of version 1.0 to `other`.
    async fn connected(other: &Library) -> Result<Arc<dyn Link>, FabricError> {
        let p = "p".parse().unwrap();
        let d = "d".parse().unwrap();
        let Greeting { words, opening } = library("1.0", false).greet(&d).await?;
        let Welcome { words, entry: _entry } = other.welcome(&p, words).await?;
        opening.connect(words).await
    }

    #[tokio::test]
    async fn a_version_mismatch_is_noted_or_refused() {
        assert_eq!(connected(&library("1.0", true)).await.unwrap().doubt(), None);
        let doubt = connected(&library("1.1", true)).await.unwrap().doubt();
        assert_eq!(doubt.as_deref(), Some("this side's Scripted is 1.0, the peer's 1.1"));
        let refused = connected(&library("2.0", true)).await.err().unwrap();
        let words = "this side's Scripted is 1.0, the peer's 2.0; both must have the same major version";
        assert_eq!(refused, FabricError::Skew(words.to_owned()));
    }

    #[tokio::test]
    async fn a_send_only_host_does_not_expose_its_arena() {
        let refused = connected(&library("1.0", false)).await.err().unwrap();
        assert_eq!(refused, FabricError::Local("this host only sends, and accepts no incoming transfers".to_owned()));
    }

    #[tokio::test]
    async fn an_invalid_welcome_is_a_skew_error_that_names_the_library() {
        let opening = library("1.0", false).greet(&"d".parse().unwrap()).await.unwrap().opening;
        let refused = opening.connect(Vec::new()).await.err().unwrap();
        let words = "failed to decode the peer's handshake: Scripted welcome: empty";
        assert_eq!(refused, FabricError::Skew(words.to_owned()));
    }
}
