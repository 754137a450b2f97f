# Alerts with severity `page` need an immediate response. Alerts with severity `ticket` can wait for working hours, and
# are usually caused by one user's program. A full cluster raises no alert, because waiting jobs are normal. See
# docs/operations/troubleshooting.md for the runbooks.
groups:
  - name: fofoca
    rules:
      - alert: FofocaNodeLost
        expr: max(fofoca_members{state="failed"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} node(s) are unreachable. Run `fofoca cluster` on another node to list them, and `fofoca service ls` to check for affected services."
          runbook: docs/operations/troubleshooting.md#fofocanodelost
      - alert: FofocaNoHostToLose
        expr: max(fofoca_protected) == 1 and max(fofoca_hosts_that_may_be_lost) == 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "The ledger has too few healthy replicas to tolerate another host failure. If one more host fails, jobs may stall or be lost."
          runbook: docs/operations/troubleshooting.md#fofocanohosttolose
      - alert: FofocaEtcdMemberBroken
        expr: max by (member) (fofoca_etcd_member_broken) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The etcd member on {{ $labels.member }} cannot run, and has not been rebuilt or replaced. Run `fofoca cluster` to see the reason."
          runbook: docs/operations/troubleshooting.md#fofocaetcdmemberbroken
      - alert: FofocaAgentDown
        # A sleeping host is recognized by the address or the short host name in its target.
        expr: >
          up{job="fofoca"} == 0 unless on (instance) (
            label_replace(up{job="fofoca"}, "host", "$1", "instance", "([0-9]+[.][0-9.]+|[^.:]+).*")
            and on (host) fofoca_host_asleep == 1
          )
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The agent at {{ $labels.instance }} is not responding, or its host is down. Run `fofoca cluster` on another host to see the impact."
          runbook: docs/operations/troubleshooting.md#fofocaagentdown
      - alert: FofocaPowerFailed
        expr: max(fofoca_hosts_power_failed) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} host(s) could not be switched off, switched on or rebooted. Run `fofoca node power` to see the errors."
          runbook: docs/operations/troubleshooting.md#fofocapowerfailed
      - alert: FofocaNodeUnfit
        expr: fofoca_node_unfit == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The node at {{ $labels.instance }} is unhealthy. Run `fofoca node ls` to see the reason."
          runbook: docs/operations/troubleshooting.md#fofocanodeunfit
      - alert: FofocaNodeSuspect
        expr: fofoca_node_suspect == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Tasks fail on the node at {{ $labels.instance }} and succeed on others. Run `fofoca node ls` to see the evidence."
          runbook: docs/operations/troubleshooting.md#fofocanodesuspect
      - alert: FofocaClusterSplit
        expr: sum(fofoca_queue_leader) > 1 or (sum(fofoca_queue_leader) == 0)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The cluster has {{ $value }} queue leaders instead of one. The network may be partitioned."
          runbook: docs/operations/troubleshooting.md#fofocaclustersplit
      - alert: FofocaQueueStuck
        expr: max(fofoca_queue_startable_wait_seconds) > 900 and sum(increase(fofoca_placements_total[15m])) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "A job has waited for {{ $value | humanizeDuration }} and is not starting, although there is enough free capacity."
          runbook: docs/operations/troubleshooting.md#fofocaqueuestuck
      - alert: FofocaServiceDown
        expr: quantile(0.5, fofoca_services{state="down"}) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} previously healthy service(s) have no ready instances."
          runbook: docs/operations/troubleshooting.md#fofocaservicedown
      - alert: FofocaServiceUnproven
        expr: quantile(0.5, fofoca_services{state="unproven"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} new service(s) have never had a ready instance."
          runbook: docs/operations/troubleshooting.md#fofocaserviceunproven
      - alert: FofocaTasksFail
        expr: >
          sum(increase(fofoca_tasks_failed_total[10m]))
          > 2 * sum(increase(fofoca_tasks_succeeded_total[10m])) + 10
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} tasks failed in the last 10 minutes, more than twice as many as succeeded."
          runbook: docs/operations/troubleshooting.md#fofocatasksfail
      - alert: FofocaTasksRestart
        expr: sum(increase(fofoca_retries_total[10m])) > 30
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} task attempts were retried in the last 10 minutes."
          runbook: docs/operations/troubleshooting.md#fofocatasksrestart
      - alert: FofocaBackupsBehind
        expr: quantile by (backup) (0.5, fofoca_volumes{backup=~"late|failing"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The backups of {{ $value }} volumes are {{ $labels.backup }}."
          runbook: docs/operations/troubleshooting.md#fofocabackupsbehind
      - alert: FofocaBackupsDamaged
        expr: max(fofoca_damaged_backup_repositories) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Damage was found in the backups of {{ $value }} volumes."
          runbook: docs/operations/troubleshooting.md#fofocabackupsdamaged
      - alert: FofocaVolumesWithoutBackup
        expr: quantile(0.5, fofoca_volumes{backup="none"}) > 0
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} volumes have no backups, and would be lost with their host."
          runbook: docs/operations/troubleshooting.md#fofocavolumeswithoutbackup
      - alert: FofocaIngressDown
        expr: quantile(0.5, fofoca_ingress_failing_nodes) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The ingress has a problem on {{ $value }} nodes."
          runbook: docs/operations/troubleshooting.md#fofocaingressdown
      - alert: FofocaHostNamesFail
        expr: quantile(0.5, fofoca_ingress_failing_host_names) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The ingress cannot serve or get a certificate for {{ $value }} host names."
          runbook: docs/operations/troubleshooting.md#fofocahostnamesfail
      - alert: FofocaCertificatesExpire
        expr: quantile(0.5, fofoca_ingress_expiring_certificates) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} certificates of the ingress have expired or expire soon."
          runbook: docs/operations/troubleshooting.md#fofocacertificatesexpire
      - alert: FofocaLedgerSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(fofoca_ledger_commit_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "Ledger commits on {{ $labels.instance }} take {{ $value | humanizeDuration }} (90th percentile). Check the disk."
          runbook: docs/operations/troubleshooting.md#fofocaledgerslow
      - alert: FofocaStartsSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(fofoca_container_start_seconds_bucket[15m]))) > 60
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "Containers on {{ $labels.instance }} take {{ $value | humanizeDuration }} to start (90th percentile)."
          runbook: docs/operations/troubleshooting.md#fofocastartsslow
      - alert: FofocaMemoryPressure
        expr: fofoca_tasks_pressure_ratio{resource="memory"} > 0.2
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Tasks on {{ $labels.instance }} are stalled by memory pressure {{ $value | humanizePercentage }} of the time."
          runbook: docs/operations/troubleshooting.md#fofocamemorypressure
