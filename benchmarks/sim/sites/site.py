"""A benchmark site: the files that an adviser receives, and the true result of any purchase."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from math import ceil
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.sim.sites.true_queue import DAY_S, WEEK_S, Job, Node, Rules, TrueQueue

HISTORY_WEEKS = 26
FUTURE_WEEKS = 21
PERIOD_S = 2 * WEEK_S
MISSES_MAX = 1
"""The number of the ten future periods that may miss the target. This is the default `--confidence` of 90%."""
SIZE_FACTOR_MAX = 4
"""If a cluster of this many times today's size misses the target, no purchase helps."""
PRICE = 1000
"""The price of today's node type."""
BEGIN_UNIX_S = 1_767_571_200  # A Monday at midnight.


class Offer(NamedTuple):
    name: str
    node: Node
    price: int


class Site(NamedTuple):
    """A cluster with a target for its waits. An adviser must not read `rules` or `future`."""

    nodes: int
    offers: Sequence[Offer]
    """The node types for sale. The first is today's type. A purchase has one count for each."""
    growth_percent: int
    metric: str
    target_s: int
    history: Sequence[Job]
    starts_s: dict[int, int]
    """The start of each job of the history, by its index."""
    rules: Rules
    future: Sequence[Job]

    def cost(self, purchase: Sequence[int]) -> int:
        return sum(offer.price * count for offer, count in zip(self.offers, purchase, strict=True))

    def cluster(self, purchase: Sequence[int]) -> list[Node]:
        nodes = [self.offers[0].node] * (self.nodes + purchase[0])
        for offer, count in zip(self.offers[1:], purchase[1:], strict=True):
            nodes += [offer.node] * count
        return nodes

    def meets_target(self, purchase: Sequence[int]) -> bool:
        """Return whether enough future periods meet the target. The first week fills the cluster and does not count."""
        queue = TrueQueue(self.future, self.cluster(purchase), self.rules)
        misses = 0
        for begin_s in range(WEEK_S, FUTURE_WEEKS * WEEK_S, PERIOD_S):
            misses += wait_s(queue, self.future, begin_s, begin_s + PERIOD_S, self.metric) >= self.target_s
            if misses > MISSES_MAX:
                return False
        return True

    def nodes_needed(self) -> int | None:
        """Return the smallest sufficient total of today's type, or None if no purchase helps.

        The total is at least half of today's, which is the size of the largest jobs.
        """
        others = [0] * (len(self.offers) - 1)
        if self.meets_target([0, *others]):
            counts = range(-(self.nodes // 2), 1)
        else:
            counts = range(1, self.nodes * (SIZE_FACTOR_MAX - 1) + 1)
        added = counts.start + bisect_left(counts, True, key=lambda count: self.meets_target([count, *others]))
        return self.nodes + added if added in counts else None

    def write_files(self, directory: Path, weeks: int) -> list[str]:
        """Write the latest weeks of the history and the cluster file, and return the arguments of `fofoca sim plan`."""
        history = directory / f"history-{weeks}.txt"
        history.write_text("".join(self._sacct_lines(weeks)))
        cluster = directory / "cluster.toml"
        node = self.offers[0].node
        cluster.write_text(
            f'[[node]]\nname = "old"\ncount = {self.nodes}\ncpu = {node.cores}\nmemory = "{node.memory_gib}G"\n'
            f"gpus = {node.gpus}\n"
        )
        arguments = [str(history), "--cluster", str(cluster), "--growth", f"{self.growth_percent}%"]
        for name, (cores, memory_gib, gpus), price in self.offers:
            arguments += ["--node-type", f"{name}:cpu={cores},memory={memory_gib}G,gpus={gpus},price={price}"]
        return [*arguments, "--target", f"{self.metric}<{self.target_s}s"]

    def _sacct_lines(self, weeks: int) -> Iterator[str]:
        """Yield the output of sacct at the end of the history, without the column Eligible, which would reveal holds.

        As with `sacct --starttime`, it includes earlier jobs that were still waiting or running.
        """
        end_s = HISTORY_WEEKS * WEEK_S
        yield "JobIDRaw|User|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|ReqTRES\n"
        for index, job in enumerate(self.history):
            start_s = self.starts_s[index]
            if start_s + job.run_s < end_s - weeks * WEEK_S:
                continue
            resources = f"cpu={job.nodes * job.cores},mem={job.nodes * job.memory_gib}G,node={job.nodes}"
            if job.gpus:
                resources += f",gres/gpu={job.nodes * job.gpus}"
            if start_s >= end_s:
                outcome = f"Unknown|0|{job.limit_s // 60}|"
            else:
                outcome = f"{BEGIN_UNIX_S + start_s}|{min(job.run_s, end_s - start_s)}|{job.limit_s // 60}|{resources}"
            yield f"{index + 1}|u{job.user}|{BEGIN_UNIX_S + job.submit_s}|{outcome}|{resources}\n"


def wait_s(queue: TrueQueue, jobs: Sequence[Job], begin_s: int, end_s: int, metric: str) -> float:
    """Advance the queue until the jobs that were submitted in a period have started, and return their metric."""
    waits_s = []
    now_s = end_s
    for index in range(bisect_left(jobs, (begin_s,)), bisect_left(jobs, (end_s,))):
        while index not in queue.starts_s:
            queue.run_until(now_s)
            now_s += DAY_S
        waits_s.append(queue.starts_s[index] - jobs[index].submit_s)
    return statistic(waits_s, metric)


def statistic(waits_s: Sequence[int], metric: str) -> float:
    if not waits_s:
        return 0.0
    if metric == "mean_wait":
        return fmean(waits_s)
    return sorted(waits_s)[ceil(0.95 * len(waits_s)) - 1]
