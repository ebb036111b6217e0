//! Merges the model lists of several engines.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use seam_engines::Model;

/// Has each model once, with its longest context.
#[derive(Default)]
pub struct ModelList {
    models: Vec<Model>,
    positions: HashMap<String, usize, FixedState>,
}

impl ModelList {
    pub fn add(&mut self, models: &[Model]) {
        for model in models {
            match self.positions.get(&model.id).and_then(|at| self.models.get_mut(*at)) {
                Some(first) => first.max_model_len = first.max_model_len.max(model.max_model_len),
                None => {
                    self.positions.insert(model.id.clone(), self.models.len());
                    self.models.push(model.clone());
                }
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.models.is_empty()
    }

    /// Base models come before adapters, because clients take the first.
    pub fn into_sorted(mut self) -> Vec<Model> {
        self.models.sort_by_key(|model| model.parent.is_some());
        self.models
    }
}
