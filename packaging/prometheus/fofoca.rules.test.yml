# Checks that each alert fires for its fault, and that none fires in a healthy cluster.
# Run with: promtool test rules fofoca.rules.test.yml
rule_files: [fofoca.rules.yml]
evaluation_interval: 1m
tests:
  - name: all is well, and the cluster is full
    interval: 1m
    input_series:
      - {series: 'up{job="fofoca", instance="n1"}', values: "1x60"}
      - {series: 'fofoca_problems{instance="n1", kind="host-unreachable", severity="critical"}', values: "0x60"}
      - {series: 'fofoca_problems{instance="n1", kind="service-down", severity="critical"}', values: "0x60"}
      - {series: 'fofoca_problems{instance="n1", kind="backup-late", severity="warning"}', values: "0x60"}
      - {series: 'fofoca_problems{instance="n1", kind="no-other-copy", severity="notice"}', values: "1x60"}
      - {series: 'up{job="fofoca", instance="n8.example.com:8642"}', values: "0x60"}
      - {series: 'up{job="fofoca", instance="10.0.0.9:8642"}', values: "0x60"}
      - {series: 'fofoca_host_asleep{instance="n1", host="n8"}', values: "1x60"}
      - {series: 'fofoca_host_asleep{instance="n1", host="10.0.0.9"}', values: "1x60"}
      - {series: 'fofoca_queue_leader{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_queue_leader{instance="n2"}', values: "0x60"}
      - {series: 'fofoca_queue_oldest_wait_seconds{instance="n1"}', values: "86400x60"}
      - {series: 'fofoca_queue_startable_wait_seconds{instance="n1"}', values: "0x60"}
      - {series: 'fofoca_placements_total{instance="n1"}', values: "7x60"}
      - {series: 'fofoca_tasks_succeeded_total{instance="n1"}', values: "0+10x60"}
      - {series: 'fofoca_tasks_failed_total{instance="n1"}', values: "0+1x60"}
      - {series: 'fofoca_retries_total{instance="n1"}', values: "0+1x60"}
      - {series: 'fofoca_ledger_commit_seconds_bucket{instance="n1", le="0.01"}', values: "0+100x60"}
      - {series: 'fofoca_ledger_commit_seconds_bucket{instance="n1", le="+Inf"}', values: "0+100x60"}
      - {series: 'fofoca_tasks_pressure_ratio{instance="n1", resource="cpu"}', values: "0.99x60"}
    alert_rule_test:
      - {eval_time: 60m, alertname: FofocaCritical, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaWarning, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaAgentDown, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaClusterSplit, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaQueueStuck, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaServiceDown, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaTasksFail, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaTasksRestart, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaLedgerSlow, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaStartsSlow, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaMemoryPressure, exp_alerts: []}
  - name: everything at once
    interval: 1m
    input_series:
      - {series: 'up{job="fofoca", instance="n3"}', values: "0x60"}
      - {series: 'fofoca_problems{instance="n1", kind="host-unreachable", severity="critical"}', values: "1x60"}
      - {series: 'fofoca_problems{instance="n1", kind="service-down", severity="critical"}', values: "1x60"}
      - {series: 'fofoca_problems{instance="n1", kind="backup-late", severity="warning"}', values: "1x60"}
      - {series: 'fofoca_queue_leader{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_queue_leader{instance="n2"}', values: "1x60"}
      - {series: 'fofoca_queue_startable_wait_seconds{instance="n1"}', values: "0+60x60"}
      - {series: 'fofoca_placements_total{instance="n1"}', values: "7x60"}
      - {series: 'fofoca_tasks_succeeded_total{instance="n1"}', values: "0+1x60"}
      - {series: 'fofoca_tasks_failed_total{instance="n1"}', values: "0+10x60"}
      - {series: 'fofoca_retries_total{instance="n1"}', values: "0+10x60"}
      - {series: 'fofoca_ledger_commit_seconds_bucket{instance="n1", le="1.0"}', values: "0x60"}
      - {series: 'fofoca_ledger_commit_seconds_bucket{instance="n1", le="5.0"}', values: "0+10x60"}
      - {series: 'fofoca_ledger_commit_seconds_bucket{instance="n1", le="+Inf"}', values: "0+10x60"}
      - {series: 'fofoca_container_start_seconds_bucket{instance="n1", le="60.0"}', values: "0x60"}
      - {series: 'fofoca_container_start_seconds_bucket{instance="n1", le="300.0"}', values: "0+10x60"}
      - {series: 'fofoca_container_start_seconds_bucket{instance="n1", le="+Inf"}', values: "0+10x60"}
      - {series: 'fofoca_tasks_pressure_ratio{instance="n1", resource="memory"}', values: "0.5x60"}
    promql_expr_test:
      - expr: sort_desc(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="FofocaCritical"}', value: 1}
          - {labels: '{alertname="FofocaWarning"}', value: 1}
          - {labels: '{alertname="FofocaAgentDown"}', value: 1}
          - {labels: '{alertname="FofocaClusterSplit"}', value: 1}
          - {labels: '{alertname="FofocaLedgerSlow"}', value: 1}
          - {labels: '{alertname="FofocaMemoryPressure"}', value: 1}
          - {labels: '{alertname="FofocaQueueStuck"}', value: 1}
          - {labels: '{alertname="FofocaServiceDown"}', value: 1}
          - {labels: '{alertname="FofocaStartsSlow"}', value: 1}
          - {labels: '{alertname="FofocaTasksFail"}', value: 1}
          - {labels: '{alertname="FofocaTasksRestart"}', value: 1}
  - name: nobody leads
    interval: 1m
    input_series:
      - {series: 'fofoca_queue_leader{instance="n1"}', values: "0x10"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FofocaClusterSplit", alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: "{}", value: 1}]}
  - name: the homes page at once, but a restart and the view of one node do not
    interval: 1m
    input_series:
      - {series: 'fofoca_problems{instance="n1", kind="host-volume-unavailable", severity="critical"}', values: "1x10"}
      - {series: 'fofoca_problems{instance="n1", kind="service-down", severity="critical"}', values: "1x10"}
      - {series: 'fofoca_problems{instance="n1", kind="no-quorum", severity="critical"}', values: "0x10"}
      - {series: 'fofoca_problems{instance="n2", kind="no-quorum", severity="critical"}', values: "0x10"}
      - {series: 'fofoca_problems{instance="n3", kind="no-quorum", severity="critical"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (kind) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{kind="host-volume-unavailable"}', value: 1}]
