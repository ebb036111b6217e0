//! The files embedded in the binaries, which `seamctl files` prints.

use super::UNIT_FILE;

pub(super) const UNIT: &str = include_str!("../../../configs/seam-agent.service");
const KUSTOMIZATION: &str = "kustomization.yaml";

/// A set of related embedded files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Bundle {
    /// Recording rules and alerts for Prometheus.
    Alerts,
    /// The dashboard for Grafana.
    Dashboard,
    /// The systemd unit, for /usr/bin/seam-agent and /etc/seam/agent.toml.
    Unit,
    /// Kubernetes manifests: vLLM with an agent sidecar, and gateways. With --out, a kustomize base.
    #[value(alias = "kubernetes", alias = "manifests")]
    K8s,
    /// Every key of the configuration, with its default and its meaning.
    Config,
}

impl Bundle {
    /// Each file's name and text.
    #[must_use]
    pub fn files(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Alerts => &[
                ("rules.yml", include_str!("../../../testbed/monitoring/prometheus/rules.yml")),
                ("alerts.yml", include_str!("../../../testbed/monitoring/prometheus/alerts.yml")),
            ],
            Self::Dashboard => &[("seam.json", include_str!("../../../testbed/monitoring/grafana/seam.json"))],
            Self::Unit => &[(UNIT_FILE, UNIT)],
            Self::K8s => &[
                (KUSTOMIZATION, include_str!("../../../configs/k8s/kustomization.yaml")),
                ("mesh.yaml", include_str!("../../../configs/k8s/mesh.yaml")),
                ("prefill.yaml", include_str!("../../../configs/k8s/prefill.yaml")),
                ("decode.yaml", include_str!("../../../configs/k8s/decode.yaml")),
                ("gateway.yaml", include_str!("../../../configs/k8s/gateway.yaml")),
            ],
            Self::Config => &[("seam.toml", include_str!("../../../configs/seam.toml"))],
        }
    }

    /// The bundle as one file, ready for Prometheus, Grafana, systemd or `kubectl apply`.
    #[must_use]
    pub fn text(self) -> String {
        let mut texts = self.files().iter().filter(|(name, _)| *name != KUSTOMIZATION).map(|(_, text)| *text);
        let first = texts.next().unwrap_or_default().to_owned();
        texts.fold(first, |all, text| match self {
            // A rules file has a single `groups` list.
            Self::Alerts => all + &text.replacen("groups:\n", "", 1),
            _ => all + "---\n" + text,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_and_alerts_become_one_list_of_groups() {
        let text = Bundle::Alerts.text();
        let outermost: Vec<&str> = text.lines().filter(|line| line.starts_with(char::is_alphabetic)).collect();
        assert_eq!(outermost, ["groups:"]);
        assert!(text.contains("\n  - name: seam-rules\n") && text.contains("\n  - name: seam-alerts\n"));
    }

    #[test]
    fn the_k8s_bundle_has_every_file_and_its_text_suits_kubectl() {
        let mut there: Vec<_> =
            std::fs::read_dir("../../configs/k8s").unwrap().map(|file| file.unwrap().file_name()).collect();
        let mut bundled: Vec<_> = Bundle::K8s.files().iter().map(|(name, _)| *name).collect();
        there.sort();
        bundled.sort_unstable();
        assert_eq!(there, bundled);
        for document in Bundle::K8s.text().split("\n---\n") {
            let kinds: Vec<&str> = document.lines().filter_map(|line| line.strip_prefix("kind: ")).collect();
            assert!(kinds.len() == 1 && kinds != ["Kustomization"], "{document}");
        }
    }
}
