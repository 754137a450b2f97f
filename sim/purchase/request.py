"""The question that a purchase plan answers: the offers, the expected growth, and the targets or the budget."""

from collections.abc import Mapping, Sequence
from math import inf
from typing import NamedTuple

from sim.errors import BadValue
from sim.planning.targets import Target, parse_target
from sim.purchase.calibration import CALIBRATED, CAPACITY, PLAIN
from sim.purchase.growth import grow
from sim.purchase.offers import EXAMPLE, Offer
from sim.replay.workload import Workload
from sim.results.groups import Group, groups_of
from sim.results.measures import format_wait, mean, percentile

METRICS = {
    "mean_wait_s": "mean wait", "p50_wait_s": "median wait", "p95_wait_s": "95th percentile wait",
    "p99_wait_s": "99th percentile wait", "max_wait_s": "longest wait",
}  # fmt: skip
AUTO = "auto"
MODELS = (AUTO, PLAIN, CAPACITY, CALIBRATED)
GROWTH_MAX = 10.0
CONFIDENCE_MAX = 0.99


class WaitTarget(NamedTuple):
    """An upper bound on a statistic of the waits, for one partition or, with "", for each one."""

    partition: str
    target: Target
    gpu: str = ""
    is_implied: bool = False
    """Whether the bound follows from the user's target for a larger group."""
    is_minor: bool = False
    """Whether the group of an implied bound is so small that only a recorded miss casts doubt on the replay."""

    @property
    def group(self) -> Group:
        return Group(self.partition, self.gpu)

    def with_implied(self, work: Workload) -> list[WaitTarget]:
        """Return the target, followed by the same bound for each of the groups that it covers."""
        major = groups_of(work, wait_s=self.target.bound)
        return [self] + [
            WaitTarget(group.partition, self.target, group.gpu, is_implied=True, is_minor=group not in major)
            for group in groups_of(work, with_minor=True)
            if group != self.group and self.partition in ("", group.partition)
        ]

    @property
    def text(self) -> str:
        if not self.partition:
            return self.target.text
        return f"{self.partition}:{self.target.text}"

    @property
    def label(self) -> str:
        scope = f" {'of' if self.gpu else 'in'} {self.group.label}" if any(self.group) else ""
        return METRICS[self.target.figure] + scope

    def is_met(self, wait_s: float) -> bool:
        return self.target.met({self.target.figure: wait_s})

    def describe(self) -> str:
        return f"{self.label} below {format_wait(self.target.bound)}"

    def applies(self, work: Workload, job: int) -> bool:
        return not (self.partition or self.gpu) or self.group.contains(work.details[job])

    def measure(self, work: Workload, waits_s: Mapping[int, float]) -> float:
        """Return the statistic in seconds, given the wait of each job by its index."""
        return self.statistic([wait_s for job, wait_s in waits_s.items() if self.applies(work, job)])

    def statistic(self, waits_s: Sequence[float]) -> float:
        name = self.target.figure.partition("_")[0]
        if name == "mean":
            return mean(waits_s)
        percent = 100 if name == "max" else int(name.removeprefix("p"))
        return percentile(sorted(waits_s), percent)

    @property
    def key(self) -> str:
        return f"{self.group.key}:{self.target.figure}".lstrip(":")


def worst_waits(metrics: Sequence[WaitTarget], waits_s: Sequence[float]) -> list[tuple[WaitTarget, float]]:
    """Return the group that waits longest, and its wait, for each of the user's targets."""
    worst: list[tuple[WaitTarget, float]] = []
    for metric, wait_s in zip(metrics, waits_s, strict=True):
        if not metric.is_implied:
            worst.append((metric, wait_s))
        elif wait_s > worst[-1][1]:
            worst[-1] = metric, wait_s
    return worst


def within_groups(metrics: Sequence[WaitTarget], waits_s: Sequence[float]) -> tuple[float, ...]:
    """Keep each target's wait between those of its groups. Separate estimates can contradict each other."""
    rows_s: list[list[float]] = []
    for metric, wait_s in zip(metrics, waits_s, strict=True):
        rows_s.append([*(rows_s.pop() if metric.is_implied else ()), wait_s])
    return tuple(
        wait_s
        for whole_s, *groups_s in rows_s
        for wait_s in (min(max(groups_s), max(min(groups_s), whole_s)) if groups_s else whole_s, *groups_s)
    )


def parse_wait_target(text: str) -> WaitTarget:
    """Parse `p95_wait<2h` or `PARTITION:p95_wait<2h`. Raises BadValue."""
    partition, _, rest = text.rpartition(":")
    target = parse_target(rest, METRICS)
    if target.limits_size or "%" in rest or (target.relation, target.bound) == ("<", 0):
        raise BadValue("target", repr(text), "Use an upper bound on a wait, such as p95_wait<2h or gpu:mean_wait<30m.")
    return WaitTarget(partition.strip(), target)


class PurchaseRequest(NamedTuple):
    """The options of a purchase plan. For batch jobs, it needs targets, a budget or both."""

    offers: Sequence[Offer]
    targets: Sequence[WaitTarget] = ()
    budget: float | None = None
    growth: Mapping[str, float] = {}
    """The growth in the number of jobs, such as 0.3, by account. The key "" applies to all other accounts."""
    months: int = 12
    """The time in which the load grows by `growth`."""
    years: float = 5.0
    """The time for which running costs count."""
    spare: int = 0
    """The number of spare nodes for each type that is bought."""
    model: str = AUTO
    replays: int = 0
    """The number of purchases after which the search stops refining. With 0, it depends on the number of jobs."""
    exact: bool = False
    """Whether to replay even a long trace with the agents' queue, and not with its faster approximation."""
    confidence: float = 0.9
    """The share of simulated periods in which the targets must be met. With 0, only the history as a whole counts."""
    retire: Sequence[str] = ()
    """The nodes and node types that leave the cluster when the new nodes arrive."""
    service_growth: float = 0.0
    """The growth in the resources of services within `months`."""
    seed: int = 0
    """Selects the added jobs and the failures with which the recommendation is checked."""
    down: int = 0
    """The number of nodes that can be down at once while all service replicas still have a node."""
    changes: Sequence[str] = ()
    """The names of the other changes to the future cluster, for the report."""

    def cost(self, fleet: Sequence[int]) -> float:
        """Return the cost of a number of nodes of each offer, including spares and running costs."""
        bought = zip(self.offers, fleet, strict=True)
        return sum(offer.cost(self.years) * (count + self.spare) for offer, count in bought if count)

    def check(self, work: Workload) -> None:
        """Raise BadValue if the request is incomplete, or names a partition or account that has no jobs."""
        names = [offer.node.name for offer in self.offers]
        if not names or len(set(names)) < len(names):
            raise BadValue("node-type", names, f"Give one or more types with different names, such as {EXAMPLE}.")
        if not self.targets and self.budget is None and len(work):
            raise BadValue("target", "an empty list", "Give a target, a budget or both.")
        if self.budget is not None and not 0 <= self.budget < inf:
            raise BadValue("budget", self.budget, "Use a number of at least 0, in the currency of the prices.")
        if self.down < 0:
            raise BadValue("down", self.down, "Use a number of at least 0.")
        if self.model not in MODELS:
            raise BadValue("model", repr(self.model), f"Use one of {', '.join(MODELS)}.")
        if not 0 < self.years <= 100:
            raise BadValue("years", self.years, "Use a number greater than 0 and at most 100.")
        if not 0 <= self.confidence <= CONFIDENCE_MAX:
            raise BadValue("confidence", f"{self.confidence:.1%}", f"Use 0% to {CONFIDENCE_MAX:.0%}.")
        if not 0 <= self.service_growth <= GROWTH_MAX:
            raise BadValue("service-growth", f"{self.service_growth:.0%}", f"Use 0% to {GROWTH_MAX:.0%}.")
        check_growth(self.growth, work)
        partitions = {details.partition for details in work.details}
        _check_names("target", "partition", [target.partition for target in self.targets], partitions)


def check_growth(growth: Mapping[str, float], work: Workload) -> None:
    """Raise BadValue if a growth is out of range, names an account without jobs, or leaves no job."""
    for share in growth.values():
        if not -1 < share <= GROWTH_MAX:
            raise BadValue("growth", f"{share:.0%}", f"Use more than -100% and at most {GROWTH_MAX:.0%}.")
    _check_names("growth", "account", list(growth), {details.account for details in work.details})
    if len(work) and min(growth.values(), default=0) < 0 and not len(grow(work, growth)):
        raise BadValue("growth", "a decline that leaves no job", "Use a smaller decline.")


def _check_names(option: str, kind: str, names: Sequence[str], known: set[str]) -> None:
    for name in names:
        if name and name not in known:
            choices = ", ".join(sorted(filter(None, known))[:20])
            hint = f"Use one of {choices}." if choices else f"The trace records no {kind}s."
            raise BadValue(option, f"the {kind} {name!r}", f"No job in the trace belongs to it. {hint}")
