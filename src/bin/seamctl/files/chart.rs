//! The Helm chart in `configs/helm/seam`.

macro_rules! embed {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_str!(concat!("../../../../configs/helm/seam/", $path)))),*]
    };
}

/// Each file's path in the chart, and its text.
pub(super) const FILES: &[(&str, &str)] = embed![
    "Chart.yaml",
    "files/alerts.yml",
    "files/rules.yml",
    "files/seam.json",
    "templates/NOTES.txt",
    "templates/_engines.tpl",
    "templates/_helpers.tpl",
    "templates/autoscaling.yaml",
    "templates/engines.yaml",
    "templates/gateway.yaml",
    "templates/httproute.yaml",
    "templates/mesh.yaml",
    "templates/monitoring.yaml",
    "templates/policies.yaml",
    "templates/rbac.yaml",
    "values.schema.json",
    "values.yaml",
];
