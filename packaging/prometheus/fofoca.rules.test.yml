# Checks that each alert fires for its fault, and that none fires in a healthy cluster.
# Run with: promtool test rules fofoca.rules.test.yml
rule_files: [fofoca.rules.yml]
evaluation_interval: 1m
tests:
  - name: all is well, and the cluster is full
    interval: 1m
    input_series:
      - {series: 'up{job="fofoca", instance="n1"}', values: "1x60"}
      - {series: 'up{job="fofoca", instance="n8.example.com:8642"}', values: "0x60"}
      - {series: 'up{job="fofoca", instance="10.0.0.9:8642"}', values: "0x60"}
      - {series: 'fofoca_host_asleep{instance="n1", host="n8"}', values: "1x60"}
      - {series: 'fofoca_host_asleep{instance="n1", host="10.0.0.9"}', values: "1x60"}
      - {series: 'fofoca_members{state="failed", instance="n1"}', values: "0x60"}
      - {series: 'fofoca_protected{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_hosts_that_may_be_lost{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_etcd_member_broken{instance="n1", member="n2"}', values: "0x60"}
      - {series: 'fofoca_node_suspect{instance="n1"}', values: "0x60"}
      - {series: 'fofoca_node_unfit{instance="n1"}', values: "0x60"}
      - {series: 'fofoca_hosts_power_failed{instance="n1"}', values: "0x60"}
      - {series: 'fofoca_queue_leader{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_queue_leader{instance="n2"}', values: "0x60"}
      - {series: 'fofoca_queue_oldest_wait_seconds{instance="n1"}', values: "86400x60"}
      - {series: 'fofoca_queue_startable_wait_seconds{instance="n1"}', values: "0x60"}
      - {series: 'fofoca_services{instance="n1", state="down"}', values: "0x60"}
      - {series: 'fofoca_services{instance="n1", state="unproven"}', values: "0x60"}
      - {series: 'fofoca_placements_total{instance="n1"}', values: "7x60"}
      - {series: 'fofoca_tasks_succeeded_total{instance="n1"}', values: "0+10x60"}
      - {series: 'fofoca_tasks_failed_total{instance="n1"}', values: "0+1x60"}
      - {series: 'fofoca_retries_total{instance="n1"}', values: "0+1x60"}
      - {series: 'fofoca_ledger_commit_seconds_bucket{instance="n1", le="0.01"}', values: "0+100x60"}
      - {series: 'fofoca_ledger_commit_seconds_bucket{instance="n1", le="+Inf"}', values: "0+100x60"}
      - {series: 'fofoca_tasks_pressure_ratio{instance="n1", resource="cpu"}', values: "0.99x60"}
    alert_rule_test:
      - {eval_time: 60m, alertname: FofocaNodeLost, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaNoHostToLose, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaEtcdMemberBroken, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaAgentDown, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaNodeSuspect, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaNodeUnfit, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaPowerFailed, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaClusterSplit, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaQueueStuck, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaServiceDown, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaServiceUnproven, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaTasksFail, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaTasksRestart, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaIngressDown, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaHostNamesFail, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaCertificatesExpire, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaBackupsDamaged, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaBackupsBehind, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaVolumesWithoutBackup, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaLedgerSlow, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaStartsSlow, exp_alerts: []}
      - {eval_time: 60m, alertname: FofocaMemoryPressure, exp_alerts: []}
  - name: everything at once
    interval: 1m
    input_series:
      - {series: 'up{job="fofoca", instance="n3"}', values: "0x60"}
      - {series: 'fofoca_members{state="failed", instance="n1"}', values: "1x60"}
      - {series: 'fofoca_protected{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_hosts_that_may_be_lost{instance="n1"}', values: "0x60"}
      - {series: 'fofoca_etcd_member_broken{instance="n1", member="n2"}', values: "1x60"}
      - {series: 'fofoca_node_suspect{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_node_unfit{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_hosts_power_failed{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_queue_leader{instance="n1"}', values: "1x60"}
      - {series: 'fofoca_queue_leader{instance="n2"}', values: "1x60"}
      - {series: 'fofoca_queue_startable_wait_seconds{instance="n1"}', values: "0+60x60"}
      - {series: 'fofoca_services{instance="n1", state="down"}', values: "1x60"}
      - {series: 'fofoca_services{instance="n1", state="unproven"}', values: "1x60"}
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
          - {labels: '{alertname="FofocaAgentDown"}', value: 1}
          - {labels: '{alertname="FofocaClusterSplit"}', value: 1}
          - {labels: '{alertname="FofocaEtcdMemberBroken"}', value: 1}
          - {labels: '{alertname="FofocaLedgerSlow"}', value: 1}
          - {labels: '{alertname="FofocaMemoryPressure"}', value: 1}
          - {labels: '{alertname="FofocaNodeLost"}', value: 1}
          - {labels: '{alertname="FofocaNodeSuspect"}', value: 1}
          - {labels: '{alertname="FofocaNodeUnfit"}', value: 1}
          - {labels: '{alertname="FofocaNoHostToLose"}', value: 1}
          - {labels: '{alertname="FofocaPowerFailed"}', value: 1}
          - {labels: '{alertname="FofocaQueueStuck"}', value: 1}
          - {labels: '{alertname="FofocaServiceDown"}', value: 1}
          - {labels: '{alertname="FofocaServiceUnproven"}', value: 1}
          - {labels: '{alertname="FofocaStartsSlow"}', value: 1}
          - {labels: '{alertname="FofocaTasksFail"}', value: 1}
          - {labels: '{alertname="FofocaTasksRestart"}', value: 1}
  - name: nobody leads
    interval: 1m
    input_series:
      - {series: 'fofoca_queue_leader{instance="n1"}', values: "0x10"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FofocaClusterSplit", alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: "{}", value: 1}]}
  - name: volumes lack backups
    interval: 5m
    input_series:
      - {series: 'fofoca_damaged_backup_repositories{instance="n1"}', values: "1x300"}
      - {series: 'fofoca_volumes{instance="n1", backup="ok"}', values: "3x300"}
      - {series: 'fofoca_volumes{instance="n1", backup="late"}', values: "0x300"}
      - {series: 'fofoca_volumes{instance="n1", backup="failing"}', values: "1x300"}
      - {series: 'fofoca_volumes{instance="n1", backup="none"}', values: "2x300"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FofocaBackupsDamaged", alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: "{}", value: 1}]}
      - {expr: 'count(ALERTS{alertname="FofocaBackupsBehind", alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: "{}", value: 1}]}
      - {expr: 'count(ALERTS{alertname="FofocaVolumesWithoutBackup", alertstate="firing"})', eval_time: 1h, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="FofocaVolumesWithoutBackup", alertstate="firing"})', eval_time: 25h, exp_samples: [{labels: "{}", value: 1}]}
  - name: the ingress fails
    interval: 5m
    input_series:
      - {series: 'fofoca_ingress_failing_nodes{instance="n1"}', values: "1x20"}
      - {series: 'fofoca_ingress_failing_host_names{instance="n1"}', values: "1x20"}
      - {series: 'fofoca_ingress_expiring_certificates{instance="n1"}', values: "1x20"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FofocaIngressDown", alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: "{}", value: 1}]}
      - {expr: 'count(ALERTS{alertname="FofocaHostNamesFail", alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: "{}", value: 1}]}
      - {expr: 'count(ALERTS{alertname="FofocaCertificatesExpire", alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: "{}", value: 1}]}
