"""Decide the moves that the cluster makes by itself, within an hourly budget and without undoing earlier moves."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from scheduler.model.rebalance import STAYS_AWAKE, Demand, Inventory, MoveCause, RebalancePlan
from scheduler.model.settings import NODES
from scheduler.rebalance.layout import Layout
from scheduler.rebalance.packing import occupants
from scheduler.rebalance.planner import plan_balance, plan_packing, plan_room
from scheduler.rebalance.room import RoomSearch

HOUR_S = 3600.0
MEMORY_S = 24 * HOUR_S
"""How long spreading and overload do not reverse a move, and how long a job gets no second rebalance."""
ENTRIES_MAX = 2000
JOBS_MAX = 5
"""The number of blocked jobs for which one check searches for moves."""


class History(msgspec.Struct, frozen=True):
    """The stored record of recent rebalances. All times are Unix timestamps."""

    charges: tuple[tuple[float, int], ...] = ()
    """The time and the number of moves of each automatic rebalance."""
    barred: tuple[tuple[float, str, str], ...] = ()
    """The time, service and node of each pair to which no automatic move may lead. "" stands for all services."""
    jobs: tuple[tuple[float, int], ...] = ()
    """The time and the job of each rebalance that made room."""

    def at(self, unix_s: float) -> History:
        """Return the history without its expired entries."""
        hour_ago_s = unix_s - HOUR_S
        cutoff_s = unix_s - MEMORY_S
        return History(
            charges=tuple((time_s, count) for time_s, count in self.charges if time_s > hour_ago_s),
            barred=tuple((time_s, service, node) for time_s, service, node in self.barred if time_s > cutoff_s),
            jobs=tuple((time_s, job) for time_s, job in self.jobs if time_s > cutoff_s),
        )

    @property
    def spent(self) -> int:
        return sum(count for _, count in self.charges)

    def with_plan(self, plan: RebalancePlan, unix_s: float, *, is_automatic: bool) -> History:
        """Record a plan before it runs. Failed moves count too, so that they are not repeated at every check."""
        pairs = {(move.service if move.cause is MoveCause.SPREAD else "", move.source) for move in plan.moves}
        pairs.update(("", name) for name in plan.empty_hosts)
        barred = (*self.barred, *((unix_s, service, node) for service, node in sorted(pairs)))
        charges = (*self.charges, (unix_s, len(plan.moves))) if is_automatic else self.charges
        jobs = (*self.jobs, (unix_s, plan.room.job)) if plan.room else self.jobs
        return History(charges, barred[-ENTRIES_MAX:], jobs[-ENTRIES_MAX:])


def plan_automatically(
    inventories: Sequence[Inventory],
    demands: Sequence[Demand],
    history: History,
    moves_per_hour: int,
    packs: bool = False,
    needed: Collection[str] = (),
    spare: Mapping[str, float] | None = None,
) -> RebalancePlan:
    """Make room for the first job that only services block. If there is none, relieve and spread.

    With `packs`, it then empties hosts while no job waits, and spreading uses no host that is empty. It empties no
    host that would stay awake, because it is in `needed` or provides the `spare` capacity.
    """
    inventories = [replace(host, keep_rank=STAYS_AWAKE) if host.name in needed else host for host in inventories]
    moves_max = max(0, moves_per_hour - history.spent)
    served = {job for _, job in history.jobs}
    by_job = defaultdict(list)
    for demand in demands:
        if demand.job not in served:
            by_job[demand.job].append(demand)
    layout = Layout(inventories)
    blocked_jobs = []
    for job_demands in by_job.values():
        if not any(RoomSearch(layout, demand, may_wait=True).fits_already() for demand in job_demands):
            blocked_jobs.append(job_demands)
    for job_demands in blocked_jobs[:JOBS_MAX]:
        plan = plan_room(inventories, job_demands, moves_max)
        if plan.moves:
            return plan
    barred = {(service, node) for _, service, node in history.barred}
    is_overloaded = any(min(host.margin.cpu_milli, host.margin.memory_bytes) < 0 for host in inventories)
    if packs and not is_overloaded:
        idle = (host for host in layout.hosts if not occupants(host) and host.inventory.keep_rank != STAYS_AWAKE)
        barred.update(("", host.name) for host in idle)
    plan = plan_balance(inventories, moves_max, frozenset(barred))
    if plan.moves or demands or is_overloaded or not packs:
        return plan
    return plan_packing(_with_spare_awake(layout, spare or {}), moves_max)


def _with_spare_awake(layout: Layout, spare: Mapping[str, float]) -> list[Inventory]:
    """Return the inventories, with `STAYS_AWAKE` for the hosts whose sleep would leave less than the spare capacity."""
    hosts = sorted(layout.hosts, key=lambda host: (bool(occupants(host)), -(host.inventory.keep_rank or 0)))
    surplus = {name: -round(amount * 1000 if name == "cpu" else amount) for name, amount in spare.items()}
    surplus.pop(NODES, None)  # Packing never reduces the number of empty hosts.
    for name in surplus:
        surplus[name] += sum(host.free.get(name) for host in hosts if host.inventory.accepting)
    inventories = {host.name: host.inventory for host in layout.hosts}
    for host in hosts:
        size = host.inventory.largest
        is_movable = all(task.resident.is_movable for task in occupants(host))
        if any(size.get(name) > max(0, amount) for name, amount in surplus.items()):
            inventories[host.name] = replace(host.inventory, keep_rank=STAYS_AWAKE)
        elif is_movable and host.inventory.accepting and host.inventory.keep_rank != STAYS_AWAKE:
            surplus = {name: amount - size.get(name) for name, amount in surplus.items()}
    return list(inventories.values())
