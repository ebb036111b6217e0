//! The flags that find engines among Kubernetes pods. vllm-router and sglang-router use the same flags.

use clap::Args;

#[derive(Args)]
#[command(next_help_heading = "Kubernetes")]
pub(super) struct DiscoveryFlags {
    /// Find engines among the pods that match the selectors.
    #[arg(long, overrides_with = "service_discovery")]
    service_discovery: bool,
    /// Labels of aggregated pods, which run both prefill and decode.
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
    /// The engines' port [default: 80].
    #[arg(long, value_name = "PORT", overrides_with = "service_discovery_port")]
    service_discovery_port: Option<u16>,
    // Accepted for compatibility. Roles come from the other flags, so its only effect is to disable `--selector`, as in
    // the other routers.
    #[arg(long, hide = true, alias = "vllm-pd-disaggregation", overrides_with = "pd_disaggregation")]
    pd_disaggregation: bool,
}

impl DiscoveryFlags {
    /// Returns a warning if a given flag has no effect.
    pub(super) fn warning(&self) -> Option<String> {
        if !self.service_discovery {
            let has_options = self.service_discovery_namespace.is_some() || self.service_discovery_port.is_some();
            return has_options.then(|| "ignoring --service-discovery-*: --service-discovery is not given".to_owned());
        }
        (self.pd_disaggregation && !self.selector.is_empty()).then(|| {
            "ignoring --selector: with --pd-disaggregation, only --prefill-selector and --decode-selector choose pods"
                .to_owned()
        })
    }

    /// The `KEY=VALUE` settings that these flags stand for; none without discovery.
    pub(super) fn settings(&self) -> Result<Vec<String>, String> {
        let all = [
            ("selector", &self.selector),
            ("prefill_selector", &self.prefill_selector),
            ("decode_selector", &self.decode_selector),
        ];
        let mut selectors = Vec::from_iter(all.into_iter().filter(|(_, labels)| !labels.is_empty()));
        if !self.service_discovery {
            return match selectors.first() {
                Some((key, _)) => Err(format!("--{} needs --service-discovery", key.replace('_', "-"))),
                None => Ok(Vec::new()),
            };
        }
        selectors.retain(|(key, _)| !self.pd_disaggregation || *key != "selector");
        if selectors.is_empty() {
            let plain = if self.pd_disaggregation { "with --pd-disaggregation needs" } else { "needs --selector, or" };
            return Err(format!(
                "--service-discovery {plain} --prefill-selector and --decode-selector, with labels such as app=vllm"
            ));
        }
        let texts = selectors.into_iter().map(|(key, labels)| (key, labels.join(",")));
        let texts = texts.chain(self.service_discovery_namespace.clone().map(|name| ("namespace", name)));
        let values = texts.map(|(key, text)| (key, toml::Value::from(text)));
        let values = values.chain(self.service_discovery_port.map(|port| ("port", i64::from(port).into())));
        Ok(values.map(|(key, value)| format!("gateway.discovery.{key}={value}")).collect())
    }
}
