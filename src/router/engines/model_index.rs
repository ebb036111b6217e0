//! Looks up the models of one engine in constant time, so that a request's cost does not grow with the number of LoRA
//! adapters.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use foldhash::fast::FixedState;
use seam_engines::{ListSummary, Model};

/// A list of at most this many models is scanned, which is faster than hashing a name.
const MAX_SCANNED: usize = 4;

/// The index of an engine's list of models. It is built on first use, so a snapshot need not store it. Call
/// [`clear`](Self::clear) after changing the list, because each method relies on getting the same `models`.
#[derive(Clone, Default)]
pub(super) struct ModelIndex(OnceLock<Arc<Positions>>);

/// Positions in the list. The hash maps are never iterated, so their order cannot affect a decision.
#[derive(Default)]
struct Positions {
    /// The first model with each id.
    by_id: HashMap<Box<str>, usize, FixedState>,
    /// The adapters that each `lora_path` selects, in ascending order.
    by_lora_path: HashMap<Box<str>, Vec<usize>, FixedState>,
    base_models: Vec<usize>,
    summary: ListSummary,
}

impl ModelIndex {
    pub(super) fn clear(&mut self) {
        self.0.take();
    }

    /// The first model or adapter with this name.
    #[inline]
    pub(super) fn find<'a>(&self, models: &'a [Model], id: &str) -> Option<&'a Model> {
        if models.len() <= MAX_SCANNED {
            return models.iter().find(|model| model.id == id);
        }
        models.get(*self.positions(models).by_id.get(id)?)
    }

    /// The models that are not adapters.
    pub(super) fn base_models<'a>(&'a self, models: &'a [Model]) -> impl Iterator<Item = &'a Model> + Clone {
        self.positions(models).base_models.iter().filter_map(|at| models.get(*at))
    }

    /// The adapters that a request selects with this `lora_path`.
    pub(super) fn adapters_at<'a>(&'a self, models: &'a [Model], lora_path: &str) -> impl Iterator<Item = &'a Model> {
        self.positions(models).by_lora_path.get(lora_path).into_iter().flatten().filter_map(|at| models.get(*at))
    }

    pub(super) fn summary(&self, models: &[Model]) -> &ListSummary {
        &self.positions(models).summary
    }

    fn positions(&self, models: &[Model]) -> &Positions {
        self.0.get_or_init(|| Arc::new(Positions::of(models)))
    }
}

/// Shows no content, because two engines are equal whether or not their indexes have been built.
impl fmt::Debug for ModelIndex {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("ModelIndex")
    }
}

impl Positions {
    fn of(models: &[Model]) -> Self {
        let mut positions = Self { summary: ListSummary::of(models), ..Self::default() };
        for (at, model) in models.iter().enumerate() {
            positions.by_id.entry(model.id.as_str().into()).or_insert(at);
            if model.parent.is_none() {
                positions.base_models.push(at);
            }
            if let Some(path) = model.lora_path() {
                positions.by_lora_path.entry(path.into()).or_default().push(at);
            }
        }
        positions
    }
}
