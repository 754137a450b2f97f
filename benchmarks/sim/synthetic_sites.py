"""Check `fofoca sim plan` on synthetic sites whose cause of waiting is known.

    python -m benchmarks.sim.synthetic_sites [--sites 210] [--first 0]

Each site has four weeks of history, which an independent queue schedules: it starts every waiting job that fits, in
order of submission, without reservations or fair share. The plan reads the site's files as the command does. One in
seven sites withholds the input that explains its waiting. Each recommendation is then tried in that queue on fresh
workloads from the same generator, with the growth that the plan was given.
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from collections.abc import Iterator
from heapq import heappop, heappush
from math import log
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from node.cli.sim.scenario_files import read_inputs
from sim.planning.sweep import parallel_map
from sim.purchase.offers import parse_offer
from sim.purchase.planner import plan_purchase
from sim.purchase.request import PurchaseRequest, parse_wait_target
from sim.purchase.result import CANNOT_TELL, PurchasePlan
from sim.results.measures import percentile

CAUSES = ("overload", "limits", "memory", "gpus", "bursts", "none")
HOUR_S, DAY_S, WEEK_S, BEGIN_UNIX_S = 3600, 86_400, 7 * 86_400, 1_790_000_000
CORES, MEMORY_GIB, GPUS, USERS = 16, 64, 2, 4
WEEKS, FRESH_WORKLOADS = 4, 5


class Job(NamedTuple):
    submit_s: int
    run_s: int
    user: int
    cores: int
    memory_gib: int
    gpus: int


class Site(NamedTuple):
    cause: str
    is_complete: bool
    nodes: int
    load: float
    """The load of the scarce resource, or of the users' limits."""
    jobs_max: int
    """The number of jobs that a user can run at once, or 0."""
    mean_run_s: float
    growth: float
    bound_s: int


def make_site(number: int) -> Site:
    rng, is_complete = Random(f"site {number}"), number % 7 < len(CAUSES)
    cause = CAUSES[number % 7] if is_complete else rng.choice(("limits", "memory", "gpus"))
    load = rng.uniform(*{"overload": (0.9, 1.15), "bursts": (0.25, 0.5), "none": (0.1, 0.2)}.get(cause, (0.7, 0.9)))
    return Site(
        cause, is_complete, rng.randint(4, 8), load, 2 if cause == "limits" else 0, rng.uniform(5, 9) * HOUR_S,
        rng.choice((0.0, 0.2, 0.4)), rng.choice((1, 2, 4)) * HOUR_S,
    )  # fmt: skip


def make_jobs(site: Site, seed: str, growth: float, weeks: int) -> list[Job]:
    rng = Random(seed)
    cores = (2, 4) if site.cause in ("limits", "memory", "gpus") else (8, 16)
    memory_gib, gpus = (32, 64) if site.cause == "memory" else (4, 8), (1, 2) if site.cause == "gpus" else (0,)
    slots = site.jobs_max * USERS or site.nodes / 0.75  # On average, a job takes three quarters of a node.
    rate = site.load * (1 + growth) * slots / site.mean_run_s
    jobs, time_s = [], 0.0
    while (time_s := time_s + rng.expovariate(rate)) < weeks * WEEK_S:
        submit_s = time_s // (2 * DAY_S) * 2 * DAY_S + rng.uniform(0, HOUR_S) if site.cause == "bursts" else time_s
        run_s = round(rng.lognormvariate(log(site.mean_run_s) - 0.125, 0.5))
        jobs.append(Job(int(submit_s), run_s, rng.randrange(USERS), *map(rng.choice, (cores, memory_gib, gpus))))
    return sorted(jobs)


def schedule(site: Site, jobs: list[Job], nodes: int) -> list[int]:
    """Return the start time of each job."""
    free = [(CORES, MEMORY_GIB, GPUS)] * nodes
    events = [(job.submit_s, index, -1) for index, job in enumerate(jobs)]
    starts_s, waiting, running = [0] * len(jobs), [], Counter()

    def change(node: int, job: Job, sign: int) -> None:
        free[node] = tuple(left - sign * need for left, need in zip(free[node], job[3:], strict=True))
        running[job.user] += sign

    while events:
        now_s, index, node = heappop(events)
        if node < 0:
            waiting.append(index)
        else:
            change(node, jobs[index], -1)
        for index in waiting[-1:] if node < 0 else list(waiting):
            job = jobs[index]
            fitting = [
                at for at, (cores, memory, gpus) in enumerate(free)
                if cores >= job.cores and memory >= job.memory_gib and gpus >= job.gpus
            ]  # fmt: skip
            if fitting and not 0 < site.jobs_max <= running[job.user]:
                change(chosen := min(fitting, key=free.__getitem__), job, 1)
                waiting.remove(index)
                starts_s[index] = now_s
                heappush(events, (now_s + job.run_s, index, chosen))
    return starts_s


def dump_lines(site: Site, jobs: list[Job]) -> Iterator[str]:
    """Yield the output of sacct at the end of the history."""
    yield "JobIDRaw|User|Submit|Eligible|Start|ElapsedRaw|TimelimitRaw|AllocTRES|ReqTRES"
    for number, (job, start_s) in enumerate(zip(jobs, schedule(site, jobs, site.nodes), strict=True), 1):
        resources = f"cpu={job.cores},node=1"
        resources += f",mem={job.memory_gib}G" * (site.is_complete or site.cause != "memory")
        resources += f",gres/gpu={job.gpus}" * (job.gpus > 0 and site.is_complete)
        submit, limit = BEGIN_UNIX_S + job.submit_s, job.run_s * (100 + number * 37 % 100) // 6000 + 1
        ran = f"{BEGIN_UNIX_S + start_s}|{min(job.run_s, WEEKS * WEEK_S - start_s)}|{limit}|{resources}"
        outcome = ran if start_s < WEEKS * WEEK_S else f"Unknown|0|{limit}|"
        yield f"{number}|u{job.user}|{submit}|{submit}|{outcome}|{resources}"


def plan_site(site: Site, number: int) -> PurchasePlan:
    gpus = GPUS * (site.cause == "gpus")
    limits = [{"kind": "user", "name": "*", "running_jobs_max": site.jobs_max}] * (
        site.jobs_max > 0 and site.is_complete
    )
    with TemporaryDirectory(prefix="fofoca-bench-") as directory:
        dump, cluster, settings = (Path(directory, name) for name in ("dump", "cluster.toml", "settings.json"))
        dump.write_text("\n".join(dump_lines(site, make_jobs(site, f"history {number}", 0.0, WEEKS))) + "\n")
        cluster.write_text(
            f'[[node]]\nname = "n"\ncount = {site.nodes}\ncpu = {CORES}\nmemory = "{MEMORY_GIB}G"\ngpus = {gpus}\n'
        )
        settings.write_text(json.dumps(limits))
        files = str(dump), None, None, str(cluster), str(settings) if limits else None, None, False, None
        scenario = read_inputs(*files).scenario
    offer = parse_offer(f"new:cpu={CORES},memory={MEMORY_GIB}G,gpus={gpus},price=1")
    target = parse_wait_target(f"p95_wait<{site.bound_s}s")
    return plan_purchase(scenario, PurchaseRequest([offer], [target], growth={"": site.growth}))


def weeks_met(site: Site, number: int, nodes: int) -> list[bool]:
    """Return whether the target is met in each fresh week. A first week fills the cluster and does not count."""
    met = []
    for draw in range(FRESH_WORKLOADS):
        jobs = make_jobs(site, f"fresh {number} {draw}", site.growth, WEEKS + 1)
        waits: list[list[int]] = [[] for _ in range(WEEKS + 1)]
        for job, start_s in zip(jobs, schedule(site, jobs, nodes), strict=True):
            waits[job.submit_s // WEEK_S].append(start_s - job.submit_s)
        met += [percentile(sorted(each), 95) < site.bound_s for each in waits[1:]]
    return met


def check_site(number: int) -> Counter[str]:
    """Plan one site, and count the outcomes."""
    site = make_site(number)
    plan, counts = plan_site(site, number), Counter(sites=1)
    answer = "declined" if plan.verdict == CANNOT_TELL else "right" if plan.main_cause == site.cause else "wrong"
    counts[answer] += 1
    if answer == "wrong":
        print(f"site {number}: {site.cause} was reported as {plan.main_cause}", flush=True)
    if plan.meets_targets:
        nodes = site.nodes + sum(plan.recommendation.add.values())
        met = weeks_met(site, number, nodes)
        counts.update(recommendations=1, weeks=len(met), weeks_met=sum(met))
        while nodes > site.nodes and sum(weeks_met(site, number, nodes - 1)) >= plan.request.confidence * len(met):
            nodes -= 1
            counts["surplus_nodes"] += 1
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sites", type=int, default=210)
    parser.add_argument("--first", type=int, default=0, help="Number of the first site, which is its seed.")
    options = parser.parse_args()
    numbers = range(options.first, options.first + options.sites)
    totals: dict[str, Counter[str]] = {}
    for number, counts in zip(numbers, parallel_map(check_site, numbers), strict=True):
        site = make_site(number)
        for name in (site.cause, "all complete") if site.is_complete else ("incomplete",):
            totals.setdefault(name, Counter()).update(counts)
    for name, counts in sorted(totals.items()):
        print(f"{name}: {', '.join(f'{key} {value}' for key, value in sorted(counts.items()))}")


if __name__ == "__main__":
    main()
