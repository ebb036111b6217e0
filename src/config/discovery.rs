//! `[gateway.discovery]`: which Kubernetes pods are engines.

use serde::{Deserialize, Serialize};

/// Label selectors for the pods of one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct DiscoveryConfig {
    /// By default the gateway's own.
    pub(crate) namespace: Option<String>,
    /// The engines' port, unless a pod's annotation names others.
    pub(crate) port: Option<u16>,
    /// Engines that serve whole requests.
    pub(crate) selector: Option<String>,
    pub(crate) prefill_selector: Option<String>,
    pub(crate) decode_selector: Option<String>,
}
