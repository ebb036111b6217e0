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
    /// The port of each pod's engine, or several such as 8000-8007 [default: 80].
    #[arg(long, value_name = "PORT", overrides_with = "service_discovery_port")]
    service_discovery_port: Option<String>,
    /// Other ports for prefill pods.
    #[arg(long, value_name = "PORT", overrides_with = "service_discovery_prefill_port")]
    service_discovery_prefill_port: Option<String>,
    /// Other ports for decode pods.
    #[arg(long, value_name = "PORT", overrides_with = "service_discovery_decode_port")]
    service_discovery_decode_port: Option<String>,
    // Accepted for compatibility. Roles come from the other flags, so its only effect is to disable `--selector`, as in
    // the other routers.
    #[arg(long, hide = true, alias = "vllm-pd-disaggregation", overrides_with = "pd_disaggregation")]
    pd_disaggregation: bool,
}

impl DiscoveryFlags {
    /// Returns a warning if a given flag has no effect.
    pub(super) fn warning(&self) -> Option<String> {
        if !self.service_discovery {
            let has_options = self.options().next().is_some();
            return has_options.then(|| "ignoring --service-discovery-*: --service-discovery is not given".to_owned());
        }
        (self.pd_disaggregation && !self.selector.is_empty()).then(|| {
            "ignoring --selector: with --pd-disaggregation, only --prefill-selector and --decode-selector choose pods"
                .to_owned()
        })
    }

    /// The keys that the given `--service-discovery-*` flags set, with their values.
    fn options(&self) -> impl Iterator<Item = (&'static str, String)> {
        let all = [
            ("namespace", &self.service_discovery_namespace),
            ("port", &self.service_discovery_port),
            ("prefill_port", &self.service_discovery_prefill_port),
            ("decode_port", &self.service_discovery_decode_port),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key, value.clone()?)))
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
        let texts = selectors.into_iter().map(|(key, labels)| (key, labels.join(" "))).chain(self.options());
        Ok(texts.map(|(key, text)| format!("gateway.discovery.{key}={}", toml::Value::from(text))).collect())
    }
}
