"""Choose nodes for the new volumes of several services at once.

A task's volumes must be on one node. Services that share a volume therefore form a group, and all volumes of the
group need a node that can run each of its services.
"""

from collections.abc import Iterator, Sequence

import trio

from node.base.errors import Conflict
from node.volumes.destinations import related
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.scheduler import Scheduler
lazy from node.volumes.user_volumes import UserVolumes

NAMED_MAX = 10


async def plan_together(
    volumes: UserVolumes, machine: Scheduler, owner: str, specs: Sequence[JobSpec]
) -> dict[str, str]:
    """Return a node for each new volume in a group of several resolved specs. Nothing is created.

    The volumes of a service that shares none are placed when that service is deployed. Raises Conflict if a group
    cannot be on one node.
    """
    planned: dict[str, str] = {}
    wanted = {name for spec in specs for name in spec.files.personal_volumes if name not in spec.files.external_volumes}
    await volumes.refresh_if_unknown(owner, sorted(wanted))
    new_count = sum(1 for name in wanted if not volumes.registry.node_of(owner, name))
    if new_count:
        volumes.registry.check_limits(owner, new_count)
    for names, group in _groups(specs):
        await volumes.refresh_if_unknown(owner, names)
        nodes = {name: volumes.registry.node_of(owner, name) for name in names}
        stored = {name: node for name, node in nodes.items() if node}
        services = abbreviate_list([spec.name for spec in group], NAMED_MAX)
        if len(set(stored.values())) > 1:
            where = abbreviate_list([f"{name} is on {node}" for name, node in stored.items()], NAMED_MAX)
            raise Conflict(
                f"The services {services} share volumes, which must be on one node, but {where}. To move a volume, "
                "run `fofoca volume move NAME NODE`."
            )
        external = {name for spec in group for name in spec.files.external_volumes}
        new_volumes = [name for name in names if name not in stored and name not in external]
        if not new_volumes:
            continue
        if stored:
            node = next(iter(stored.values()))
        else:
            node = await volumes.placement.first_with_quota(owner, _candidates(machine, owner, group, services))
        if node:
            planned |= dict.fromkeys(new_volumes, node)
    return planned


def _groups(specs: Sequence[JobSpec]) -> Iterator[tuple[list[str], list[JobSpec]]]:
    """Yield the volumes and the specs of each group that has more than one spec."""
    seen = {""}
    for name in (name for spec in specs for name in spec.files.personal_volumes):
        if name not in seen:
            names, group = related(specs, (), name)
            seen |= names
            if len(group) > 1:
                yield sorted(names - {""}), group


def _candidates(machine: Scheduler, owner: str, group: Sequence[JobSpec], services: str) -> list[str]:
    """Return the nodes that could run each spec. The least loaded that are large enough for all come first.

    The result is empty if one of the specs fits on no node, which the plan of that service reports.
    """
    now = trio.current_time()
    feasible = [machine.feasible_nodes(owner, spec, now) for spec in group]
    common = [node for node in feasible[0] if all(node in others for others in feasible)]
    if not common and all(feasible):
        raise Conflict(
            f"The services {services} share volumes, which must be on one node, but no node can run each of them. "
            "Change their placement constraints, or give them separate volumes."
        )
    total = Resources(sum(spec.request.cpu_milli for spec in group), sum(spec.request.memory_bytes for spec in group))
    reports = {node.name: node.report for node in machine.nodes() if node.report is not None}

    def rank(node: str) -> tuple[bool, int]:
        fits_when_empty = machine.is_feasible_on(node, total, ())
        committed_bytes = reports[node].committed.memory_bytes if node in reports else 0
        return not fits_when_empty, committed_bytes

    return sorted(common, key=rank)
