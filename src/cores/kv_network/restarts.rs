//! Notices the restarts of a host's engines. An engine picks its ports when it starts, so a restart is how an operator
//! moves it to a spare NIC.

use seam_engines::{EngineStatus, Incarnation, State};

use crate::nics::Nic;

#[derive(Debug, Default)]
pub struct Restarts(Vec<Process>);

#[derive(Debug, Default)]
struct Process {
    /// `None` until the engine has been up.
    incarnation: Option<Incarnation>,
    has_exited: bool,
    /// The ports that have been down ever since the engine restarted.
    down_ports: Vec<String>,
}

impl Restarts {
    /// Returns whether any engine has come up with a new process. `engines` must be in the same order in every call.
    pub fn update(&mut self, engines: &[&EngineStatus], nics: &[Nic]) -> bool {
        // A port has a spare if another port with the same link layer is up. A port that is near a GPU never has one,
        // because through any other port that GPU's transfers would cross the CPU's interconnect.
        let has_spare =
            |nic: &Nic| nic.gpus.is_empty() && nics.iter().any(|it| it.is_up && it.rdma_layer == nic.rdma_layer);
        let down = Vec::from_iter(nics.iter().filter(|nic| !nic.is_up && has_spare(nic)).map(|nic| nic.name.clone()));
        self.0.resize_with(engines.len(), Process::default);
        let mut has_restarted = false;
        for (process, status) in self.0.iter_mut().zip(engines) {
            process.down_ports.retain(|port| down.contains(port));
            if process.update(status) {
                process.down_ports.clone_from(&down);
                has_restarted = true;
            }
        }
        has_restarted
    }

    /// The ports that no engine uses, because they have been down ever since each engine restarted.
    pub fn abandoned_ports(&self) -> Vec<String> {
        let of_first = self.0.first().into_iter().flat_map(|process| &process.down_ports);
        of_first.filter(|port| self.0.iter().all(|process| process.down_ports.contains(port))).cloned().collect()
    }
}

impl Process {
    fn update(&mut self, status: &EngineStatus) -> bool {
        if status.state != State::Up || status.is_balancer {
            self.has_exited |= status.is_crashed() && !status.accepts_connections;
            return false;
        }
        let has_exited = std::mem::take(&mut self.has_exited);
        let Some(known) = self.incarnation.replace(status.incarnation) else { return false };
        known.is_replaced_by(status.incarnation) || has_exited && !known.is_continued_by(status.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_port_is_abandoned_once_every_engine_has_started_without_it() {
        let up = |start| EngineStatus {
            state: State::Up,
            incarnation: Incarnation { start, tokens: 0 },
            ..EngineStatus::default()
        };
        let dead = || EngineStatus { state: State::Dead, ..EngineStatus::default() };
        let nic = |name: &str, is_up| Nic { name: name.to_owned(), is_up, ..Nic::default() };
        let mut restarts = Restarts::default();
        for (engines, is_up, expected) in [
            ([up(1), up(0)], false, (false, "")),
            ([dead(), up(0)], false, (false, "")),
            ([up(1), up(0)], false, (false, "")),
            ([up(2), dead()], false, (true, "")),
            ([up(2), up(0)], false, (true, "eth1")),
            ([up(2), up(0)], true, (false, "")),
        ] {
            let has_restarted = restarts.update(&engines.each_ref(), &[nic("eth1", is_up), nic("eth2", true)]);
            assert_eq!((has_restarted, &*restarts.abandoned_ports().join(" ")), expected);
        }
    }
}
