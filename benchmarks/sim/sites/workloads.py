"""The benchmark's sites run the jobs of 14 public logs, which are read from the directory in FOFOCA_TRACES.

Twelve logs are from Dror Feitelson's Parallel Workloads Archive (cs.huji.ac.il/labs/parallel/workload).
`theta_2022.swf` and `data_thetagpu.csv` have data of the Argonne Leadership Computing Facility. They are in the GitHub
repositories mochiiten9158/cqsimplus and DIR-LAB/lumos.
"""

import csv
import gzip
import sys
from collections.abc import Iterator
from functools import cache
from math import ceil
from pathlib import Path
from random import Random
from typing import NamedTuple

from benchmarks.sim.sites.site import HISTORY_WEEKS
from benchmarks.sim.sites.true_queue import DAY_S, WEEK_S
from benchmarks.traces import KTH, TRACES_DIRECTORY

JOBS_PER_WEEK = 300
RUN_MAX_S = 2 * DAY_S


class PublicLog(NamedTuple):
    """An SWF or CSV file, and the number of weeks from its beginning that are used."""

    file: str
    weeks: int
    history_weeks: int = HISTORY_WEEKS
    """The length of its sites' histories. A short log cannot provide a full history and the future."""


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
    # A log's position determines the kinds of its sites, so add logs at the end.
    "atlas": PublicLog("LLNL-Atlas-2006-2.1-cln.swf.gz", 27, history_weeks=6),
    "curie": PublicLog("CEA-Curie-2011-2.1-cln.swf.gz", 36, history_weeks=6),
    "thetagpu": PublicLog("data_thetagpu.csv", 29, history_weeks=6),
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
    rows = list(_csv_rows(path) if path.suffix == ".csv" else _swf_rows(path))
    users: dict[str, int] = {}
    for row in rows:
        submit_s = row.submit_s - rows[0].submit_s
        if row.run_s <= 0 or row.size <= 0 or not 0 <= submit_s < log.weeks * WEEK_S:
            continue
        limit_s = min(RUN_MAX_S, 60 * ceil(max(row.run_s, row.limit_s) / 60))
        user = users.setdefault(row.owner, len(users))
        yield Submission(submit_s, min(ceil(row.run_s), limit_s), limit_s, user, row.size)


class _Row(NamedTuple):
    submit_s: int
    run_s: float
    limit_s: float
    owner: str
    size: float


def _swf_rows(path: Path) -> Iterator[_Row]:
    data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    for line in data.splitlines():
        if line.strip()[:1].isdigit():
            fields = line.decode().split()
            # In a log without users, jobs with the same size and time limit belong to one user.
            owner = fields[11] if fields[11] != "-1" else f"{fields[4]} {fields[8]}"
            yield _Row(int(fields[1]), float(fields[3]), float(fields[8]), owner, size=float(fields[4]))


def _csv_rows(path: Path) -> Iterator[_Row]:
    for fields in csv.DictReader(path.read_text().splitlines()):
        yield _Row(
            submit_s=round(float(fields["submit_time"])),
            run_s=float(fields["run_time"]),
            limit_s=float(fields["wall_time"]),
            owner=fields["user"],
            size=float(fields["node_num"]),
        )
