apiVersion: 1
providers:
  - name: seam
    type: file
    options: {path: /var/lib/grafana/dashboards}
