//! Per-core mailboxes, like those of an agent's actors. Inputs to one core arrive in order; the order between two cores
//! is random.

use rand::RngExt;
use seam_cores::host::Told;

use super::World;
use crate::event::{CoreName, Event, Message};

/// The minimum and maximum mailbox delay, in nanoseconds. The minimum models an actor that is already awake, and the
/// maximum an actor that has to wait for a thread on a busy host.
const DELAY_NS: (u64, u64) = (2_000, 200_000);

impl World {
    /// Puts an input into the mailbox of the core that it is for.
    pub(super) fn post(&mut self, node: usize, input: Told) {
        let delay_ns = self.mailbox_rng.random_range(DELAY_NS.0..=DELAY_NS.1);
        let at_ns = self.now_ns + delay_ns;
        let Some((incarnation, cores)) =
            self.nodes.get_mut(node).and_then(|n| Some((n.incarnation, n.cores.as_mut()?)))
        else {
            return;
        };
        match input {
            Told::Mesh(input) if cores.mesh.is_none() => self.publish_direct(node, input),
            input => {
                let Some(newest_ns) = cores.mail.get_mut(CoreName::of(&input) as usize) else { return };
                *newest_ns = at_ns.max(*newest_ns);
                let at_ns = *newest_ns;
                self.queue.push(at_ns, Event::Deliver { node, incarnation, message: Message::Core(input) });
            }
        }
    }
}
