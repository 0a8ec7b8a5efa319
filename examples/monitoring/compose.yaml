# Prometheus, alerts and a Grafana dashboard for a swarm whose nodes have "metrics-addr": "0.0.0.0:9323":
#
#   skep secret create grafana-password FILE
#   skep stack deploy -c compose.yaml monitoring
services:
  prometheus:
    image: prom/prometheus:v2.53.4
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    # Its own node tells it of the others, so it runs on a manager.
    extra_hosts: ["manager:host-gateway"]
    deploy: {placement: {constraints: [node.role == manager]}}
    volumes: ["prometheus:/prometheus"]
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}

  grafana:
    image: grafana/grafana:11.6.1
    ports: ["3000:3000"]
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana-password
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboard.json
    secrets: [grafana-password]
    volumes: ["grafana:/var/lib/grafana"]
    configs:
      - {source: datasource, target: /etc/grafana/provisioning/datasources/prometheus.yml}
      - {source: dashboard, target: /etc/grafana/dashboard.json}

configs:
  prometheus: {file: prometheus.yml}
  alerts: {file: alerts.yml}
  datasource: {file: datasource.yml}
  dashboard: {file: dashboard.json}

secrets:
  grafana-password: {external: true}

volumes:
  prometheus:
  grafana:
