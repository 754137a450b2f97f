"""The check that a drain leaves every service an instance."""

from collections.abc import Sequence

from node.api.framework.request import RequestContext
from node.driver import host_work
from scheduler.model.formatting import abbreviate_list
from scheduler.model.risk import Risk, RiskCode
from scheduler.queries.host_work import DrainedServices

NAMED_MAX = 5


async def check_drain(
    context: RequestContext, names: Sequence[str], *, moves_volumes: bool = False
) -> DrainedServices | None:
    """Check the risk that draining these nodes together takes a service down. Return the effects, if they are known."""
    services = context.services
    if not services.jobs.machine.version.allows(host_work.SINCE):
        return None
    running = [name for name in dict.fromkeys(names) if services.hosts.status(name).is_running]
    effects = await host_work.stopped_services(services.peers, running, moves_volumes=moves_volumes)
    if stopped := effects.stopped:
        danger = (
            f"Draining {abbreviate_list(running, NAMED_MAX)} takes these services down, because no other node can run "
            f"them: {abbreviate_list(stopped, NAMED_MAX)}."
        )
        remedy = "Add capacity first." if moves_volumes else "Add capacity, or move their volumes with --move-volumes."
        context.check_risks(Risk(RiskCode.IN_USE, danger, remedy))
    return effects
