"""The benchmark's sites run the jobs of eleven public logs, which are read from the directory in FOFOCA_TRACES.

Ten logs are from Dror Feitelson's Parallel Workloads Archive (cs.huji.ac.il/labs/parallel/workload).
`theta_2022.swf` has data of the Argonne Leadership Computing Facility, and is in the GitHub repository
mochiiten9158/cqsimplus.
"""

from __future__ import annotations

import gzip
import sys
from collections.abc import Iterator
from functools import cache
from math import ceil
from random import Random
from typing import NamedTuple

from benchmarks.sim.sites.true_queue import DAY_S, WEEK_S
from benchmarks.traces import KTH, TRACES_DIRECTORY

JOBS_PER_WEEK = 300
RUN_MAX_S = 2 * DAY_S


class PublicLog(NamedTuple):
    """An SWF file, and the number of weeks from its beginning that are used."""

    file: str
    weeks: int


LOGS = {
    "blue": PublicLog("SDSC-BLUE-2000-4.2-cln.swf.gz", 139),
    "cm5": PublicLog("LANL-CM5-1994-4.1-cln.swf.gz", 102),
    "ctc": PublicLog("CTC-SP2-1996-3.1-cln.swf.gz", 48),
    "datastar": PublicLog("SDSC-DS-2004-2.1-cln.swf.gz", 52),
    "hpc2n": PublicLog("HPC2N-2002-2.2-cln.swf.gz", 180),
    "kth": PublicLog(KTH.name, 48),
    "osc": PublicLog("OSC-Clust-2000-3.1-cln.swf.gz", 96),
    "paragon": PublicLog("SDSC-Par-1996-3.1-cln.swf.gz", 52),
    "ross": PublicLog("Sandia-Ross-2001-1.1-cln.swf.gz", 160),
    "sp2": PublicLog("SDSC-SP2-1998-4.2-cln.swf.gz", 104),
    "theta": PublicLog("theta_2022.swf", 51),
}


class Submission(NamedTuple):
    """A job before it is sized for a site. Its time limit is in whole minutes and covers its run time."""

    submit_s: int
    run_s: int
    limit_s: int
    user: int
    size: float


@cache
def sample(log: PublicLog) -> list[Submission]:
    """Return a sample of a log. It has all of the largest jobs, because they determine the load of each week."""
    jobs = sorted(_read(log))
    areas = sorted((job.size * job.run_s for job in jobs), reverse=True)
    wanted = JOBS_PER_WEEK * log.weeks
    large = wanted // 3
    share = (wanted - large) / (len(areas) - large)
    rng = Random(0)
    return [job for job in jobs if job.size * job.run_s > areas[large] or rng.random() < share]


def _read(log: PublicLog) -> Iterator[Submission]:
    path = TRACES_DIRECTORY / log.file
    if not path.exists():
        sys.exit(f"Trace {path} not found.\n{__doc__}")
    data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    rows = [line.split() for line in data.splitlines() if line.strip()[:1].isdigit()]
    users: dict[bytes, int] = {}
    for row in rows:
        submit_s = int(row[1]) - int(rows[0][1])
        run_s = float(row[3])
        size = float(row[4])
        if run_s <= 0 or size <= 0 or not 0 <= submit_s < log.weeks * WEEK_S:
            continue
        # In a log without users, jobs with the same size and time limit belong to one user.
        owner = row[11] if row[11] != b"-1" else row[4] + b" " + row[8]
        limit_s = min(RUN_MAX_S, 60 * ceil(max(run_s, float(row[8])) / 60))
        yield Submission(submit_s, min(ceil(run_s), limit_s), limit_s, users.setdefault(owner, len(users)), size)
