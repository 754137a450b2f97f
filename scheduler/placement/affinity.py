"""Represent the tasks on a node as tags, and a spec's `placement` rules as constraints on those tags.

A job's ID, name and labels are each published as a tag, which is a 30-bit hash with a count of tasks. A node's tags
form the label `RUNNING_TAGS`, so that the home, the leader and the node evaluate affinity like any other constraint.

A gossiped report has space for only a few tags, and prefers those of jobs with a `placement`. The queue leader receives
all tags directly, and places every job that its home could not. The executing node checks all of them again.
"""

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from functools import lru_cache
from hashlib import blake2b
from zlib import crc32

from msgspec.structs import replace

from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.report import Report
from scheduler.model.spec.networking import SHARED
from scheduler.model.spec.placement import Placement
from scheduler.placement import addresses

RUNNING_TAGS = "~runs"
"""The label that holds a node's tags. Operators cannot create a label with this name."""
TAGS_MAX = 24
"""The maximum number of tags in a gossiped report."""
_LETTERS = "abcdefghijklmnopqrstuvwxyz234567"
_PLAIN = Placement()


@lru_cache(maxsize=4096)
def tag(selector: str) -> str:
    """Hash a job selector, such as `name:web`, to the six-character tag that node reports use for affinity rules."""
    bits = int.from_bytes(blake2b(selector.encode(), digest_size=4).digest(), "big")
    # Encode the lowest 30 bits in base 32, with five bits per character.
    return "".join(_LETTERS[bits >> shift & 31] for shift in range(0, 30, 5))


def selectors_of(job: int, spec: JobSpec) -> tuple[str, ...]:
    """Return the strings by which affinity rules can select a job: `id:ID`, `name:NAME` and `label:LABEL`.

    The ID is omitted if the job has none yet. `label:compose=PROJECT` selects the jobs of a project.
    """
    selectors = (f"name:{spec.name}", *(f"label:{label}" for label in spec.placement.labels))
    if spec.project:
        selectors += (f"label:compose={spec.project}",)
    return (f"id:{job}", *selectors) if job else selectors


def tags(job: int, spec: JobSpec) -> tuple[str, ...]:
    """Return the hashes (tags) of a job's ID, name and labels, which other jobs' affinity rules can match."""
    return tuple(dict.fromkeys(map(tag, selectors_of(job, spec))))


def affinity_constraints(spec: JobSpec, job: int = 0) -> tuple[Constraint, ...]:
    """Return a spec's affinity rules as constraints. If `job` is given, include the `per_node` limit."""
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
    if spec.service is not None:
        # During an update, every node can still run an old instance, so that no node meets `prefer_apart`.
        yield at_most_constraint(1, f"label:service={spec.service.born}", counts_self=True, soft=True)
    if placement.per_node > 1 and spec.service is not None:
        # Each instance is a separate job, so the limit counts the label of the service's version.
        selector = f"label:service={spec.service.born}/{spec.service.version}"
        yield at_most_constraint(placement.per_node - 1, selector, counts_self=True)
    elif placement.per_node and job:
        yield at_most_constraint(placement.per_node - 1, f"id:{job}", counts_self=True)


def requires_other_tasks(constraints: tuple[Constraint, ...]) -> bool:
    """Return whether a task can start only beside other tasks, so that an empty node does not suit it."""
    return any(constraint.operator is Operator.NEAR and not constraint.soft for constraint in constraints)


def at_most_constraint(count: int, selector: str, *, counts_self: bool, soft: bool = False) -> Constraint:
    """Return a constraint that at most `count` tasks matching `selector` already run on the node.

    `counts_self` is true if the job's own tasks match the selector. The constraint's values are the tag, the selector
    and the count, followed by "own" in that case.
    """
    values = [tag(selector), selector, str(count)]
    if counts_self:
        values.append("own")
    return Constraint(RUNNING_TAGS, Operator.AT_MOST, tuple(values), soft)


def address_constraints(spec: JobSpec) -> tuple[Constraint, ...]:
    """Return the constraint that a node has a free container address, if the job needs one."""
    if not addresses.needs_address(spec):
        return ()
    return (at_most_constraint(addresses.SCARCE - 1, addresses.SELECTOR, counts_self=spec.network != SHARED),)


def has_few_addresses(runs: str) -> bool:
    return tag_count(runs, tag(addresses.SELECTOR)) > 0


def counts_itself(rule: Constraint) -> bool:
    """Return whether an affinity rule also matches the job's own tasks, so that each placement affects the next."""
    # `at_most_constraint` marks such a rule with a fourth value.
    return rule.operator is Operator.AT_MOST and len(rule.values) > 3


def describe_affinity(rule: Constraint) -> str:
    """Describe an affinity rule that a node violates."""
    selector = rule.values[1]
    if selector == addresses.SELECTOR:
        return addresses.EXHAUSTED
    if rule.operator is Operator.NEAR:
        return f"not running {selector}, which the job must be near"
    maximum = int(rule.values[2]) + 1
    if counts_itself(rule):
        return f"at the limit of {maximum} of the job's tasks per node"
    return f"running {selector}, which the job must avoid"


class RunningTags:
    def __init__(self) -> None:
        self.addresses = addresses.AddressUse()
        self._named: Counter[str] = Counter()
        self._plain: Counter[str] = Counter()
        self._tasks: dict[Hashable, tuple[Counter[str], tuple[str, ...]]] = {}

    def add(self, key: Hashable, job: int, spec: JobSpec) -> None:
        """Count a task of a job. `key` identifies its allocation, or its slot in a range."""
        counts = self._plain if spec.placement == _PLAIN else self._named
        task_tags = tags(job, spec)
        self._tasks[key] = counts, task_tags
        counts.update(task_tags)
        self.addresses.add(key, job, spec)

    def drop(self, key: Hashable) -> None:
        self.addresses.drop(key)
        counts, task_tags = self._tasks.pop(key)
        for task_tag in task_tags:
            counts[task_tag] -= 1
            if counts[task_tag] <= 0:
                del counts[task_tag]

    def as_label(self) -> str:
        return format_tags(self._named + self._plain)

    def for_report(self) -> str:
        """Return the affinity tags (hashed job IDs, names and labels) of the running tasks, as many as fit in a report.

        Jobs with `placement` options are preferred, and then the most recent jobs.
        """
        scarcity = self._scarcity()
        remaining = TAGS_MAX - len(scarcity)
        preferred_tags = list(self._named)[-remaining:]
        remaining -= len(preferred_tags)
        further_tags = list(self._plain)[-remaining:] if remaining else []
        counts = {
            task_tag: self._named[task_tag] + self._plain[task_tag] for task_tag in (*preferred_tags, *further_tags)
        }
        return format_tags(counts | scarcity)

    def add_to(self, report: Report) -> Report:
        """Return a report with these tags."""
        scarcity = self._scarcity()
        if len(self._named) + len(self._plain) + len(scarcity) <= TAGS_MAX:
            return replace(report, runs=self.for_report())
        counts = {**self._plain, **self._named, **scarcity}
        for task_tag in self._named.keys() & self._plain.keys():
            counts[task_tag] += self._plain[task_tag]
        all_runs = format_tags(counts)
        return replace(report, runs=self.for_report(), all_runs=all_runs, runs_digest=digest_tags(all_runs))

    def _scarcity(self) -> dict[str, int]:
        if not self.addresses.scarcity:
            return {}
        return {tag(addresses.SELECTOR): self.addresses.scarcity}


def digest_tags(runs: str) -> int:
    return crc32(runs.encode())


def with_tags_from(report: Report, other: Report) -> Report:
    """Complete a gossiped report with the tags from another report of its node, if they are the same tags."""
    runs = other.all_runs or other.runs
    if report.lacks_tags and digest_tags(runs) == report.runs_digest:
        return replace(report, all_runs=runs)
    return report


def format_tags(counts: Mapping[str, int]) -> str:
    if not counts:
        return ""
    entries = ",".join(f"{task_tag}:{count}" for task_tag, count in counts.items())
    return f",{entries},"  # The outer commas let `tag_count` find any entry without splitting the text.


def merge_tags(reported: str, in_flight: Mapping[str, int]) -> str:
    """Return a node's reported affinity tag counts, plus the tags of tasks placed there but not reported yet."""
    if not in_flight:
        return reported
    counts: Counter[str] = Counter()
    for entry in filter(None, reported.split(",")):
        name, _, count = entry.partition(":")
        counts[name] += int(count) if count.isdecimal() else 0
    counts.update(in_flight)
    return format_tags(counts)


def is_satisfied(rule: Constraint, runs: str, more: int = 0) -> bool:
    """Return whether a node satisfies an affinity rule after `more` of the job's own tasks are added.

    `runs` is the node's label that counts its running tasks by tag, a hash of a job's ID, name or label.
    """
    count = tag_count(runs, rule.values[0])
    if rule.operator is Operator.NEAR:
        return count > 0
    if counts_itself(rule):
        count += more
    count_max = int(rule.values[2])
    return count <= count_max


def tag_count(runs: str, wanted_tag: str) -> int:
    prefix = f",{wanted_tag}:"
    start = runs.find(prefix)
    if start < 0:
        return 0
    end = runs.find(",", start + 1)
    count = runs[start + len(prefix) : end]
    return int(count) if count.isdecimal() else 0


def tags_in_flight(job: int, spec: JobSpec) -> tuple[str, ...]:
    """Return the affinity tags to count for a task that was placed but is not in its node's report yet.

    The result is empty for a job without `placement` options.
    """
    return tags(job, spec) if spec.placement != _PLAIN else ()
