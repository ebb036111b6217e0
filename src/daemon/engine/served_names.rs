//! Keeps the model names that an engine's process has served.
//!
//! SGLang renames its model when it loads new weights, and goes on serving it under any name. Clients keep using the
//! old name.

use seam_engines::adapter::Adapter;
use seam_engines::{Incarnation, ListSummary, Model};

/// The limit on the names of one process. A trainer may rename the model at every step.
const MAX_NAMES: usize = 16;

/// The base models that one process has listed, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct ServedNames {
    models: Vec<Model>,
    process: Incarnation,
}

impl ServedNames {
    /// Appends to `listed` the earlier names under which the same process still serves its model.
    pub(super) fn extend(&mut self, listed: &mut Vec<Model>, adapter: &Adapter, process: Incarnation) {
        if std::mem::replace(&mut self.process, process).is_replaced_by(process) {
            self.models.clear();
        }
        // Forget the earlier names if the engine validates model names, because it then rejects any name that it no
        // longer lists. Such an engine is recognised by `may_have_model`, which is true if an unlisted name is safe to
        // send: the engine would respond with 404 instead of serving another model.
        let summary = ListSummary::of(listed);
        self.models.retain(|known| !(adapter.may_have_model)(&known.id, &summary));
        let Some(current) = listed.iter().find(|model| model.parent.is_none()).cloned() else { return };
        if self.models.iter().all(|known| known.id != current.id) {
            self.models.push(current.clone());
        }
        if self.models.len() > MAX_NAMES {
            // Keep the first name, because it is the one that clients were configured with.
            let dropped = self.models.remove(1);
            tracing::debug!(name = dropped.id, "forgetting an earlier name of an engine's model");
        }
        for known in &self.models {
            if listed.iter().all(|model| model.id != known.id) {
                listed.push(Model { id: known.id.clone(), ..current.clone() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use seam_engines::EngineKind;

    use super::*;

    fn after(names: &mut ServedNames, kind: EngineKind, start: u64, id: &str) -> Vec<String> {
        let mut listed = vec![Model { id: id.to_owned(), ..Model::default() }];
        names.extend(&mut listed, kind.adapter(), Incarnation { start, tokens: 0 });
        listed.into_iter().map(|model| model.id).collect()
    }

    #[test]
    fn names_last_as_long_as_a_process_that_serves_any_name() {
        let mut names = ServedNames::default();
        assert_eq!(after(&mut names, EngineKind::Sglang, 7, "a"), ["a"]);
        assert_eq!(after(&mut names, EngineKind::Sglang, 7, "b"), ["b", "a"]);
        assert_eq!(after(&mut names, EngineKind::Sglang, 8, "c"), ["c"]);
        assert_eq!(after(&mut names, EngineKind::Vllm, 8, "d"), ["d"]);
    }

    #[test]
    fn the_first_name_outlasts_any_number_of_others() {
        let mut names = ServedNames::default();
        let last =
            (0..100).map(|step| after(&mut names, EngineKind::Sglang, 0, &step.to_string())).fold(vec![], |_, it| it);
        assert_eq!((last.len(), &last[..2]), (MAX_NAMES, &["99", "0"].map(String::from)[..]));
    }
}
