global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [alerts.yml]

scrape_configs:
  - job_name: skep
    http_sd_configs: [{url: "http://manager:9323/targets", refresh_interval: 30s}]

# alerting:
#   alertmanagers: [{static_configs: [{targets: ["alertmanager:9093"]}]}]
