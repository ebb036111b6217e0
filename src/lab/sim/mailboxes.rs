//! Per-core mailboxes, like those of an agent's actors. Inputs to one core arrive in order; the order between two cores
//! is random.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::event::{Event, Heard};
use super::wiring::CoreName;
use super::world::World;
use crate::cores::host::Told;

/// The range of mailbox delays, in nanoseconds: from an actor that is awake to one that waits for a thread on a busy
/// host.
const WAITS_NS: (u64, u64) = (2_000, 200_000);

/// The random generator for mailbox delays.
pub(super) struct Delays(ChaCha8Rng);

impl Delays {
    pub(super) fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }
}

impl World {
    /// Puts an input into the mailbox of the core that it is for.
    pub(super) fn tell(&mut self, node: usize, told: Told) {
        let delay_ns = self.delays.0.random_range(WAITS_NS.0..=WAITS_NS.1);
        let at_ns = self.now_ns + delay_ns;
        let Some((life, cores)) = self.nodes.get_mut(node).and_then(|n| Some((n.life, n.cores.as_mut()?))) else {
            return;
        };
        match told {
            Told::Mesh(input) if cores.mesh.is_none() => self.say(node, input),
            told => {
                let Some(newest_ns) = cores.mail.get_mut(CoreName::of(&told) as usize) else { return };
                *newest_ns = at_ns.max(*newest_ns);
                let at_ns = *newest_ns;
                self.queue.push(at_ns, Event::At { node, life, heard: Heard::Core(told) });
            }
        }
    }
}
