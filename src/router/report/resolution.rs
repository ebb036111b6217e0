//! Reports the shortest stall that the gateway can detect in each model's handovers.

use std::collections::BTreeMap;

use seam_cores::policy::limits::Limits;
use seam_types::diagnosis::{Fault, Site, Symptom, Topic};
use seam_types::model::WorkloadName;

use crate::fleet::Fleet;
use crate::paths::Resolution;

impl Fleet {
    /// The timing resolution of each base model. Models with too few recent handovers are left out.
    pub fn resolutions(&self) -> BTreeMap<String, Resolution> {
        let of_model = |model: u64| {
            let resolution = self.paths.resolution(model)?;
            let engine = self.engines.iter().find(|it| it.model_key() == model)?;
            Some((engine.base_model()?.to_owned(), resolution))
        };
        self.paths.models().filter_map(of_model).collect()
    }

    /// Returns a hint that lists the classes in use whose limits the gateway cannot verify, because a stall that is too
    /// short to measure could already exceed them.
    pub fn unseen_limits(&self, classes: &[(WorkloadName, Limits)]) -> Option<Fault> {
        let (model, resolution) = self.resolutions().into_iter().max_by_key(|(_, it)| it.least_stall_ms)?;
        let Resolution { usual_ms, least_stall_ms } = resolution;
        let is_finer =
            |limits: Limits| self.paths.is_in_use(limits) && limits.least_harmful_stall_ms() < least_stall_ms as f64;
        let names = Vec::from_iter(classes.iter().filter(|(_, it)| is_finer(*it)).map(|(name, _)| name.to_string()));
        if names.is_empty() {
            return None;
        }
        let figures = format!(
            "a handover of {model} usually takes {usual_ms} ms, and stalls under {least_stall_ms} ms are within its noise"
        );
        Some(Fault::new(Topic::Hint, Site::Mesh, Symptom::LimitsTooFine { classes: names }).with_figures(figures))
    }
}
