//! Validates value ranges and cross-key rules, after parsing.

mod engines;
mod gateway;
pub(super) mod plan;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use seam_cores::health::Thresholds;
use seam_cores::health::score::ThresholdField;
use seam_cores::kv_network::ports::MAX_PORTS;
use seam_io::net::{HostPort, MAX_RENEWAL_INTERVAL};
use seam_io::transport::mock::{Faults, InvalidFaults};
use seam_types::model::{BackendKind, Mover, NodeName, PAGE_BYTES, Profile, Role};

use super::units::{Size, Span};
use super::{CapacityKind, Config, EngineEntry, PolicyConfig, Problem, RailConfig, WorkloadConfig, format_size};

const MAX_SEEDS: usize = 64;
const MAX_RAILS: usize = 64;
const MAX_WORKLOADS: usize = 256;
const MAX_ARENA_BYTES: u64 = 64 << 40;
/// The largest probe that a rail accepts, in bytes.
const MAX_BULK_BYTES: u64 = 16 << 20;
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
/// Minimum and maximum size of a journal or records file, in bytes.
const FILE_BYTES: (u64, u64) = (64 << 10, 4 << 30);
/// The minimum `fence_max` for a backend that cannot revoke a sender's access to the arena. A lease's pages must stay
/// fenced (withheld from reuse) until the sender can no longer write to them. The sender waits 3 s for an aborted
/// transfer to drain, and then up to 5 s more before it disconnects the peer.
const MIN_UNREVOCABLE_FENCE: Duration = Duration::from_secs(10);

/// Returns all problems of `config`.
pub(super) fn check(config: &Config) -> Vec<Problem> {
    let mut checks = Checks::default();
    node(&mut checks, config);
    mesh(&mut checks, config);
    tls(&mut checks, config);
    secret(&mut checks, config);
    api(&mut checks, config);
    engines::engine(&mut checks, config);
    engines::engines(&mut checks, config);
    gateway::gateway(&mut checks, config);
    decode(&mut checks, config);
    rails(&mut checks, config);
    probe(&mut checks, config);
    policy(&mut checks, &config.policy, config.probe.interval);
    transfer(&mut checks, config);
    arena(&mut checks, config);
    checks.between("metrics.max_paths", config.metrics.max_paths, 0, 100_000);
    journal(&mut checks, config);
    records(&mut checks, config);
    checks.between("nics.probes_per_s", config.nics.probes_per_s, 0, 1_000);
    checks.at_most("nics.kv", config.nics.kv.len(), MAX_PORTS);
    checks.0
}

/// Returns all problems of an engine that is added at run time.
pub(super) fn check_entry(entry: &EngineEntry) -> Vec<Problem> {
    let mut checks = Checks::default();
    engines::entry(&mut checks, "engine", entry);
    checks.0
}

/// Returns all problems of a `policy` table, given the probe interval.
pub(super) fn check_policy(found: &PolicyConfig, probe_interval: Duration) -> Vec<Problem> {
    let mut checks = Checks::default();
    policy(&mut checks, found, probe_interval);
    checks.0
}

#[derive(Default)]
struct Checks(Vec<Problem>);

impl Checks {
    fn refuse(&mut self, key: impl Into<String>, detail: impl Into<String>) {
        self.0.push(Problem { line: None, key: key.into(), detail: detail.into() });
    }

    fn require(&mut self, is_valid: bool, key: &str, detail: impl FnOnce() -> String) {
        if !is_valid {
            self.refuse(key, detail());
        }
    }

    /// Checks that `found` is within `min..=max`. NaN is outside every range.
    fn between<T: PartialOrd + Display>(&mut self, key: &str, found: T, min: T, max: T) {
        self.require(found >= min && found <= max, key, || format!("found {found}, allowed {min} to {max}"));
    }

    fn above<T: PartialOrd + Display>(&mut self, key: &str, found: T, floor: T, max: T) {
        self.require(found > floor && found <= max, key, || {
            format!("found {found}, allowed above {floor}, at most {max}")
        });
    }

    fn duration_between(&mut self, key: &str, found: Duration, min: Duration, max: Duration) {
        self.require(found >= min && found <= max, key, || {
            let show = humantime::format_duration;
            format!("found {}, allowed {} to {}", show(found), show(min), show(max))
        });
    }

    fn size_between(&mut self, key: &str, found: u64, min: u64, max: u64) {
        self.require(found >= min && found <= max, key, || {
            format!("found {}, allowed {} to {}", format_size(found), format_size(min), format_size(max))
        });
    }

    fn at_most(&mut self, key: &str, found: usize, max: usize) {
        self.require(found <= max, key, || format!("found {found} entries, allowed at most {max}"));
    }
}

fn node(checks: &mut Checks, config: &Config) {
    if NodeName::new(&config.node.cluster).is_err() {
        checks.refuse(
            "node.cluster",
            format!("found {:?}, allowed 1 to 64 letters, digits, '-', '_' or '.'", config.node.cluster),
        );
    }
    let roles = &config.node.roles;
    checks.require(!roles.is_empty(), "node.roles", || {
        "found none, allowed one or more of prefill, decode, gateway".to_owned()
    });
    let repeated = (1..roles.len()).any(|index| roles.iter().take(index).any(|role| Some(role) == roles.get(index)));
    checks.require(!repeated, "node.roles", || "found a role twice; list each role only once".to_owned());
    checks.require(!config.node.data_dir.as_os_str().is_empty(), "node.data_dir", || {
        "found \"\", allowed the path of a directory".to_owned()
    });
}

fn mesh(checks: &mut Checks, config: &Config) {
    let mesh = &config.mesh;
    checks.require(mesh.advertise.is_some() || !mesh.bind.ip().is_unspecified(), "mesh.advertise", || {
        let bind = mesh.bind;
        format!(
            "the key is missing: mesh.bind is {bind}, which other hosts cannot connect to; \
             set the name or address at which they reach this host"
        )
    });
    checks.at_most("mesh.seeds", mesh.seeds.len(), MAX_SEEDS);
    for (index, seed) in mesh.seeds.iter().enumerate() {
        if let Err(error) = seed.parse::<HostPort>() {
            checks.refuse(format!("mesh.seeds[{index}]"), error.to_string());
        }
    }
}

fn tls(checks: &mut Checks, config: &Config) {
    let tls = &config.tls;
    let files = [("tls.ca", &tls.ca), ("tls.cert", &tls.cert), ("tls.key", &tls.key)];
    let given = files.iter().filter(|(_, path)| path.is_some()).count();
    if config.uses_secret() {
        checks.require(!tls.has_certificates(), "tls.secret_file", || {
            "a secret cannot be combined with tls.dev, tls.ca, tls.cert or tls.key; use only one kind of credentials"
                .to_owned()
        });
    } else if tls.dev {
        checks.require(given == 0, "tls.dev", || {
            "cannot be combined with tls.ca, tls.cert or tls.key; set either dev = true or those three files".to_owned()
        });
        let is_exposed =
            !config.mesh.bind.ip().is_loopback() || config.rails.iter().any(|rail| !rail.bind.ip().is_loopback());
        checks.require(!is_exposed || tls.allow_insecure_dev, "tls.dev", || {
            "found true while mesh.bind or a rail is not on loopback; create certificates with `seamctl certs`, \
             or set tls.allow_insecure_dev = true to accept that anyone with access to the CA's directory can join"
                .to_owned()
        });
    } else if given == 0 {
        let detail = "no credentials are set (a secret, the files ca, cert and key, or dev = true); \
                      create a secret with `seamctl secret`, and pass it in secret_file or SEAM_SECRET";
        checks.refuse("tls", detail);
    } else {
        for (key, _) in files.iter().filter(|(_, path)| path.is_none()) {
            checks.refuse(*key, "the key is missing: ca, cert and key must be set together");
        }
    }
    checks.require(tls.dev || tls.dev_dir.is_none(), "tls.dev_dir", || {
        "requires dev = true, because it applies only to the development CA".to_owned()
    });
}

fn secret(checks: &mut Checks, config: &Config) {
    if let Some(path) = &config.tls.secret_file {
        let text = path.to_string_lossy();
        checks.require(!text.is_empty(), "tls.secret_file", || "found \"\", allowed the path of a file".to_owned());
        // Reject a secret given in place of the path, because paths are logged and printed.
        let is_secret =
            text.split("seam1_").skip(1).any(|rest| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 16);
        checks.require(!is_secret, "tls.secret_file", || {
            "found a secret, allowed the path of a file; SEAM_SECRET takes the secret itself".to_owned()
        });
    }
    if let Some(Span(interval)) = config.tls.renew_every {
        checks.duration_between("tls.renew_every", interval, SECOND, MAX_RENEWAL_INTERVAL);
        checks.require(config.uses_secret(), "tls.renew_every", || {
            "requires a cluster secret: the agent renews only certificates that it issues from one".to_owned()
        });
    }
}

fn api(checks: &mut Checks, config: &Config) {
    let api = &config.api;
    checks.require(api.bind.ip().is_loopback() || api.token_file.is_some(), "api.token_file", || {
        format!("the key is missing: api.bind is {}, not loopback, so callers must present a token", api.bind)
    });
}

fn decode(checks: &mut Checks, config: &Config) {
    let Some(decode) = &config.decode else {
        checks.require(!config.has_role(Role::Decode), "decode", || {
            "the section is missing: it is required because node.roles includes decode".to_owned()
        });
        return;
    };
    let is_limit_of_gateway = config.gateway.is_some() && decode.is_only_session_limit();
    if !config.has_role(Role::Decode) && !is_limit_of_gateway {
        return checks.refuse("decode", "found the section, but node.roles does not include decode");
    }
    checks.between("decode.max_sessions", decode.max_sessions(), 1, 1_000_000);
    checks.above("decode.soft_fraction", decode.soft_fraction(), 0.0, 1.0);
    checks.size_between("decode.kv_bytes", decode.kv_bytes(), PAGE_BYTES, MAX_ARENA_BYTES);
    if let Some(engine) = &decode.engine
        && !config.has_engine()
    {
        match engine.kind {
            CapacityKind::Static | CapacityKind::Api => {
                checks.require(engine.url.is_none(), "decode.engine.url", || {
                    "has no effect; remove it, and give the URL of an engine as engine.url".to_owned()
                });
            }
            CapacityKind::Vllm | CapacityKind::Sglang => {
                checks.refuse("decode.engine.kind", "not available in this version; allowed static, api");
            }
        }
    }
    if let (Mover::Seam, Some(arena), Some(Size(kv_bytes))) = (config.transfer.mover, &config.arena, decode.kv_bytes) {
        checks.require(kv_bytes <= arena.size, "decode.kv_bytes", || {
            format!("found {}, allowed at most arena.size ({})", format_size(kv_bytes), format_size(arena.size))
        });
    }
}

/// The backends compiled into this build.
const AVAILABLE: &[BackendKind] = &[
    BackendKind::Quic,
    BackendKind::Mock,
    #[cfg(feature = "nixl")]
    BackendKind::Nixl,
    #[cfg(feature = "ucx")]
    BackendKind::Ucx,
    #[cfg(feature = "verbs")]
    BackendKind::Verbs,
];

fn rails(checks: &mut Checks, config: &Config) {
    checks.at_most("rails", config.rails.len(), MAX_RAILS);
    let moves = config.has_role(Role::Prefill) || config.has_role(Role::Decode) && config.transfer.mover == Mover::Seam;
    checks.require(!moves || !config.rails.is_empty(), "rails", || {
        "at least one rail is required on a prefill host, and on a decode host if transfer.mover is seam".to_owned()
    });
    let mut names = BTreeSet::new();
    for (index, rail) in config.rails.iter().enumerate() {
        let key = |name: &str| format!("rails[{index}].{name}");
        checks.require(names.insert(&rail.name), &key("name"), || {
            format!("found {} a second time; each rail of a host needs a unique name", rail.name)
        });
        checks.require(AVAILABLE.contains(&rail.backend), &key("backend"), || {
            let allowed: Vec<&str> = AVAILABLE.iter().map(|backend| backend.as_str()).collect();
            let backend = rail.backend;
            let allowed = allowed.join(", ");
            format!(
                "{backend} is not available in this build; use one of {allowed}, or rebuild with --features {backend}"
            )
        });
        checks.require(rail.nixl.is_none() || rail.backend == BackendKind::Nixl, &key("nixl"), || {
            format!("found on a {} rail; allowed only on a nixl rail", rail.backend)
        });
        checks.require(rail.ucx.is_none() || rail.backend == BackendKind::Ucx, &key("ucx"), || {
            format!("found on a {} rail; allowed only on a ucx rail", rail.backend)
        });
        checks.require(rail.verbs.is_none() || rail.backend == BackendKind::Verbs, &key("verbs"), || {
            format!("found on a {} rail; allowed only on a verbs rail", rail.backend)
        });
        checks.require(rail.verbs.as_ref().is_none_or(|verbs| verbs.port != Some(0)), &key("verbs.port"), || {
            "found 0, allowed 1 to 255".to_owned()
        });
        if let Some(level) = rail.verbs.as_ref().and_then(|verbs| verbs.service_level) {
            checks.between(&key("verbs.service_level"), level, 0, 15);
        }
        checks.above(&key("bandwidth_gbps"), rail.bandwidth_gbps(), 0.0, 100_000.0);
        if let Some(faults) = &rail.faults {
            check_faults(checks, &key("faults"), rail, faults);
        }
    }
}

fn check_faults(checks: &mut Checks, key: &str, rail: &RailConfig, faults: &Faults) {
    checks.require(rail.may_have_faults(), key, || {
        format!("found on a {} rail; allowed only on a mock rail, or with allow_faults = true", rail.backend)
    });
    if let Err(InvalidFaults { field, found, allowed }) = faults.validate() {
        checks.refuse(format!("{key}.{field}"), format!("found {found}, allowed {allowed}"));
    }
    // TOML integers are limited to `i64`.
    checks.between(&format!("{key}.seed"), faults.seed, 0, i64::MAX as u64);
}

impl RailConfig {
    /// Whether fault injection is allowed, at startup or at run time.
    #[must_use]
    pub fn may_have_faults(&self) -> bool {
        self.allow_faults || self.backend == BackendKind::Mock
    }
}

fn probe(checks: &mut Checks, config: &Config) {
    checks.duration_between("probe.interval", config.probe.interval, SECOND / 100, HOUR);
    checks.size_between("probe.payload", config.probe.payload, 1, 1 << 20);
    checks.between("probe.budget_per_s", config.probe.budget_per_s, 1, 100_000);
    checks.size_between("probe.bulk", config.probe.bulk, 0, MAX_BULK_BYTES);
    checks.duration_between("probe.bulk_interval", config.probe.bulk_interval, SECOND, HOUR);
    checks.size_between("probe.bulk_budget", config.probe.bulk_budget, 1024, 1 << 30);
}

fn policy(checks: &mut Checks, policy: &PolicyConfig, probe_interval: Duration) {
    checks.between("policy.max_excluded_fraction", policy.max_excluded_fraction, 0.0, 1.0);
    thresholds(checks, &policy.thresholds);
    if policy.profile == Profile::Mesh {
        mesh_rules(checks, &policy.thresholds, probe_interval);
    }
    checks.at_most("policy.workloads", policy.workloads.len(), MAX_WORKLOADS);
    let mut names = BTreeSet::new();
    for (index, workload) in policy.workloads.iter().enumerate() {
        let key = format!("policy.workloads[{index}]");
        checks.require(names.insert(&workload.name), &format!("{key}.name"), || {
            format!("found {} a second time; configure each class only once", workload.name)
        });
        if let Err(detail) = workload.workload().validate() {
            let (name, detail) = detail.split_once(": ").unwrap_or(("name", &detail));
            checks.refuse(format!("{key}.{}", name.trim_end_matches("_ms")), detail);
        }
        class_limits(checks, &key, workload);
    }
}

fn class_limits(checks: &mut Checks, key: &str, class: &WorkloadConfig) {
    if class.jitter_limit.is_some() && class.jitter_tolerance.is_some() {
        checks.refuse(format!("{key}.jitter_limit"), "found jitter_tolerance too, allowed only one of the two");
    }
    if let Some(share) = class.target_share {
        let key = format!("{key}.target_share");
        checks.require(share > 0.0 && share < 1.0, &key, || {
            format!("found {share}, allowed a share above 0 and below 1, such as 0.99")
        });
        checks.require(class.target_share().is_some(), &key, || {
            "found no target, allowed only with ttft_target or tpot_target".to_owned()
        });
    }
    for (name, value, min) in [
        ("transfer_sla", class.transfer_sla, SECOND / 1_000),
        ("jitter_limit", class.jitter_limit, SECOND / 1_000),
        ("wait", class.wait, Duration::ZERO),
        ("ttft_target", class.ttft_target, SECOND / 1_000),
        ("tpot_target", class.tpot_target, SECOND / 1_000),
    ] {
        if let Some(Span(duration)) = value {
            checks.duration_between(&format!("{key}.{name}"), duration, min, 24 * HOUR);
        }
    }
}

/// Checks the mesh profile's thresholds against each other and against the probe interval.
fn mesh_rules(checks: &mut Checks, found: &Thresholds, probe_interval: Duration) {
    let interval_ms = probe_interval.as_secs_f64() * 1000.0;
    let key = |name: &str| format!("policy.thresholds.{name}");
    let stale_ms = 3.0 * interval_ms;
    checks.require(found.stale_after_ms >= stale_ms, &key("stale_after_ms"), || {
        format!("found {}, allowed at least {stale_ms}: three times probe.interval", found.stale_after_ms)
    });
    let proof_ms = f64::from(found.min_samples) * interval_ms;
    checks.require(found.fresh_ms >= proof_ms.max(found.stale_after_ms), &key("fresh_ms"), || {
        let min = proof_ms.max(found.stale_after_ms);
        format!("found {}, allowed at least {min}: max(stale_after_ms, min_samples * probe.interval)", found.fresh_ms)
    });
    checks.require(found.min_samples <= found.candidate_window, &key("min_samples"), || {
        format!("found {}, allowed at most candidate_window ({})", found.min_samples, found.candidate_window)
    });
    let rising = [
        ("bandwidth_quarantine", found.bandwidth_quarantine, "bandwidth_restricted", found.bandwidth_restricted),
        ("bandwidth_restricted", found.bandwidth_restricted, "bandwidth_degraded", found.bandwidth_degraded),
        ("token_time_degraded", found.token_time_degraded, "token_time_restricted", found.token_time_restricted),
        ("quarantine_hold_ms", found.quarantine_hold_ms, "quarantine_hold_max_ms", found.quarantine_hold_max_ms),
    ];
    for (name, lower, above, upper) in rising {
        checks.require(lower <= upper, &key(name), || format!("found {lower}, allowed at most {above} ({upper})"));
    }
}

fn thresholds(checks: &mut Checks, found: &Thresholds) {
    let mut copy = found.clone();
    for field in ThresholdField::ALL {
        if let Err(error) = field.set(&mut copy, field.get(found)) {
            let detail = format!("found {}, allowed {}", error.found, error.allowed);
            checks.refuse(format!("policy.thresholds.{}", field.name), detail);
        }
    }
}

fn transfer(checks: &mut Checks, config: &Config) {
    let transfer = &config.transfer;
    checks.duration_between("transfer.budget", transfer.budget, SECOND / 1000, HOUR);
    checks.between("transfer.attempts", transfer.attempts, 1, 16);
    checks.duration_between("transfer.lease_ttl", transfer.lease_ttl, SECOND / 10, HOUR);
    checks.duration_between("transfer.fence_max", transfer.fence_max, SECOND / 10, HOUR);
    let is_unrevocable = |rail: &&RailConfig| matches!(rail.backend, BackendKind::Nixl | BackendKind::Ucx);
    let receives = config.has_role(Role::Decode) && transfer.mover == Mover::Seam;
    if receives && let Some(rail) = config.rails.iter().find(is_unrevocable) {
        checks.require(transfer.fence_max >= MIN_UNREVOCABLE_FENCE, "transfer.fence_max", || {
            let show = humantime::format_duration;
            format!(
                "found {}, allowed at least {} with the {} rail {}: an abandoned transfer can keep writing that long",
                show(transfer.fence_max),
                show(MIN_UNREVOCABLE_FENCE),
                rail.backend,
                rail.name
            )
        });
    }
}

fn arena(checks: &mut Checks, config: &Config) {
    let Some(arena) = &config.arena else {
        let needed =
            config.transfer.mover == Mover::Seam && (config.has_role(Role::Decode) || config.has_role(Role::Prefill));
        checks.require(!needed, "arena", || {
            "the section is missing: transfer.mover is seam, so prefill and decode hosts need one".to_owned()
        });
        return;
    };
    checks.size_between("arena.size", arena.size, PAGE_BYTES, MAX_ARENA_BYTES);
    checks.require(!arena.path.as_os_str().is_empty(), "arena.path", || {
        "found \"\", allowed the path of a file".to_owned()
    });
}

fn journal(checks: &mut Checks, config: &Config) {
    let Some(journal) = &config.journal else { return };
    files(checks, &journal.dir, "journal.dir", (journal.segment_size, "journal.segment_size"));
    checks.duration_between("journal.max_age", journal.max_age, SECOND, 168 * HOUR);
    checks.duration_between("journal.fsync", journal.fsync, SECOND / 100, 60 * SECOND);
    retention(checks, (journal.retain, "journal.retain"), (journal.segment_size, "journal.segment_size"));
}

fn records(checks: &mut Checks, config: &Config) {
    let Some(records) = &config.records else { return };
    files(checks, &records.dir, "records.dir", (records.rotate, "records.rotate"));
    retention(checks, (records.retain, "records.retain"), (records.rotate, "records.rotate"));
}

fn files(checks: &mut Checks, dir: &Path, key: &str, (size, size_key): (u64, &str)) {
    checks.require(!dir.as_os_str().is_empty(), key, || "found \"\", allowed the path of a directory".to_owned());
    checks.size_between(size_key, size, FILE_BYTES.0, FILE_BYTES.1);
}

fn retention(checks: &mut Checks, (found, key): (u64, &str), (size, size_key): (u64, &str)) {
    let min = size.saturating_mul(2);
    checks.require(found >= min, key, || {
        format!("found {}, allowed at least {}: twice {size_key}", format_size(found), format_size(min))
    });
}
