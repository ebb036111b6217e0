//! The ends and paths of the engines that a gateway knows.

use super::part::{End, Path};
use crate::engines::{EndpointId, Engine, Engines};
use crate::request::key_of;

impl Engine {
    /// Returns the path end for the rank with this index. `None` stands for any rank of the engine.
    pub fn end(&self, rank: Option<u16>) -> End {
        let has_siblings = self.endpoints.len() > 1;
        let rack = self.status.rack.as_ref().map(|rack| key_of(rack.as_bytes()));
        End { engine: self.id, rank: if has_siblings { rank } else { Some(0) }, has_siblings, rack }
    }

    /// Returns the path from `from` to a rank of this decode engine. `None` stands for any rank.
    pub(crate) fn path_from(&self, from: End, rank: Option<u16>) -> Path {
        Path { model: self.model_key(), from, to: self.end(rank) }
    }
}

impl Engines {
    pub fn path(&self, from: EndpointId, to: EndpointId) -> Option<Path> {
        Some(self.by_id(to.engine)?.path_from(self.by_id(from.engine)?.end(Some(from.rank)), Some(to.rank)))
    }

    /// Whether a path still exists. It does not if one of its engines is gone or has changed its model, ranks or rack,
    /// because the path would then consist of different parts.
    pub(crate) fn has_path(&self, path: Path) -> bool {
        let has_end = |engine: &Engine, end: End| {
            usize::from(end.endpoint().rank) < engine.endpoints.len() && engine.end(end.rank) == end
        };
        let sender = self.by_id(path.from.engine);
        let receiver = self.by_id(path.to.engine);
        sender.is_some_and(|it| !it.is_up() || has_end(it, path.from))
            && receiver.is_some_and(|it| !it.is_up() || has_end(it, path.to) && it.model_key() == path.model)
    }
}
