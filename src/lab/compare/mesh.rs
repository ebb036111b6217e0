//! Measures gossip bandwidth and convergence time, with real mesh cores and signatures, over one fixed scenario.
//!
//! ```text
//! all start at once ─▶ rest ─▶ 1 % loss ─▶ 5 % loss ─▶ a crash ─▶ a partition ─▶ healed
//! ```
//!
//! Every second host publishes its load, as a decode host does. There are no probes or lease requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PKCS_ED25519, SanType};
use seam_cores::mesh::{
    Aged, Form, Input, MAX_PACKET, Member, MemberState, MeshEvent, MeshSize, Output, RecordSigner, SyncPush, SyncReply,
    node_uri,
};
use seam_sim::{Action, Gossip, Key, Link, Settings, World};
use seam_types::codec::PacketReader;
use seam_types::model::{LoadRecord, NodeName};
use seam_types::stats::quantile;

use super::error::CompareError;
use super::in_parallel;
use super::stats::rounded;

const CLUSTER: &str = "seam";
/// The overhead that IP, UDP and QUIC add to each packet, in bytes.
const HEADERS: usize = 66;
/// The resolution of measured times.
const STEP_MS: u64 = 20;
/// The timeout after which a measurement is reported as missing.
const TIMEOUT_MS: u64 = 60_000;
/// Two periods in milliseconds. The first is the interval at which a host republishes its load. The second is the time
/// within which every record is refreshed once, and is the period over which resting traffic is measured.
const REPUBLISH_MS: (u64, u64) = (24_000, 120_000);
/// The duration of each packet-loss phase in milliseconds, and the number of load updates tracked during the phase.
const LOSSY: (u64, u64) = (15_000, 15);
const PARTITION_MS: u64 = 8_000;

/// One mesh's measurements, as pairs of a name (which ends in the unit) and a value. The value is `None` if the
/// measured event took over a minute.
pub type Figures = Vec<(&'static str, Option<f64>)>;

/// Measures one mesh for each of `sizes`, which must be between 4 and 1,000 hosts. `progress` is called with the number
/// of finished meshes and the total.
///
/// # Errors
/// A size is out of range.
pub fn measure(sizes: &[usize], progress: impl Fn(usize, usize) + Sync) -> Result<Vec<Figures>, CompareError> {
    in_parallel(sizes, progress, |&hosts| Ok(Experiment::new(hosts).map_err(CompareError::Beyond)?.run_phases()))
}

/// Bytes sent by all hosts.
#[derive(Clone, Copy, Default)]
struct Sent {
    /// Gossip packets, excluding the records that they carry.
    membership: usize,
    rumours: usize,
    /// Bodies and signatures of the records in sync exchanges.
    records: usize,
    /// All other bytes of sync exchanges.
    digests: usize,
}

struct Experiment {
    hosts: usize,
    world: World,
    outputs: Receiver<(usize, Output)>,
    sent: Sent,
    /// For each member that was declared down, the number of hosts that declared it so. The key is the member's name
    /// and its renewal count.
    downs: BTreeMap<(NodeName, u64), usize>,
    /// For each load update, the delays with which it has reached other hosts so far. The key is the update's revision,
    /// which equals the time at which the update was published.
    updates: BTreeMap<u64, Vec<f64>>,
}

impl Experiment {
    fn new(hosts: usize) -> Result<Self, String> {
        if !(4..=1_000).contains(&hosts) {
            return Err(format!("mesh_hosts: found {hosts}, allowed 4 to 1000"));
        }
        let gossip =
            gossip(hosts).map_err(|error| format!("failed to create certificates for the simulated mesh: {error}"))?;
        let link = Link { latency_ms: 0.2, jitter_ms: 0.8, loss: 0.0 };
        let mut world = World::new(Settings { gossip, link, ..Settings::new(1, hosts, 0) })?;
        let (watch, outputs) = channel();
        world.watch_mesh(watch);
        Ok(Self { hosts, world, outputs, sent: Sent::default(), downs: BTreeMap::new(), updates: BTreeMap::new() })
    }

    fn run_phases(mut self) -> Figures {
        let hosts = self.hosts;
        let mut figures =
            vec![("hosts", Some(hosts as f64)), ("joined_s", self.run_until(|mesh| mesh.is_converged(hosts)))];
        // Hosts keep syncing for a while after they join.
        self.run(5_000);
        figures.extend(self.measure_idle());
        for (loss, keys) in [
            (0.01, ["loss_1_update_p50_s", "loss_1_update_max_s", "loss_1_false_downs"]),
            (0.05, ["loss_5_update_p50_s", "loss_5_update_max_s", "loss_5_false_downs"]),
        ] {
            figures.extend(keys.into_iter().zip(self.measure_loss(loss)));
        }
        let left = hosts - 1;
        let dead = self.world.name(hosts - 1).cloned();
        self.downs.clear();
        self.world.act(Action::Kill(left));
        let all_know =
            |mesh: &Self| mesh.downs.iter().any(|((name, _), by)| Some(name) == dead.as_ref() && *by >= left);
        figures.push(("crash_known_s", self.run_until(all_know)));
        self.world.act(Action::Partition((hosts / 2..hosts).collect()));
        self.run(PARTITION_MS);
        self.world.act(Action::Heal);
        figures.push(("healed_s", self.run_until(|mesh| mesh.is_converged(left))));
        figures.into_iter().map(|(key, value)| (key, value.map(|value| rounded(value, 100.0)))).collect()
    }

    fn measure_idle(&mut self) -> [(&'static str, Option<f64>); 5] {
        self.sent = Sent::default();
        let begin_ms = self.world.now_ms();
        let decodes = self.hosts / 2;
        for host in 0..decodes {
            self.publish_load(2 * host, 0);
            self.run(REPUBLISH_MS.0 / decodes as u64);
        }
        self.run(begin_ms + REPUBLISH_MS.1 - self.world.now_ms());
        let Sent { membership, rumours, records, digests } = self.sent;
        [
            ("rest_kb_per_s", membership + rumours + records + digests),
            ("membership_kb_per_s", membership),
            ("rumours_kb_per_s", rumours),
            ("records_kb_per_s", records),
            ("digests_kb_per_s", digests),
        ]
        .map(|(key, bytes)| (key, Some(bytes as f64 / REPUBLISH_MS.1 as f64 / self.hosts as f64)))
    }

    /// Runs one phase with packet loss. Returns the median and the maximum time in seconds for an update to reach 99 %
    /// of the other hosts, followed by the number of times that a live host was declared down.
    fn measure_loss(&mut self, loss: f64) -> [Option<f64>; 3] {
        self.world.lose_everywhere(loss);
        self.downs.clear();
        let enough = ((self.hosts - 1) * 99).div_ceil(100);
        // Publish at most one update per host, because a second update would supersede the first.
        let updates = (LOSSY.1 as usize).min(self.hosts / 2);
        for host in 0..updates {
            self.updates.insert(self.world.now_ms(), Vec::new());
            self.publish_load(2 * host, self.world.now_ms());
            self.run(LOSSY.0 / updates as u64);
        }
        self.run_until(|mesh| mesh.updates.values().all(|delays| delays.len() >= enough));
        self.world.lose_everywhere(0.0);
        let updates = std::mem::take(&mut self.updates).into_values();
        let mut times: Vec<f64> =
            updates.map(|delays| delays.get(enough - 1).copied().unwrap_or(f64::INFINITY)).collect();
        let [median, longest] = [0.5, 1.0].map(|share| quantile(&mut times, share).filter(|time| time.is_finite()));
        [median, longest, Some(self.downs.len() as f64)]
    }

    fn publish_load(&mut self, host: usize, revision: u64) {
        let record = LoadRecord {
            revision,
            active_sessions: 20,
            max_sessions: 64,
            soft_fraction: 0.75,
            kv_bytes_free: 1 << 36,
            inbound_bytes: 0,
            token_time_ms: Some(30.0),
            draining: false,
        };
        self.world.mesh_hears(host, Input::PublishLoad(record));
    }

    /// Whether the first `hosts` hosts all see each other as live and have each other's node records.
    fn is_converged(&self, hosts: usize) -> bool {
        let cores = || (0..hosts).filter_map(|host| self.world.mesh(host));
        let names = || (0..hosts).filter_map(|host| self.world.name(host));
        cores().all(|core| core.live_count() + 1 == hosts)
            && cores().all(|core| names().all(|name| core.node_record(name).is_some()))
    }

    /// Runs until `condition` is true, and returns the elapsed seconds.
    fn run_until(&mut self, condition: impl Fn(&Self) -> bool) -> Option<f64> {
        for step in 0..TIMEOUT_MS / STEP_MS {
            if condition(self) {
                return Some((step * STEP_MS) as f64 / 1e3);
            }
            self.run(STEP_MS);
        }
        None
    }

    fn run(&mut self, ms: u64) {
        for done_ms in (0..ms).step_by(STEP_MS as usize) {
            self.world.run(STEP_MS.min(ms - done_ms));
            while let Ok((_, output)) = self.outputs.try_recv() {
                self.record_output(output);
            }
        }
    }

    fn record_output(&mut self, output: Output) {
        match output {
            Output::Packet { bytes, .. } => {
                let packet = PacketReader::<Member>::read(&bytes, MAX_PACKET);
                let membership = packet.map_or(bytes.len(), |packet| packet.membership.len());
                self.sent.membership += HEADERS + membership;
                self.sent.rumours += bytes.len() - membership;
            }
            Output::SyncAsk { bytes, .. } => self.sent.exchange(&bytes, &[]),
            Output::SyncReply { bytes, .. } => match Form::decode(&bytes) {
                Ok(SyncReply::Delta { records, .. }) => self.sent.exchange(&bytes, &records),
                _ => self.sent.exchange(&bytes, &[]),
            },
            Output::SyncPush { bytes, .. } => {
                self.sent
                    .exchange(&bytes, &Form::decode::<SyncPush>(&bytes).map(|push| push.records).unwrap_or_default());
            }
            Output::Member { member, state: MemberState::Down } => {
                *self.downs.entry((member.name, member.renewals.into())).or_default() += 1;
            }
            Output::Event(MeshEvent::Load { record, .. }) => {
                if let Some(delays) = self.updates.get_mut(&record.revision) {
                    delays.push((self.world.now_ms() - record.revision) as f64 / 1e3);
                }
            }
            _ => {}
        }
    }
}

impl Sent {
    fn exchange(&mut self, message: &[u8], records: &[Aged]) {
        let of_records: usize =
            records.iter().map(|aged| aged.envelope.body.0.len() + aged.envelope.signature.0.len()).sum();
        self.records += of_records;
        self.digests += message.len() - of_records + HEADERS * message.len().div_ceil(MAX_PACKET);
    }
}

/// Creates a CA and a key for each host, valid at any simulated time.
fn gossip(hosts: usize) -> Result<Gossip, Box<dyn std::error::Error>> {
    let mut params = CertificateParams::default();
    // Use a fixed serial number, because random ones would make the certificates vary in length.
    params.serial_number = Some(u64::MAX.into());
    let mut ca_params = params.clone();
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_der = ca_params.self_signed(&key)?.der().to_vec();
    let issuer = Issuer::new(ca_params, key);
    let mut keys = Vec::new();
    for host in 0..hosts {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        params.subject_alt_names =
            vec![SanType::URI(node_uri(CLUSTER, &NodeName::new(&format!("p{host}"))?).try_into()?)];
        let signer = Arc::new(RecordSigner::from_pkcs8(&key.serialize_der())?);
        keys.push(Key { certificate: params.signed_by(&key, &issuer)?.der().to_vec(), signer });
    }
    Ok(Gossip::Cores { size: MeshSize::Lan, cluster: CLUSTER.to_owned(), ca_der, keys })
}
