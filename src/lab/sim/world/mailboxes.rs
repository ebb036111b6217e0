//! Per-core mailboxes, like those of an agent's actors. Inputs to one core arrive in order; the order between two cores
//! is random.

use rand::RngExt;

use super::World;
use crate::cores::host::Told;
use crate::lab::sim::event::{CoreName, Event, Heard};

/// The range of mailbox delays, in nanoseconds: from an actor that is awake to one that waits for a thread on a busy
/// host.
const WAITS_NS: (u64, u64) = (2_000, 200_000);

impl World {
    /// Puts an input into the mailbox of the core that it is for.
    pub(super) fn tell(&mut self, node: usize, told: Told) {
        let delay_ns = self.mailbox_rng.random_range(WAITS_NS.0..=WAITS_NS.1);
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
