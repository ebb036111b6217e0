# Scrape every second, because testbed events last only seconds. 15 s is enough in production.
global:
  scrape_interval: 1s
  scrape_timeout: 1s
  evaluation_interval: 1s

rule_files: [rules.yml, alerts.yml]

scrape_configs:
  - job_name: seam
    # seam_gateway_demand has a `role` of its own, which must not be renamed.
    honor_labels: true
    authorization:
      credentials_file: /etc/seam/token
    static_configs:
      - targets: ["p0:7980", "p1:7980"]
        labels: {role: prefill}
      - targets: ["d0:7980", "d1:7980", "d2:7980", "d3:7980"]
        labels: {role: decode}
    relabel_configs:
      # The alerts and the dashboard identify an agent by its `node` label.
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: node
