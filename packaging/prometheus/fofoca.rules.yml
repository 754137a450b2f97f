# Severity `page` is worth waking somebody for, `ticket` can wait for the morning: mostly one user's own program is the
# reason. Fullness is neither: waiting jobs are what a queue is for. docs/troubleshooting.md says what to do.
groups:
  - name: fofoca
    rules:
      - alert: FofocaNodeLost
        expr: max(fofoca_members{state="failed"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} node(s) of the cluster can't be reached; `fofoca cluster` on any other one names them, `fofoca service ls` shows whether users are hurt"
          runbook: docs/troubleshooting.md#fofocanodelost
      - alert: FofocaNoHostToLose
        expr: max(fofoca_protected) == 1 and max(fofoca_hosts_that_may_be_lost) == 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "If one more host is lost, jobs may stand still or be lost: too few hosts keep their records"
          runbook: docs/troubleshooting.md#fofocanohosttolose
      - alert: FofocaAgentDown
        expr: up{job="fofoca"} == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The agent at {{ $labels.instance }} does not answer, or its host is lost; `fofoca cluster` on another host says what that means"
          runbook: docs/troubleshooting.md#fofocaagentdown
      - alert: FofocaNodeUnfit
        expr: fofoca_node_unfit == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Something keeps the node at {{ $labels.instance }} from its work"
          runbook: docs/troubleshooting.md#fofocanodeunfit
      - alert: FofocaClusterSplit
        expr: sum(fofoca_queue_leader) > 1 or (sum(fofoca_queue_leader) == 0)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} nodes order the queue instead of one: parts of the cluster don't hear each other"
          runbook: docs/troubleshooting.md#fofocaclustersplit
      - alert: FofocaQueueStuck
        expr: max(fofoca_queue_startable_wait_seconds) > 900 and sum(increase(fofoca_placements_total[15m])) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "A job has waited for {{ $value | humanizeDuration }}, and does not start although there is room"
          runbook: docs/troubleshooting.md#fofocaqueuestuck
      - alert: FofocaServiceDown
        expr: quantile(0.5, fofoca_services{state="down"}) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} service(s) that stood have no instance that serves"
          runbook: docs/troubleshooting.md#fofocaservicedown
      - alert: FofocaServiceUnproven
        expr: quantile(0.5, fofoca_services{state="unproven"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} new service(s) have had no instance that serves yet"
          runbook: docs/troubleshooting.md#fofocaserviceunproven
      - alert: FofocaTasksFail
        expr: >
          sum(increase(fofoca_tasks_failed_total[10m]))
          > 2 * sum(increase(fofoca_tasks_succeeded_total[10m])) + 10
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} tasks failed within 10 minutes, most of those that ended"
          runbook: docs/troubleshooting.md#fofocatasksfail
      - alert: FofocaTasksRestart
        expr: sum(increase(fofoca_retries_total[10m])) > 30
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} attempts within 10 minutes had to be followed by another"
          runbook: docs/troubleshooting.md#fofocatasksrestart
      - alert: FofocaLedgerSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(fofoca_ledger_commit_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a commit of the ledger"
          runbook: docs/troubleshooting.md#fofocaledgerslow
      - alert: FofocaStartsSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(fofoca_container_start_seconds_bucket[15m]))) > 60
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "Containers of {{ $labels.instance }} need {{ $value | humanizeDuration }} to start"
          runbook: docs/troubleshooting.md#fofocastartsslow
      - alert: FofocaMemoryPressure
        expr: fofoca_tasks_pressure_ratio{resource="memory"} > 0.2
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Tasks of {{ $labels.instance }} wait for memory {{ $value | humanizePercentage }} of the time"
          runbook: docs/troubleshooting.md#fofocamemorypressure
