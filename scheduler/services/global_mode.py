"""Global services, which run one instance on every node that can run them, as Compose's `deploy.mode: global`.

The controller sets the number of replicas to the number of eligible nodes. A service that was scaled to zero stays
stopped.
"""

from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.power import PowerState
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership

RECOUNT_INTERVAL_S = 5.0


def is_global(spec: JobSpec | None) -> bool:
    return spec is not None and spec.deploy.is_global


def is_temporarily_unavailable(view: ClusterView, name: str) -> bool:
    """Return whether a node's agent is stopped, has not reported yet, or reports a fault.

    Running containers outlive all of these. The node therefore keeps its instance until that is declared lost.
    """
    node = view.get(name)
    if node is None or node.power.may_be_off:
        return False
    if not view.has_host(name):
        return node.membership in (Membership.DOWN, Membership.LEFT)
    return node.report is None or node.report.is_unfit


def is_cordoned(view: ClusterView, name: str) -> bool:
    """Return whether a node accepts no new tasks, but is neither drained nor switched off."""
    node = view.get(name)
    if node is None or node.report is None or not view.has_host(name):
        return False
    return not node.usable and not node.report.draining and node.power is PowerState.AWAKE


def replicas_for_request(spec: JobSpec | None, requested: int, current: int) -> int:
    """Return the number of replicas to store for a request, which can only stop or start a global service."""
    if requested and is_global(spec):
        return current or 1
    return requested


def ignored_replicas(spec: JobSpec | None, requested: int | None) -> tuple[WarningText, ...]:
    """Return a warning if a request names a number of replicas that has no effect."""
    if not is_global(spec) or requested is None or requested <= 1:
        return ()
    text = f"a global service runs one instance on each node, so the request for {requested} replicas is ignored"
    return (as_advice(text),)
