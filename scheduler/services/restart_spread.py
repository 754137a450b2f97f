"""Spread the instances that restart after an exit, a host failure or an etcd outage.

An instance's spec prefers the nodes that had the fewest instances at its submission. Those counts are out of date by
the time it restarts.
"""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from scheduler.home.job_records import LedgerWait
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.report import LEDGER_UNREACHABLE
from scheduler.model.service import Service
from scheduler.placement.cluster_view import ClusterView
from scheduler.services.instance_spec import spread_over

LEDGER_WAIT_S_MAX = 10.0
"""How long an instance waits for its node to reach etcd while its home can."""
REPORT_DELAY_S = 2.0
"""The time for the report of a recovered node to reach the queue leader too."""


def update_ledger_wait(service: Service, instance: Job, view: ClusterView, now: float) -> bool:
    """Start, extend or end an instance's wait for its previous node to reach etcd. Return whether it must wait.

    Nodes recover from an outage a few seconds apart, and the first would otherwise receive every instance. An instance
    whose host has failed never waits.
    """
    task = instance.task(0)
    is_restarting = bool(task.previous) and phase_of(task) is Phase.WAITING
    if service.replicas < 2 or not is_restarting or not view.has_host(task.previous[-1].node):
        instance.ledger_wait = None
        return False
    is_home_affected = _is_ledger_unreachable(view, view.me)
    if is_home_affected or _is_ledger_unreachable(view, task.previous[-1].node):
        deadline_s = now + LEDGER_WAIT_S_MAX
        if instance.ledger_wait is not None and not is_home_affected:
            deadline_s = instance.ledger_wait.deadline_s
        instance.ledger_wait = LedgerWait(min(now + REPORT_DELAY_S, deadline_s), deadline_s)
    return instance.ledger_wait is not None and now < instance.ledger_wait.until_s


def _is_ledger_unreachable(view: ClusterView, name: str) -> bool:
    node = view.get(name)
    return node is not None and node.report is not None and node.report.trouble == LEDGER_UNREACHABLE


def needs_restart_node(service: Service, instance: Job) -> bool:
    """Return whether an instance waits for a node because it was lost, or exited as one of several replicas.

    Evictions and failed starts have their own placement preferences.
    """
    previous = instance.task(0).previous
    if not instance.waiting or not previous:
        return False
    result = previous[-1].result
    if result is None or result.lost:
        return True
    return service.replicas > 1 and not (result.evicted or result.not_started)


def choose_restart_nodes(
    service: Service,
    lost: Iterable[Job],
    occupied: Iterable[str],
    view: ClusterView,
    constraints_of: Callable[[JobSpec], tuple[Constraint, ...]],
) -> dict[int, str]:
    """Return a node for each lost instance that fits somewhere, by job ID. `occupied` has the others' nodes."""
    definition = service.spec_of(service.version)
    if definition is None:
        return {}
    nodes = list(occupied)
    chosen = {}
    for job in lost:
        rules = tuple(rule for rule in job.spec.constraints if not _is_spread_preference(rule, definition))
        spread = spread_over(replace(definition, constraints=rules), view, nodes)
        required = constraints_of(replace(job.spec, constraints=(*rules, *spread)))
        for node in view.best(job.spec.request, required, job.id, count=1):
            chosen[job.id] = node
            nodes.append(node)
    return chosen


def _is_spread_preference(rule: Constraint, definition: JobSpec) -> bool:
    return rule.soft and rule.operator is Operator.NOT_IN and rule not in definition.constraints
