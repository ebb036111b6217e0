# The walkthrough's fault lasts only seconds. An interval of 15 s is enough in production.
global:
  scrape_interval: 2s
  evaluation_interval: 5s

rule_files: [/etc/prometheus/rules.yml, /etc/prometheus/alerts.yml]

scrape_configs:
  - job_name: seam
    static_configs:
      - {targets: ["gateway:7986"], labels: {node: gateway, role: gateway}}
      - {targets: ["p0:7986"], labels: {node: p0, role: prefill}}
      - {targets: ["d0:7986"], labels: {node: d0, role: decode}}
      - {targets: ["d1:7986"], labels: {node: d1, role: decode}}
