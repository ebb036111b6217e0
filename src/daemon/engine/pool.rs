//! The default pool of a decode host with no configured pool, which is named after the model that it serves.
//!
//! A pool must not mix models, because its hosts are compared by time per token, share one exclusion limit, and replace
//! each other.

use std::collections::BTreeSet;

use seam_cores::policy;
use seam_engines::EngineStatus;
use seam_types::model::{Generation, NodeName, PoolName, Role};

use crate::actors::handles::Cores;

/// Moves this host to the pool of the models that its engines serve. Does nothing while no model is known.
pub(super) fn follow_models<'a>(
    cores: &Cores,
    generation: Generation,
    engines: impl Iterator<Item = &'a EngineStatus>,
) {
    let Some(pool) = of_models(engines) else { return };
    if let Some(record) = cores.update_own_record(|record| record.pool = Some(pool.clone())) {
        tracing::info!(%pool, "joined the pool of the engine's model");
        cores.send_to_policy(policy::Input::Peer { generation, record: record.into() });
    }
}

/// The pool name for the decode engines' base models: their names, sorted, joined and sanitised.
fn of_models<'a>(engines: impl Iterator<Item = &'a EngineStatus>) -> Option<PoolName> {
    let models: BTreeSet<&str> = engines
        .filter(|engine| engine.roles.contains(&Role::Decode))
        .filter_map(|engine| engine.models.iter().find(|model| model.parent.is_none()))
        .map(|model| model.id.as_str())
        .collect();
    if models.is_empty() {
        return None;
    }
    // Pool names have the same limits on characters and length as node names.
    PoolName::new(NodeName::sanitized(&Vec::from_iter(models).join("_")).as_str()).ok()
}

#[cfg(test)]
mod tests {
    use seam_engines::Model;

    use super::*;

    fn engine(role: Role, models: &[(&str, Option<&str>)]) -> EngineStatus {
        let model = |(id, parent): &(&str, Option<&str>)| Model {
            id: (*id).to_owned(),
            parent: parent.map(str::to_owned),
            ..Model::default()
        };
        EngineStatus { roles: vec![role], models: models.iter().map(model).collect(), ..EngineStatus::default() }
    }

    fn pool(models: &[&str]) -> String {
        let engines: Vec<_> = models.iter().map(|id| engine(Role::Decode, &[(id, None)])).collect();
        of_models(engines.iter()).unwrap().to_string()
    }

    #[test]
    fn hosts_share_a_pool_only_if_they_serve_the_same_models() {
        assert_eq!(pool(&["Qwen/Qwen3-8B", "Qwen/Qwen3-8B"]), "Qwen-Qwen3-8B");
        assert_eq!([pool(&["small", "large"]), pool(&["large", "small"])], ["large_small"; 2]);
        let folder = "/models".repeat(20);
        assert_ne!(pool(&[&format!("{folder}/8b")]), pool(&[&format!("{folder}/70b")]));
    }

    #[test]
    fn adapters_and_prefill_engines_do_not_count() {
        let prefill = engine(Role::Prefill, &[("other", None)]);
        let decode = engine(Role::Decode, &[("sql", Some("base")), ("base", None)]);
        assert_eq!(of_models([&prefill, &decode].into_iter()).unwrap().as_str(), "base");
        assert_eq!(of_models([&prefill, &engine(Role::Decode, &[])].into_iter()), None);
    }
}
