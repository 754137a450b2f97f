"""Plans the next step of a rollout, for services and sites: first start, new version, rollback, scaling up and down.

New instances start before old ones end. While both run there are at most `at_once` more than wanted, and never fewer
ready ones than before. An old instance ends once a new one is ready for it, at once if it is not ready itself. Old
instances end first where there is no room for both, or where both would write to the same files. Then up to `at_once`
instances are missing for a while. A version whose instances fail again and again is given up. A pure function from what
is there to the next steps; asked again whenever anything changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

FAILURES_MAX = 2
"""How many failures of its instances a new version may have before it is given up."""
STUCK_S = 600.0
"""A new version is also given up if no further instance gets ready for this long."""
CAPACITY_WAIT_S = 3.0
"""A new instance waits this long for room before an old one makes it some."""


@dataclass(frozen=True, slots=True)
class RolloutInstance:
    """An instance as its keeper sees it. `waits_s`: for room, for so long; None: it has a place.

    `leaving`: it gets no requests, and ends soon; `hopeless`: no node could ever run it; `failures`: how often it
    ended, or was ended as unhealthy; `why`: it is not ready. `gives_room`: its end would let a new one start.
    `behind`: other jobs would get that room first.
    """

    job: int
    version: int
    ready: bool
    node: str = ""
    waits_s: float | None = None
    leaving: bool = False
    unschedulable: bool = False
    failures: int = 0
    why: str = ""
    frees_capacity: bool = True
    behind_others: bool = False


@dataclass(frozen=True, slots=True)
class RolloutGoal:
    """What is wanted. `proven`: whether this version has been well before, and so is never given up.

    `served`: how many instances have been ready at once since this version is wanted; `failures`: of instances that are
    no more; `in_place`: an old instance has to have ended before a new one starts in its place; `stuck_s`: for how long
    no further one has got ready, 0 where there is nothing to go back to.
    """

    version: int
    replicas: int
    at_once: int
    proven: bool
    served: int = 0
    failures: int = 0
    in_place: bool = False
    stuck_s: float = 0.0


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """What to do now: start so many, stop these jobs; `give_up`: why the version isn't wanted any more.

    `done`: all is as wanted. `doing` says it for people.
    """

    start: int = 0
    stop: tuple[int, ...] = ()
    abort_reason: str = ""
    done: bool = False
    activity: str = ""


def next_step(goal: RolloutGoal, instances: Sequence[RolloutInstance]) -> RolloutStep:
    """Return what brings the instances nearer to the goal."""
    active = [each for each in instances if not each.leaving]
    new = [each for each in active if each.version == goal.version]
    old = [each for each in active if each.version != goal.version]
    leaving = [each for each in instances if each.leaving]
    if not goal.proven and (reason := _abort_reason(goal, new)):
        return RolloutStep(abort_reason=reason, activity=f"version {goal.version} failed: {reason}")
    ready, starting = [each for each in new if each.ready], [each for each in new if not each.ready]
    idle, serving = [each for each in old if not each.ready], [each for each in old if each.ready]
    stop = pick_surplus(new, len(new) - goal.replicas)
    surplus = [*idle, *pick_surplus(serving, len(serving) - max(0, goal.replicas - len(ready)))]
    missing = max(0, goal.replicas - len(new))
    start = min(missing, max(0, goal.at_once - len(starting))) if old else missing
    if goal.in_place:
        start = min(start, max(0, goal.replicas - len(new) - len(old) - len(leaving)))
    # End no more serving instances than may be missing.
    spare = len(ready) + len(serving) - (min(goal.replicas, goal.served) - goal.at_once)
    stuck = any((each.waits_s or 0.0) >= CAPACITY_WAIT_S and not each.behind_others for each in starting)
    blocked = (stuck and not leaving) or (goal.in_place and missing > start)
    to_evict = [] if surplus or not blocked else pick_surplus([each for each in serving if each.frees_capacity], spare)
    stop += surplus or to_evict
    done = not old and not start and not stop and len(ready) == goal.replicas
    activity = "" if done else _describe_step(goal, start, stop, starting, to_evict, leaving or old)
    return RolloutStep(start, tuple(each.job for each in stop), "", done, activity)


def are_on_distinct_nodes(instances: Sequence[RolloutInstance]) -> bool:
    """Whether each instance has its node for itself: where several write to one folder, more may."""
    nodes = [each.node for each in instances if each.node and not each.leaving]
    return len(set(nodes)) == len(nodes)


def _abort_reason(goal: RolloutGoal, new: Sequence[RolloutInstance]) -> str:
    """Return why a new version is no good, if it isn't."""
    if goal.failures + sum(each.failures for each in new) >= FAILURES_MAX:
        reason = next((each.why for each in new if each.failures and each.why), "")
        return reason or f"its instances exited {FAILURES_MAX} times before becoming ready"
    lost = [each for each in new if each.failures and (each.waits_s or 0.0) >= CAPACITY_WAIT_S]
    if goal.stuck_s and lost:
        return f"{lost[0].why or 'an instance exited'}; other jobs then took its capacity"
    if goal.stuck_s >= STUCK_S:
        reason = next((f": {each.why}" for each in new if not each.ready and each.why), "")
        return f"no further instance became ready for {STUCK_S / 60:g} minutes{reason}"
    return next((each.why for each in new if each.unschedulable), "")


def pick_surplus(instances: Sequence[RolloutInstance], count: int) -> list[RolloutInstance]:
    """Return the `count` instances to end first: those not ready, then those on the fullest nodes, then the newest."""
    if count <= 0:
        return []
    per_node = Counter(each.node for each in instances if each.node)
    chosen: list[RolloutInstance] = []
    remaining = list(instances)
    for _ in range(min(count, len(remaining))):
        worst = max(remaining, key=lambda each: (not each.ready, per_node[each.node], each.job))
        per_node[worst.node] -= 1
        remaining.remove(worst)
        chosen.append(worst)
    return chosen


def _describe_step(
    goal: RolloutGoal,
    start: int,
    stop: Sequence[RolloutInstance],
    starting: Sequence[RolloutInstance],
    to_evict: Sequence[RolloutInstance],
    stopping: Sequence[RolloutInstance],
) -> str:
    phrases = []
    cause = (
        "old and new instances would write to the same volumes"
        if goal.in_place
        else "there is no capacity for both old and new instances"
    )
    if start:
        phrases.append(f"starting {_format_count(start)} of version {goal.version}")
    if stop:
        phrases.append(f"stopping {_format_instances(stop)}{f' first, because {cause}' if to_evict else ''}")
    if not start and not stop and starting:
        first = starting[0]
        reason = f": {first.why}" if first.why else ""
        where = f" on {first.node}" if first.node and len({each.node for each in starting}) == 1 else ""
        phrases.append(f"waiting for {_format_count(len(starting))} of version {goal.version}{where}{reason}")
    elif not phrases:
        phrases.append(
            f"waiting for {_format_instances(stopping)} to stop{f' first, because {cause}' if goal.in_place else ''}"
        )
    return ", ".join(phrases)


def _format_instances(instances: Sequence[RolloutInstance]) -> str:
    versions = ", ".join(str(each) for each in sorted({each.version for each in instances}))
    return f"{_format_count(len(instances))} of version {versions}"


def _format_count(count: int) -> str:
    return f"{count} instance{'s' * (count != 1)}"
