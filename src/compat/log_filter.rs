//! Translates `RUST_LOG` filters that use the module paths of version 0.2, so that they keep working.

/// The old and the new path of each moved module that logs. A row also applies to the module's descendants.
const MOVED: &[(&str, &str)] = &[
    ("seam::agent::cores", "seam::agent::actors"),
    ("seam::agent::cores::health", "seam::agent::effects::health"),
    ("seam::agent::cores::journal::lines", "seam::agent::actors::journal::records"),
    ("seam::agent::cores::lease_calls", "seam::agent::effects::lease_calls"),
    ("seam::agent::cores::ledger::past", "seam::agent::actors::ledger::marker"),
    ("seam::agent::cores::mesh::questions", "seam::agent::actors::mesh::requests"),
    ("seam::agent::cores::mesh::rivals", "seam::agent::actors::mesh::name_conflict"),
    ("seam::agent::cores::policy", "seam::agent::effects::policy"),
    ("seam::agent::cores::steps", "seam::agent::effects::steps"),
    ("seam::agent::serve::api::listen", "seam::agent::server::listen"),
    ("seam::agent::serve::console", "seam::agent::console"),
    ("seam::agent::serve::console::obey", "seam::agent::console::apply"),
    ("seam::agent::serve::engine", "seam::agent::engine"),
    ("seam::agent::serve::gateway", "seam::agent::gateway"),
    ("seam::agent::serve::gateway::places", "seam::agent::rpc::client"),
    ("seam::agent::serve::gateway::serve", "seam::agent::gateway::proxy"),
    ("seam::agent::serve::gauges", "seam::agent::gauges"),
    ("seam::agent::serve::service", "seam::agent::service"),
    ("seam::net", "seam::io::net"),
    ("seam::transport", "seam::io::transport"),
    ("seam::transport::verbs::inside", "seam::io::transport::verbs::event_loop"),
    ("seam::transport::worker::inside", "seam::io::transport::worker::event_loop"),
];

/// Extends `filter` for moved modules. Whenever a directive matches a module's old path, an equivalent directive is
/// added for the new path.
#[must_use]
pub fn with_moved_modules(filter: &str) -> String {
    let directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(|directive| directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len())))
        .collect();
    let old_paths = MOVED.iter().map(|(old, _)| *old).chain(directives.iter().map(|(target, _)| *target));
    let added = old_paths.filter_map(|old| {
        let new = new_path(old)?;
        // As in tracing-subscriber, a target is a prefix, and the longest one applies.
        let matching = directives.iter().filter(|(target, _)| old.starts_with(target));
        let (target, level) = matching.max_by_key(|(target, _)| target.len())?;
        (!new.starts_with(target)).then(|| format!("{new}{level},"))
    });
    // Put the user's own directives last, because the later one wins if two directives have the same target.
    added.collect::<String>() + filter
}

fn new_path(path: &str) -> Option<String> {
    let (old, new) = MOVED.iter().filter(|(old, _)| path.starts_with(old)).max_by_key(|(old, _)| old.len())?;
    Some(path.replacen(old, new, 1))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    fn logs_debug(filter: &str, module: &str) -> bool {
        with_moved_modules(filter).parse::<Targets>().unwrap().would_enable(module, &Level::DEBUG)
    }

    #[test]
    fn an_old_path_selects_the_module_at_its_new_path() {
        assert!(logs_debug("warn,seam::net=debug", "seam::io::net::endpoint"));
        assert!(logs_debug("seam::transport::quic", "seam::io::transport::quic::receive"));
        assert!(!logs_debug("seam::transport::quic", "seam::io::transport::worker"));
        assert!(logs_debug("seam::agent::cores=debug", "seam::agent::effects::policy"));
    }

    #[test]
    fn the_longest_old_path_still_applies() {
        let filter = "seam::agent::serve::gateway=warn,seam::agent::serve=debug";
        assert!(logs_debug(filter, "seam::agent::engine::trial"));
        assert!(!logs_debug(filter, "seam::agent::gateway::intake"));
        assert!(!logs_debug(filter, "seam::agent::actors::mesh"));
    }

    #[test]
    fn a_filter_without_old_paths_is_unchanged() {
        for filter in ["", "debug", "info,seam=debug", "seam::agent=warn,seam::io=debug"] {
            assert_eq!(with_moved_modules(filter), filter);
        }
    }

    #[test]
    fn every_new_path_is_a_module() {
        for (_, new) in MOVED {
            let file = format!("{}.rs", new.replacen("seam", "src", 1).replace("::", "/"));
            assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join(file).is_file(), "{new} has moved again");
        }
    }
}
