groups:
  - name: skep
    rules:
      - alert: NoLeader
        expr: max(skep_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The swarm has no leader. Tasks go on, but nothing is changed or replaced: bring managers back."
      - alert: MajorityAtRisk
        expr: sum(skep_raft_reachable) < count(skep_raft_reachable) and sum(skep_raft_reachable) - 1 <= count(skep_raft_reachable) / 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A manager is away, and one more would stop the swarm: see skep node ls."
      - alert: NodeDown
        expr: skep_node_ready{availability!="drain"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member }} is down."
      - alert: TunnelBroken
        expr: skep_tunnel_peer_problem == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The tunnel from {{ $labels.instance }} to {{ $labels.peer }} loses packets ({{ $labels.symptom }}): see skep doctor."
      - alert: NoMetrics
        expr: up{job="skep"} == 0 or absent(up{job="skep"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} gives no metrics: check metrics-addr and the firewall."
      - alert: DiskAlmostFull
        expr: skep_disk_used_bytes / (skep_disk_used_bytes + skep_disk_available_bytes) > 0.9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full: see skep system df."
      - alert: CertificateExpires
        expr: skep_certificate_days_left < 7
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.kind }} certificate {{ $labels.name }} has {{ $value | humanize }} days left."
      - alert: ServiceBelowReplicas
        expr: max by (service) (skep_service_tasks_running) < max by (service) (skep_service_tasks_desired{mode="service"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} lacks tasks: see skep service why {{ $labels.service }}."
      - alert: CrashLoop
        expr: max by (service) (skep_service_recent_failures) >= 3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} is in a crash loop: see skep service why {{ $labels.service }}."
      - alert: NotListening
        expr: max by (service) (skep_service_tasks_not_listening) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} does not listen on its port: see skep service why {{ $labels.service }}."
      - alert: ServerErrors
        expr: sum by (service) (rate(skep_https_requests_total{status="5xx"}[5m])) / sum by (service) (rate(skep_https_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the HTTPS requests to {{ $labels.service }} fail with a 5xx status."
      - alert: UpdatePaused
        expr: skep_service_update_paused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The update of {{ $labels.service }} has stopped after failures."
      - alert: UpkeepFails
        expr: skep_service_troubles > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A backup, certificate or followed tag fails: see skep service why {{ $labels.service }}."
      - alert: StandbyLags
        expr: skep_standby_age_seconds > 3 * skep_standby_interval_seconds + 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The standby of {{ $labels.volume }} is not updated: see skep service why {{ $labels.service }}."
      - alert: StandbyUnusable
        expr: skep_standby_problems > 0 or skep_standby_complete == 0 or skep_standby_has_lease == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A failover of {{ $labels.volume }} may fail: see skep service why {{ $labels.service }}."
      - alert: FailedOver
        expr: skep_failover_age_seconds < 3600
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.volume }} has failed over and lost writes: see skep service why {{ $labels.service }}."
      - alert: JobFailed
        expr: skep_job_last_run_failed == 1
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The last run failed: see skep service runs {{ $labels.service }}."
