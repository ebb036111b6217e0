//! Details that supplement an engine's state. The router needs them to decide whether requests should wait for the
//! engine, use it or go elsewhere.

use super::status::{EngineStatus, State};

const PAUSED: &str = "it is paused";
const BALANCER: &str = "several processes answer at its URL, so its load is the gateway's own count";

/// What the last poll has shown about an engine's server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Condition {
    /// The poll reached a server, and nothing suggests that the server is a different engine.
    pub is_reachable: bool,
    /// A status route returned 503.
    pub is_unavailable: bool,
    /// The engine signalled that it is paused, in the way that its adapter specifies.
    pub is_paused: bool,
    /// The URL is a load balancer: several processes respond there.
    pub is_balancer: bool,
}

impl Condition {
    /// Adds the condition to a status. `has_served` remembers between polls whether the engine has been up since its
    /// port last refused connections.
    pub fn add_to(self, status: &mut EngineStatus, has_served: &mut bool) {
        status.accepts_connections = status.state == State::Dead && (status.is_late || self.is_reachable);
        let has_server = status.accepts_connections || self.is_unavailable;
        *has_served = !matches!(status.state, State::Dead | State::Unknown) || *has_served && has_server;
        status.is_loading = !*has_served && self.is_unavailable;
        status.is_balancer = self.is_balancer;
        status.is_paused = self.is_paused && status.state.is_down();
        match status.state {
            State::Asleep if status.is_paused => PAUSED.clone_into(&mut status.detail),
            State::Up if status.is_balancer => BALANCER.clone_into(&mut status.detail),
            _ => {}
        }
    }
}
