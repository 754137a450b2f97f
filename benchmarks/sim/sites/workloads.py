"""The workloads of the benchmark's sites, as weeks of submissions.

The public logs are read from the directory in FOFOCA_TRACES. KTH-SP2 and LLNL-Atlas are from the Parallel Workloads
Archive. `theta_2022.swf` is from the GitHub repository mochiiten9158/cqsimplus, and `mira.swf` is from
thembow/backfil-rlscheduler-pytorch.
"""

from __future__ import annotations

import gzip
import sys
from functools import cache
from math import ceil, log
from random import Random
from typing import NamedTuple

from benchmarks.sim.sites.true_queue import DAY_S, HOUR_S, WEEK_S
from benchmarks.traces import KTH, TRACES_DIRECTORY

JOBS_PER_WEEK = 300
RUN_MAX_S = 2 * DAY_S
SYNTHETIC_WEEKS = 28
USERS = 30


class Submission(NamedTuple):
    """A job before it is sized for a site. `submit_s` counts from the start of its week."""

    submit_s: int
    run_s: int
    limit_s: int
    user: int
    size: float


def submission(submit_s: float, run_s: float, limit_s: float, user: int, size: float) -> Submission:
    """Return a submission whose time limit is in whole minutes and covers its run time."""
    limit_s = min(RUN_MAX_S, 60 * ceil(max(run_s, limit_s) / 60))
    return Submission(int(submit_s) % WEEK_S, min(ceil(run_s), limit_s), limit_s, user, size)


class PublicLog(NamedTuple):
    """An SWF log. `production_weeks` omits the machine's start-up and incomplete weeks."""

    file: str
    production_weeks: range
    limit_field: int = 8

    def weeks(self, rng: Random) -> list[list[Submission]]:
        """Return a sample of the log. It has all of the largest jobs, because they determine the load of each week."""
        weeks = read_weeks(self)
        areas = sorted((job.size * job.run_s for week in weeks for job in week), reverse=True)
        wanted = JOBS_PER_WEEK * len(weeks)
        large = wanted // 3
        share = (wanted - large) / (len(areas) - large)
        return [[job for job in week if job.size * job.run_s > areas[large] or rng.random() < share] for week in weeks]


@cache
def read_weeks(source: PublicLog) -> list[list[Submission]]:
    path = TRACES_DIRECTORY / source.file
    if not path.exists():
        sys.exit(f"Trace {path} not found.\n{__doc__}")
    data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    rows = [line.split() for line in data.splitlines() if line.strip()[:1].isdigit()]
    weeks: dict[int, list[Submission]] = {week: [] for week in source.production_weeks}
    users: dict[bytes, int] = {}
    for row in rows:
        submit_s = int(row[1]) - int(rows[0][1])
        run_s = float(row[3])
        size = float(row[4])
        # In a log without users, jobs with the same size and time limit belong to one user.
        owner = row[11] if row[11] != b"-1" else row[4] + b" " + row[source.limit_field]
        if run_s > 0 and size > 0 and submit_s // WEEK_S in weeks:
            user = users.setdefault(owner, len(users))
            weeks[submit_s // WEEK_S].append(submission(submit_s, run_s, float(row[source.limit_field]), user, size))
    return list(weeks.values())


class Synthetic(NamedTuple):
    """Users who submit batches of similar jobs."""

    sizes: tuple[int, ...]
    median_run_h: float
    mean_batch: float
    off_hours_rate: float
    """The rate of submissions at night and on weekends, relative to working hours."""
    weekly_spread: float
    """The standard deviation of the logarithm of a week's rate."""

    def weeks(self, rng: Random) -> list[list[Submission]]:
        return [self._week(rng) for _ in range(SYNTHETIC_WEEKS)]

    def _week(self, rng: Random) -> list[Submission]:
        hours = range(WEEK_S // HOUR_S)
        rates = [1 if hour < 5 * 24 and 8 <= hour % 24 < 18 else self.off_hours_rate for hour in hours]
        activity = [1 / (user + 2) for user in range(USERS)]
        batches = round(JOBS_PER_WEEK / self.mean_batch * rng.lognormvariate(0, self.weekly_spread))
        jobs = []
        for hour in rng.choices(hours, rates, k=batches):
            submit_s = (hour + rng.random()) * HOUR_S
            user = rng.choices(range(USERS), activity)[0]
            size = rng.choice(self.sizes)
            run_s = rng.lognormvariate(log(self.median_run_h * HOUR_S), 0.9)
            limit_s = HOUR_S * ceil(run_s * rng.uniform(1.3, 4) / HOUR_S)
            while True:
                jobs.append(submission(submit_s, run_s * rng.uniform(0.7, 1.3), limit_s, user, size))
                if rng.random() < 1 / self.mean_batch:
                    break
        return jobs


HALVES: dict[str, dict[str, PublicLog | Synthetic]] = {
    "development": {
        "campus": Synthetic((1, 2, 4, 8, 16), 7, 1.2, 0.25, 0.08),
        "kth": PublicLog(KTH.name, range(48)),
        "arrays": Synthetic((1, 2, 4), 8, 4, 0.5, 0.12),
        "theta": PublicLog("theta_2022.swf", range(51)),
    },
    "held-out": {
        "engineering": Synthetic((1, 1, 2, 4, 4, 12), 6, 1.5, 0.6, 0.06),
        "atlas": PublicLog("LLNL-Atlas-2006-2.1-cln.swf", range(5, 27)),
        "pipelines": Synthetic((1, 3, 6), 9, 3, 0.2, 0.15),
        "mira": PublicLog("mira.swf", range(17), limit_field=5),
    },
}
"""No workload is in both halves. Do not tune the planner on the held-out half."""
