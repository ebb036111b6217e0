//! The models that the fleet serves: lists them for clients, and looks up the model of each request.

use std::sync::Arc;

use seam_engines::Model;
use seam_types::core::Mono;
use seam_types::model::Role;

use super::engine::Engine;
use super::registry::Engines;
use super::target::{Contact, EngineId, Target};
use crate::request::{Lookup, RequestProfile, key_of};

impl Engines {
    /// The engines whose models are shown to clients.
    pub fn advertised_ids(&self, now: Mono) -> Vec<EngineId> {
        self.advertised(now).map(|engine| engine.id).collect()
    }

    /// An engine's models and adapters; none if the engine is gone.
    pub fn models_of(&self, id: EngineId) -> &[Model] {
        self.by_id(id).map_or(&[], |engine| &engine.status.models)
    }

    /// The advertised model with this id, with its longest context.
    pub fn model(&self, now: Mono, id: &str) -> Option<Model> {
        let mut entries = self.advertised(now).filter_map(|engine| engine.model(id));
        let mut first = entries.next()?.clone();
        for model in entries {
            first.max_model_len = first.max_model_len.max(model.max_model_len);
        }
        Some(first)
    }

    /// Whether any model is advertised.
    pub fn lists_models(&self, now: Mono) -> bool {
        self.advertised(now).any(|engine| !engine.status.models.is_empty())
    }

    /// The names of the first `count` advertised models, with base models first.
    pub(crate) fn first_model_names(&self, now: Mono, count: usize) -> Vec<&str> {
        let base_models = self.advertised(now).flat_map(Engine::base_models);
        let mut names = Vec::new();
        for model in base_models.chain(self.advertised(now).flat_map(|engine| &engine.status.models)) {
            if names.len() == count {
                break;
            }
            if !names.contains(&model.id.as_str()) {
                names.push(model.id.as_str());
            }
        }
        names
    }

    fn advertised(&self, now: Mono) -> impl Iterator<Item = &Engine> {
        self.iter().filter(move |it| it.is_watched() || it.is_serving() || it.is_awaited(now))
    }

    /// Whether the gateway may list its models to clients that have no API key. It may if some engine lists its own
    /// models without a key, or if no engine has listed any.
    pub fn are_models_public(&self) -> bool {
        let mut engines = self.iter().filter(|engine| !engine.status.models.is_empty()).peekable();
        engines.peek().is_none() || engines.any(|engine| engine.contact.credentials.key.is_none())
    }

    /// Whether a model or an adapter is configured, or is listed by an engine.
    pub fn is_served(&self, model: &str) -> bool {
        self.listed().any(|engine| engine.model(model).is_some()) || self.catalog.configured.contains(model)
    }

    /// Calibrates a new request and sets its model lookup. Returns whether the model is known.
    pub fn prepare(&self, now: Mono, demand: &mut RequestProfile) -> bool {
        if let Some(adapter) = demand.lora_path.take().and_then(|path| self.adapter_at(demand.model.as_deref(), &path))
        {
            demand.model = Some(adapter.id.as_str().into());
        }
        self.calibrate(demand);
        let Some(model) = demand.model.as_deref() else { return false };
        let is_served = |base: &u64| self.iter().any(|engine| engine.has_base(*base));
        let is_base_model = || self.listed().flat_map(Engine::base_models).any(|base| base.id == model);
        demand.lookup = match self.catalog.lookup(model) {
            // Ignore a cached lookup if the name is now a listed base model. Another engine may have answered under
            // that name while the model's own engines were down.
            Some(Lookup::OnDemand(base)) if is_served(&base) && !is_base_model() => Lookup::OnDemand(base),
            _ if self.has_model(model) => Lookup::Listed,
            _ if self.may_be_unlisted(model) => Lookup::Unknown,
            _ if self.catalog.expects(model) => Lookup::Listed,
            // The engine with this model may not have reported yet.
            None if self.is_starting(now) => return false,
            known => self
                .only_base_model(model, matches!(known, Some(Lookup::Alias(_))))
                .map_or(Lookup::Unknown, Lookup::Alias),
        };
        let is_adapter = matches!(demand.lookup, Lookup::OnDemand(_))
            || self.listed().find_map(|engine| engine.model(model)).is_some_and(|listed| listed.parent.is_some());
        demand.adapter = is_adapter.then(|| key_of(model.as_bytes()));
        matches!(demand.lookup, Lookup::Listed | Lookup::OnDemand(_))
    }

    /// Whether a request for this model should be tried on engines whose models are unknown. A server that may answer
    /// under any name is never sent a model that is known to belong to another engine.
    pub(crate) fn may_be_unlisted(&self, model: &str) -> bool {
        let is_known =
            || self.catalog.has_had_engine(model) || matches!(self.catalog.lookup(model), Some(Lookup::Alias(_)));
        let engines = self.iter().filter(|it| it.is_up() || it.is_resting());
        let mut unlisted = engines.filter(|it| it.status.hides_models || it.status.lacks_model_list);
        unlisted.any(|it| it.status.hides_models && it.checks_name(model) || !is_known())
    }

    /// Whether an engine is not up and has never listed its models, so that it may turn out to have any model.
    pub(crate) fn has_unseen_engine(&self) -> bool {
        self.iter().any(|it| it.is_watched() && !it.has_any_model() && !it.is_up())
    }

    fn listed(&self) -> impl Iterator<Item = &Engine> {
        self.iter().filter(|engine| engine.is_listed())
    }

    /// The listed adapter that `lora_path` selects. An adapter in the name of the model takes precedence.
    fn adapter_at(&self, model: Option<&str>, lora_path: &str) -> Option<&Model> {
        let is_any_base = model.is_none_or(|name| !name.contains(':') && !self.has_model(name));
        let mut adapters =
            self.listed().flat_map(|engine| engine.model_index.adapters_at(&engine.status.models, lora_path));
        adapters.find(|adapter| is_any_base || adapter.parent.as_deref() == model)
    }

    /// If the unlisted `name` can be treated as an alias of the fleet's only base model, returns that model's key. All
    /// engines must have the same base model, and some engine must be willing to serve it under `name`.
    ///
    /// An engine that has not listed its models yet may have a different base model, so the result is `None` while
    /// there is such an engine. Those engines are ignored if `was_served` is set, which means that the name has been
    /// served before.
    fn only_base_model(&self, name: &str, was_served: bool) -> Option<u64> {
        let engines = || self.iter().filter(|it| !it.is_removed() && (it.has_any_model() || !was_served));
        let base = engines().find(|engine| !engine.checks_name(name))?.base_model()?;
        let is_only = engines().all(|engine| engine.base_model() == Some(base))
            && (was_served || self.unreported_hosts.is_empty());
        is_only.then(|| key_of(base.as_bytes()))
    }

    /// The running engines whose model list Seam cannot read, either because that needs an API key which Seam lacks, or
    /// because the engine has no such list.
    pub fn engines_with_hidden_models(&self) -> impl Iterator<Item = &Arc<Contact>> {
        self.iter()
            .filter(|it| (it.status.hides_models || it.status.lacks_model_list) && (it.is_up() || it.is_resting()))
            .map(|engine| &engine.contact)
    }

    /// The engines that are up, paused or asleep, drained ones included.
    pub fn engines_up(&self) -> impl Iterator<Item = (EngineId, &Arc<Contact>)> {
        self.iter().filter(|it| it.is_up() || it.is_resting()).map(|engine| (engine.id, &engine.contact))
    }

    /// The engines with a request's model that may still get requests, now or after a pause or a drain.
    pub fn engines_for(&self, demand: &RequestProfile) -> Vec<Arc<Contact>> {
        let engines = self.iter().filter(|it| it.is_up() || it.is_resting() || it.is_available());
        engines.filter(|it| it.serves(demand)).map(|engine| engine.contact.clone()).collect()
    }

    /// The key of the base model that serves a request; `None` if no engine is known for it.
    pub fn pool_of(&self, demand: &RequestProfile) -> Option<u64> {
        self.iter().find(|engine| engine.serves(demand)).map(Engine::model_key)
    }

    /// The name of that base model.
    pub fn base_model_for(&self, demand: &RequestProfile) -> Option<&str> {
        self.iter().find(|engine| engine.serves(demand))?.base_model()
    }

    /// Forgets the prompts of an engine that has emptied its prefix cache.
    pub(crate) fn clear_prefixes(&mut self, id: EngineId) {
        self.by_id_mut(id).into_iter().flat_map(|engine| &mut engine.endpoints).for_each(|it| it.forget_prefixes());
    }

    /// The engine of `target`, and all that are known to have the same base model.
    pub(crate) fn engines_like(&self, target: &Target) -> impl Iterator<Item = EngineId> {
        let base = self.by_id(target.endpoint.engine).and_then(|engine| engine.base_model());
        let own = target.endpoint.engine;
        self.iter().filter(move |it| it.id == own || base.is_some() && it.base_model() == base).map(|it| it.id)
    }

    /// The decode engines that may have KV caches from the engine `id`.
    pub(crate) fn receivers_of(&self, id: EngineId) -> impl Iterator<Item = EngineId> {
        let sender = self.by_id(id).filter(|it| it.has_role(Role::Prefill) && !it.status.aggregated_only);
        let receivers = self.iter().filter(|it| it.has_role(Role::Decode) && !it.status.aggregated_only);
        receivers.filter(move |it| sender.is_some_and(|sender| sender.model_key() == it.model_key())).map(|it| it.id)
    }

    /// Records that `target` has begun to serve a request. If no engine lists the request's model, the name is
    /// remembered as an alias, or as an adapter that engines load on demand.
    pub(crate) fn record_model(&mut self, demand: &RequestProfile, target: &Target) {
        let base = || Some(key_of(self.by_id(target.endpoint.engine)?.base_model()?.as_bytes()));
        let lookup = match demand.lookup {
            Lookup::Unknown => base().map(Lookup::OnDemand),
            alias @ Lookup::Alias(_) => Some(alias),
            Lookup::Listed | Lookup::OnDemand(_) => None,
        };
        if let Some((model, lookup)) = demand.model.as_deref().zip(lookup) {
            self.catalog.add(model, lookup);
        }
    }
}
