"""The seeded workloads of three small sites, and the format of their schedules."""

import math
import random
from dataclasses import dataclass
from pathlib import Path

import msgspec

DIRECTORY = Path(__file__).parent
USERS = ("daemon", "bin", "sys")
"""Slurm needs Unix accounts, and every Debian host has these."""
SEEDS = range(1, 9)
ARRIVALS_S = 600
FAILING_SHARE = 0.05
OVERRUNNING = "overrunning"
"""The class of the job that exceeds its time limit."""
IMPOSSIBLE = "impossible"
"""The class of the job that exceeds a limit of its QOS, and therefore never starts."""


class Attempt(msgspec.Struct, array_like=True):
    """One run of a job. Times count from the start of the workload."""

    start_s: float
    end_s: float
    nodes: str


class Job(msgspec.Struct, array_like=True):
    """A job of a workload, and its outcome once the workload has run."""

    job_class: str
    user: str
    options: str
    submit_s: float
    run_s: float
    exit_code: int = 0
    state: str = "PENDING"
    attempts: list[Attempt] = []

    def option(self, name: str, default: str = "") -> str:
        values = dict(word.partition("=")[::2] for word in self.options.split())
        return values.get(f"--{name}", default)

    @property
    def cpus(self) -> int:
        return int(self.option("nodes", "1")) * int(self.option("cpus-per-task"))


@dataclass(frozen=True)
class JobClass:
    name: str
    count: int
    options: str
    cpus: tuple[int, ...]
    run_s: tuple[int, int]


SITES = {
    "gpu": (
        JobClass("small", 36, "--partition=cpu", (1, 1, 2), (60, 180)),
        JobClass("medium", 8, "--partition=cpu", (4, 6), (60, 150)),
        JobClass("wide", 3, "--partition=cpu --nodes=2", (6, 8), (60, 100)),
        JobClass("one GPU", 22, "--partition=gpu --gres=gpu:1", (1, 2), (60, 180)),
        JobClass("four GPUs", 4, "--partition=gpu --gres=gpu:4", (4,), (60, 120)),
    ),
    "owners": (
        JobClass("guest", 40, "--partition=guest", (1, 2, 2, 4), (60, 160)),
        JobClass("no requeue", 8, "--partition=guest --no-requeue", (1, 2), (60, 160)),
        JobClass("physics", 7, "--partition=physics", (4, 8), (60, 140)),
        JobClass("wide physics", 2, "--partition=physics --nodes=2", (6,), (60, 100)),
        JobClass("biology", 8, "--partition=biology", (2, 4, 6), (60, 140)),
    ),
    "limits": (
        JobClass("short", 46, "--partition=short", (1, 2, 4), (50, 90)),
        JobClass("wide short", 4, "--partition=short --nodes=3", (4, 6), (50, 80)),
        JobClass("long", 10, "--partition=long", (2, 4), (150, 260)),
        JobClass("whole node", 2, "--partition=long", (8,), (120, 180)),
        JobClass(IMPOSSIBLE, 1, "--partition=long --nodes=2", (8,), (60, 60)),
    ),
}


def generate(site: str, seed: int) -> list[Job]:
    """Return a workload in the order of submission. It requests slightly more than the site's capacity."""
    rng = random.Random(f"{site} {seed}")
    classes = [job_class for job_class in SITES[site] for _ in range(job_class.count)]
    rng.shuffle(classes)
    arrivals = sorted(rng.sample(range(0, ARRIVALS_S, 3), len(classes)))
    jobs = []
    for job_class, submit_s in zip(classes, arrivals, strict=True):
        run_s = rng.randint(*job_class.run_s)
        minutes = math.ceil(run_s * rng.uniform(1.3, 2.0) / 60)
        options = f"{job_class.options} --cpus-per-task={rng.choice(job_class.cpus)} --time={minutes}"
        exit_code = int(rng.random() < FAILING_SHARE)
        jobs.append(Job(job_class.name, rng.choice(USERS), options, submit_s, run_s, exit_code))
    # Slurm enforces time limits up to a minute late. More such jobs would bias the comparison against it.
    partition = SITES[site][0].options
    jobs.append(Job(OVERRUNNING, USERS[0], f"{partition} --cpus-per-task=1 --time=1", ARRIVALS_S, 600))
    return jobs
