//! The flags that find engines among Kubernetes pods. vllm-router and sglang-router have the same.

use clap::Args;

#[derive(Args)]
#[command(next_help_heading = "Kubernetes")]
pub(super) struct DiscoveryFlags {
    /// Find engines among the pods that match the selectors.
    #[arg(long, overrides_with = "service_discovery")]
    service_discovery: bool,
    /// Labels of pods that serve whole requests.
    #[arg(long, value_name = "KEY=VALUE", num_args = 0..)]
    selector: Vec<String>,
    /// Labels of prefill pods.
    #[arg(long, value_name = "KEY=VALUE", num_args = 0..)]
    prefill_selector: Vec<String>,
    /// Labels of decode pods.
    #[arg(long, value_name = "KEY=VALUE", num_args = 0..)]
    decode_selector: Vec<String>,
    /// The pods' namespace [default: the gateway's own].
    #[arg(long, value_name = "NAME", overrides_with = "service_discovery_namespace")]
    service_discovery_namespace: Option<String>,
    /// The engines' port.
    #[arg(long, value_name = "PORT", overrides_with = "service_discovery_port")]
    service_discovery_port: Option<u16>,
}

impl DiscoveryFlags {
    /// The flags that have no effect.
    pub(super) fn warning(&self) -> Option<String> {
        None
    }

    /// The `KEY=VALUE` settings that these flags stand for; none without discovery.
    pub(super) fn settings(&self) -> Result<Vec<String>, String> {
        if !self.service_discovery {
            return Ok(Vec::new());
        }
        let selectors = [
            ("selector", &self.selector),
            ("prefill_selector", &self.prefill_selector),
            ("decode_selector", &self.decode_selector),
        ];
        let selectors = selectors.into_iter().filter(|(_, labels)| !labels.is_empty());
        let texts = selectors.map(|(key, labels)| (key, labels.join(",")));
        let texts = texts.chain(self.service_discovery_namespace.clone().map(|name| ("namespace", name)));
        let values = texts.map(|(key, text)| (key, toml::Value::from(text)));
        let values = values.chain(self.service_discovery_port.map(|port| ("port", i64::from(port).into())));
        Ok(values.map(|(key, value)| format!("gateway.discovery.{key}={value}")).collect())
    }
}
