# An example for Prometheus that watches a pool of three hosts. Put alerts.yml beside this file.
global:
  scrape_interval: 15s

rule_files: [alerts.yml]

# Alerts are on Prometheus' own page. An Alertmanager sends them on:
# alerting:
#   alertmanagers: [{ static_configs: [{ targets: ["localhost:9093"] }] }]

scrape_configs:
  - job_name: mortar # alerts.yml and dashboard.json look for this name
    static_configs:
      - targets: ["gfs01:24017", "gfs02:24017", "gfs03:24017"]
        labels: { pool: paris } # tells equal volume names apart; give a second site its own entry
