//! What the gateway's configuration says about an engine. It still holds when an agent takes the engine over, so that
//! adding an agent does not undo a setting.

use seam_engines::{EngineStatus, Facts, REVISION};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Configured {
    rack: Option<String>,
    facts: Facts,
    has_key: bool,
    max_sessions: Option<u32>,
}

impl Configured {
    /// Takes the settings out of the gateway's own report.
    pub(super) fn take_from(status: &mut EngineStatus) -> Self {
        Self {
            rack: status.rack.clone(),
            facts: std::mem::take(&mut status.configured_facts),
            has_key: status.has_key,
            max_sessions: status.configured_sessions,
        }
    }

    /// Adds the settings that an agent's report lacks.
    pub(super) fn complete(&self, status: &mut EngineStatus) {
        if status.rack.is_none() {
            status.rack.clone_from(&self.rack);
        }
        if status.has_default_limit
            && let Some(limit) = self.max_sessions
        {
            // The engine's own limit still applies, if it has one.
            let reported = status.load.max_sessions;
            status.set_session_limit(if reported == 0 { limit } else { limit.min(reported) });
            status.has_default_limit = false;
        }
        let facts = &mut status.pairing.facts;
        if self.facts.contains_key(REVISION) && !status.has_configured_revision {
            status.has_configured_revision = true;
            facts.remove(REVISION);
        }
        for (name, value) in &self.facts {
            if value.is_empty() {
                facts.remove(name);
            } else if !facts.contains_key(name) {
                facts.insert(name.clone(), value.clone());
            }
        }
    }

    /// Whether the gateway should watch the engine itself, because its agent lacks the API key or may lack it.
    pub(super) fn needs_own_polls(&self, report: &EngineStatus, is_agent_watching: bool) -> bool {
        self.has_key && report.models.is_empty() && (report.hides_models || !is_agent_watching)
    }
}
