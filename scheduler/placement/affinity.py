"""Affinity: tags for what runs on a node, and the rules of a spec's `placement` as constraints on them.

A job's id, name and labels are published as tags: thirty bits of their hash, each with the number of tasks that have
it. A node's tags are a label of their own (`RUNS`), so that homes, leader and node judge the rules like any other
constraint. A report has room for a few tags, those of jobs with a `placement` first. So another node's view may lack
some, but the node itself checks all of them. Knows no nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from functools import lru_cache
from hashlib import blake2b

from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.spec.placement import Placement
from scheduler.model.task import AllocationId

RUNNING_TAGS = "~runs"
"""The label; no operator can give a node one of such a name."""
TAGS_MAX = 24
"""How many tags a report has room for."""
_LETTERS = "abcdefghijklmnopqrstuvwxyz234567"
_PLAIN = Placement()


@lru_cache(maxsize=4096)
def tag(selector: str) -> str:
    """Return a word's tag: six letters."""
    bits = int.from_bytes(blake2b(selector.encode(), digest_size=4).digest(), "big")
    return "".join(_LETTERS[bits >> shift & 31] for shift in range(0, 30, 5))


def selectors_of(job: int, spec: JobSpec) -> tuple[str, ...]:
    """Return what a job goes by; none for one that has no id yet."""
    selectors = (f"name:{spec.name}", *(f"label:{label}" for label in spec.placement.labels))
    return (f"id:{job}", *selectors) if job else selectors


def tags(job: int, spec: JobSpec) -> tuple[str, ...]:
    """Return what others can test of a job that runs."""
    return tuple(dict.fromkeys(map(tag, selectors_of(job, spec))))


def affinity_constraints(spec: JobSpec, job: int = 0) -> tuple[Constraint, ...]:
    """Return a spec's rules on what runs on its node; with `job`, also how many of the job's own tasks may."""
    placement = spec.placement
    return tuple(_rules(placement, spec, job)) if placement != _PLAIN else ()


def _rules(placement: Placement, spec: JobSpec, job: int) -> Iterator[Constraint]:
    own_selectors = frozenset(selectors_of(job, spec))
    for soft, near, apart in (
        (False, placement.near, placement.apart),
        (True, placement.prefer_near, placement.prefer_apart),
    ):
        for selector in near:
            yield Constraint(RUNNING_TAGS, Operator.NEAR, (tag(selector), selector), soft)
        for selector in apart:
            yield at_most_constraint(0, selector, counts_self=selector in own_selectors, soft=soft)
    if placement.per_node and job:
        yield at_most_constraint(placement.per_node - 1, f"id:{job}", counts_self=True)


def at_most_constraint(count: int, selector: str, *, counts_self: bool, soft: bool = False) -> Constraint:
    """Return the rule that at most so many tasks with a tag may already run on the node. `own`: tasks of this job
    count, too.
    """
    return Constraint(
        RUNNING_TAGS, Operator.AT_MOST, (tag(selector), selector, str(count), *(("own",) if counts_self else ())), soft
    )


def counts_itself(rule: Constraint) -> bool:
    """Whether a task that is placed changes the rule for the job's next one."""
    return rule.operator is Operator.AT_MOST and len(rule.values) > 3


def describe_affinity(rule: Constraint) -> str:
    """Write a rule that a node does not obey."""
    selector = rule.values[1]
    if rule.operator is Operator.NEAR:
        return f"not running {selector}, which the job must be near"
    maximum = int(rule.values[2]) + 1
    return (
        f"at the limit of {maximum} of the job's tasks per node"
        if counts_itself(rule)
        else f"running {selector}, which the job must avoid"
    )


class RunningTags:
    def __init__(self) -> None:
        self._named: Counter[str] = Counter()
        self._plain: Counter[str] = Counter()
        self._tasks: dict[AllocationId, tuple[Counter[str], tuple[str, ...]]] = {}

    def add(self, id_: AllocationId, spec: JobSpec) -> None:
        counts, task_tags = self._plain if spec.placement == _PLAIN else self._named, tags(id_.job, spec)
        self._tasks[id_] = counts, task_tags
        counts.update(task_tags)

    def drop(self, id_: AllocationId) -> None:
        counts, task_tags = self._tasks.pop(id_)
        for each in task_tags:
            counts[each] -= 1
            if counts[each] <= 0:
                del counts[each]

    def as_label(self) -> str:
        return format_tags(self._named + self._plain)

    def for_report(self) -> str:
        """Return what a report has room for: jobs with a `placement` first, then those that came last."""
        named = list(self._named)[-TAGS_MAX:]
        remaining = TAGS_MAX - len(named)
        plain = list(self._plain)[-remaining:] if remaining else []
        return format_tags({each: self._named[each] + self._plain[each] for each in (*named, *plain)})


def format_tags(counts: Mapping[str, int]) -> str:
    return f",{','.join(f'{each}:{count}' for each, count in counts.items())}," if counts else ""


def merge_tags(reported: str, in_flight: Mapping[str, int]) -> str:
    """Return what a node told and what is on its way there."""
    if not in_flight:
        return reported
    counts: Counter[str] = Counter()
    for each in filter(None, reported.split(",")):
        name, _, count = each.partition(":")
        counts[name] += int(count) if count.isdecimal() else 0
    counts.update(in_flight)
    return format_tags(counts)


def is_satisfied(rule: Constraint, runs: str, more: int = 0) -> bool:
    """Whether a node with these tags obeys a rule, with the number of the job's own tasks added."""
    count = tag_count(runs, rule.values[0])
    if rule.operator is Operator.NEAR:
        return count > 0
    return count + (more if counts_itself(rule) else 0) <= int(rule.values[2])


def tag_count(runs: str, wanted_tag: str) -> int:
    at = runs.find(f",{wanted_tag}:")
    if at < 0:
        return 0
    count = runs[at + len(wanted_tag) + 2 : runs.find(",", at + 1)]
    return int(count) if count.isdecimal() else 0


def tags_in_flight(job: int, spec: JobSpec) -> tuple[str, ...]:
    """Return the tags worth counting while a task is on its way: those of jobs with a `placement`."""
    return tags(job, spec) if spec.placement != _PLAIN else ()
