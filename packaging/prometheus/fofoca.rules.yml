# Alerts with severity `page` need an immediate response. Alerts with severity `ticket` can wait for working hours, and
# are usually caused by one user's program. A full cluster raises no alert, because waiting jobs are normal. See
# docs/operations/troubleshooting.md for the runbooks.
groups:
  - name: fofoca
    rules:
      # The first three alerts cover the list of `fofoca cluster`. Every node reports the whole list, and the median
      # ignores the view of a node that is cut off. The other alerts need rates or a comparison of nodes.
      - alert: FofocaCritical
        expr: quantile by (kind) (0.5, fofoca_problems{severity="critical", kind!="service-down"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The cluster has a critical problem: {{ $labels.kind }}. Run `fofoca cluster` for details and the next step."
          runbook: docs/operations/troubleshooting.md#fofocacritical
      - alert: FofocaServiceDown
        expr: quantile by (kind) (0.5, fofoca_problems{kind="service-down"}) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} previously healthy service(s) have no ready instances. Run `fofoca cluster` to list them."
          runbook: docs/operations/troubleshooting.md#fofocaservicedown
      - alert: FofocaWarning
        expr: quantile by (kind) (0.5, fofoca_problems{severity="warning"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The cluster has a problem: {{ $labels.kind }}. Run `fofoca cluster` for details and the next step."
          runbook: docs/operations/troubleshooting.md#fofocawarning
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
