"""Plan the next step of a rollout for a service or site: first start, update, rollback or scaling.

The planner is a pure function from the goal and the current instances to the next step. The controller calls it
whenever anything changes.

New instances normally start before old ones stop. During the overlap, at most `at_once` extra instances exist, and the
number of ready instances does not drop. An old instance is stopped when a new one is ready to replace it, or
immediately if the old instance cannot serve requests. If a node with a stopped agent still routes to an old instance,
that instance continues until the agent returns.

Old instances stop first if there is no capacity for both, or if both would write to the same files. In that case, up to
`at_once` instances are temporarily missing.

The rollout of a new version is aborted if its instances fail repeatedly or make no progress.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from scheduler.model.formatting import format_count

FAILURES_MAX = 2
"""The number of instance failures at which the rollout of a new version is aborted."""
STUCK_S = 600.0
"""The rollout of a new version is also aborted if no further instance becomes ready for this long."""
CAPACITY_WAIT_S = 3.0
"""How long a new instance waits for capacity before an old instance is stopped to free some."""


@dataclass(frozen=True, slots=True)
class RolloutInstance:
    """An instance as the controller sees it."""

    job: int
    version: int
    ready: bool
    node: str = ""
    waits_s: float | None = None
    """How long the instance has waited for capacity, or None if it has been placed."""
    leaving: bool = False
    """Whether the instance receives no more requests and will stop soon."""
    unschedulable: bool = False
    """Whether no node could ever run the instance."""
    failures: int = 0
    """How often the instance exited or was stopped as unhealthy."""
    why: str = ""
    """The reason why the instance is not ready."""
    frees_capacity: bool = True
    """Whether stopping the instance would let a new one start."""
    behind_others: bool = False
    """Whether other queued jobs would receive the freed capacity first."""
    must_replace: bool = False
    """Whether the instance must be replaced even if it has the desired version."""
    may_be_running: bool = True
    """Whether the instance has a running container, or had one when its node was last reachable."""
    may_be_cancelled: bool = False
    """Whether the instance's node has only just returned, so that its home node may be about to stop it."""
    serves: bool = False
    """Whether the instance receives requests, or would if no other were ready. It need not be ready itself."""
    unhealthy: bool = False
    """Whether the instance fails its health check and keeps running."""
    was_lost: bool = False
    """Whether the latest of the `failures` was that of the instance's host."""
    routed_by: str = ""
    """A node that cannot change its routes to this outdated instance, because its agent has stopped."""


@dataclass(frozen=True, slots=True)
class RolloutGoal:
    """The desired state of a rollout."""

    version: int
    replicas: int
    at_once: int
    proven: bool
    """Whether this version has been healthy before. The rollout of such a version is never aborted."""
    served: int = 0
    """The highest number of instances that could serve at the same time since this version became the goal."""
    failures: int = 0
    """The failures of instances that no longer exist."""
    in_place: bool = False
    """Whether an old instance must have stopped before its replacement starts."""
    stop_first: bool = False
    """Whether the user has requested `in_place`."""
    stuck_s: float = 0.0
    """The time since an instance last became ready, or 0 if there is no version to roll back to."""
    exceeded_limit: str = ""
    """A limit that one new instance exceeds on its own, so that stopping an old instance cannot help."""
    paused: bool = False
    """Whether the rollout has failed and must replace no further instances."""


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """The next step of a rollout: the number of instances to start, and the jobs to stop."""

    start: int = 0
    stop: tuple[int, ...] = ()
    abort_reason: str = ""
    """If set, the reason to abort the rollout."""
    done: bool = False
    """Whether the goal has been reached."""
    activity: str = ""
    """A description of the step for users."""


def next_step(goal: RolloutGoal, instances: Sequence[RolloutInstance]) -> RolloutStep:
    """Return the step that moves the instances toward the goal."""
    active = [instance for instance in instances if not instance.leaving]
    new = [instance for instance in active if instance.version == goal.version and not instance.must_replace]
    old = [instance for instance in active if instance.version != goal.version or instance.must_replace]
    leaving = [instance for instance in instances if instance.leaving]
    reason = "" if goal.proven else _abort_reason(goal, new, old)
    if reason:
        return RolloutStep(abort_reason=reason, activity=f"version {goal.version} failed: {reason}")
    ready = [instance for instance in new if instance.ready]
    starting = [instance for instance in new if not instance.ready]
    idle = [instance for instance in old if not (instance.ready or instance.serves)]
    serving = [instance for instance in old if instance.ready or instance.serves]
    stop = _safe_surplus(new, goal.replicas)
    old_needed = max(0, goal.replicas - len(ready))
    if not any(instance.ready for instance in old):
        # The rollout was not aborted, so unhealthy instances of the goal are no worse than the old ones.
        old_needed -= sum(instance.unhealthy for instance in starting)
        starting = [instance for instance in starting if not (old and instance.unhealthy)]
    replaced = [*idle, *pick_surplus(serving, len(serving) - old_needed)]
    retained = [instance for instance in replaced if instance.routed_by and goal.replicas]
    surplus = [instance for instance in replaced if not (instance.routed_by and goal.replicas)]
    missing = max(0, goal.replicas - len(new))
    start = min(missing, max(0, goal.at_once - len(starting))) if old else missing
    if goal.in_place:
        start = min(start, max(0, goal.replicas - len(new) - len(old) - len(leaving)))
    # Stop no more serving instances than are allowed to be missing.
    spare = len(ready) + len(serving) - (min(goal.replicas, goal.served) - goal.at_once)
    stuck = any((instance.waits_s or 0.0) >= CAPACITY_WAIT_S and not instance.behind_others for instance in starting)
    needs_capacity = stuck and not leaving
    needs_old_stopped = goal.in_place and missing > start
    blocked = needs_capacity or needs_old_stopped
    if surplus or not blocked or goal.exceeded_limit:
        to_evict = []
    else:
        candidates = [instance for instance in serving if instance.frees_capacity and not instance.routed_by]
        to_evict = pick_surplus(candidates, spare)
    stop += surplus or to_evict
    done = len(old) == len(retained) and not start and not stop and len(ready) == len(new) == goal.replicas
    if goal.paused and not done:
        excess = pick_surplus(active, len(active) - goal.replicas - min(goal.at_once, goal.replicas))
        return RolloutStep(stop=tuple(instance.job for instance in excess), activity="the failed update is paused")
    if done:
        activity = ""
    elif not stop and len(new) > goal.replicas:
        activity = "waiting to see which instances continue after the return of their node"
    elif blocked and not (start or stop) and (silence := _describe_silence(serving)):
        activity = f"waiting, because {silence}"
    elif goal.exceeded_limit and needs_old_stopped and not (start or stop):
        activity = f"waiting to start version {goal.version}: {goal.exceeded_limit}"
    else:
        activity = _describe_step(goal, start, stop, starting, to_evict, leaving or old)
    return RolloutStep(start=start, stop=tuple(instance.job for instance in stop), done=done, activity=activity)


def _safe_surplus(instances: Sequence[RolloutInstance], replicas: int) -> list[RolloutInstance]:
    """Return the surplus instances, but stop no running instance in favour of one that may have been cancelled."""
    surplus = pick_surplus(instances, len(instances) - replicas)
    surplus_jobs = {instance.job for instance in surplus}
    if any(instance.may_be_cancelled and instance.job not in surplus_jobs for instance in instances):
        return [instance for instance in surplus if not instance.may_be_running]
    return surplus


def are_on_distinct_nodes(instances: Sequence[RolloutInstance]) -> bool:
    """Return whether no two instances are on the same node, ignoring those that are unplaced or stopping."""
    nodes = [instance.node for instance in instances if instance.node and not instance.leaving]
    return len(set(nodes)) == len(nodes)


def _abort_reason(goal: RolloutGoal, new: Sequence[RolloutInstance], old: Sequence[RolloutInstance]) -> str:
    """Return the reason to abort the rollout of a new version, or "" if there is none."""
    if goal.failures + sum(instance.failures for instance in new) >= FAILURES_MAX:
        reason = next((instance.why for instance in new if instance.failures and instance.why), "")
        return reason or f"its instances exited {FAILURES_MAX} times before becoming ready"
    displaced = [instance for instance in new if instance.failures and (instance.waits_s or 0.0) >= CAPACITY_WAIT_S]
    if goal.stuck_s and displaced:
        return f"{displaced[0].why or 'an instance exited'}; other jobs then took its capacity"
    if goal.stuck_s >= STUCK_S:
        causes = [
            *(instance.why for instance in new if not instance.ready),
            goal.exceeded_limit,
            _describe_silence(old),
        ]
        reason = next((f": {cause}" for cause in causes if cause), "")
        return f"no further instance became ready for {STUCK_S / 60:g} minutes{reason}"
    return next((instance.why for instance in new if instance.unschedulable), "")


def pick_surplus(instances: Sequence[RolloutInstance], count: int) -> list[RolloutInstance]:
    """Return the `count` instances to replace first.

    The order is: those that continue for a silent node anyway, unplaced ones, unready ones, those on the most crowded
    nodes, and then the newest.
    """
    if count <= 0:
        return []
    per_node = Counter(instance.node for instance in instances if instance.node)

    def expendability(instance: RolloutInstance) -> tuple[int, ...]:
        progress = (not instance.ready, not instance.may_be_running, not instance.node)
        return bool(instance.routed_by), *progress, per_node[instance.node], instance.job

    chosen: list[RolloutInstance] = []
    remaining = list(instances)
    for _ in range(min(count, len(remaining))):
        worst = max(remaining, key=expendability)
        per_node[worst.node] -= 1
        remaining.remove(worst)
        chosen.append(worst)
    return chosen


def _describe_silence(instances: Sequence[RolloutInstance]) -> str:
    node = next((instance.routed_by for instance in instances if instance.routed_by), "")
    if not node:
        return ""
    return f"the agent of {node} is not running, and its ports lead to the old instances. Start it, or remove the node"


def _describe_step(
    goal: RolloutGoal,
    start: int,
    stop: Sequence[RolloutInstance],
    starting: Sequence[RolloutInstance],
    to_evict: Sequence[RolloutInstance],
    stopping: Sequence[RolloutInstance],
) -> str:
    phrases = []
    if goal.stop_first:
        cause = "the update order is stop-first"
    elif goal.in_place:
        cause = "old and new instances would write to the same volumes"
    else:
        cause = "there is no capacity for both old and new instances"
    if start:
        phrases.append(f"starting {format_count(start, 'instance')} of version {goal.version}")
    if stop:
        explanation = f" first, because {cause}" if to_evict else ""
        phrases.append(f"stopping {_format_instances(stop)}{explanation}")
    if not start and not stop and starting:
        first = starting[0]
        reason = f": {first.why}" if first.why else ""
        if first.node and len({instance.node for instance in starting}) == 1:
            where = f" on {first.node}"
        else:
            where = ""
        phrases.append(
            f"waiting for {format_count(len(starting), 'instance')} of version {goal.version}{where}{reason}"
        )
    elif not phrases:
        explanation = f" first, because {cause}" if goal.in_place else ""
        phrases.append(f"waiting for {_format_instances(stopping)} to stop{explanation}")
    return ", ".join(phrases)


def _format_instances(instances: Sequence[RolloutInstance]) -> str:
    versions = ", ".join(str(version) for version in sorted({instance.version for instance in instances}))
    return f"{format_count(len(instances), 'instance')} of version {versions}"
