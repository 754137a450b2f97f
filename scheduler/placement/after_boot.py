"""Find the capacity that a task gets after a boot, if no running host has any now."""

from scheduler.model.job import Constraint
from scheduler.model.power import PowerState
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.memory_need import peak_in, required_free
from scheduler.placement.node import Node


def wake_order(node: Node) -> tuple[bool, bool, float, int]:
    """Order the hosts that are in use first, and then the idle, the starting and the sleeping ones."""
    if node.usable:
        return False, node.is_idle, 0.0, node.keep_rank
    delay = float(node.power is PowerState.STOPPING) if node.is_asleep else node.ready_s
    return True, node.is_asleep, delay, node.keep_rank


def hosts_after_boot(view: ClusterView, request: Resources, constraints: tuple[Constraint, ...]) -> tuple[str, ...]:
    """Return the standby hosts on which a task fits, in the order in which they are woken."""
    nodes = (node for node in view.nodes() if node.is_standby and first_unmet(constraints, node.labels) is None)
    fitting = (node for node in nodes if fits(required_free(request, peak_in(constraints), node), node.free))
    return tuple(node.name for node in sorted(fitting, key=wake_order))
