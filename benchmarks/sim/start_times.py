"""Measure the error of expected start times: python -m benchmarks.sim.start_times [--tuning] [--forecasts N]

The agents' queue schedules the first jobs of a log on a pool of processors, with their real run times. For a random
sample of the jobs that had to wait, the agents' forecast receives the state just after the submission: the running
and waiting jobs, the finished jobs and the fair-share usage. The baseline is the same replay with time limits as run
times. Both are scored for the submitted job, and separately for all jobs that were waiting then.

The logs are from the Parallel Workloads Archive (see benchmarks/traces.py). Fit constants only with --tuning.
"""

import argparse
import random
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from math import inf
from statistics import fmean, median
from typing import NamedTuple

from benchmarks.traces import TRACES_DIRECTORY, require_trace
from scheduler.model.encoding import UNCONVERTED
from scheduler.model.job import JobSpec
from scheduler.model.report import Report
from scheduler.model.resources import MIB, WHOLE, Resources
from scheduler.model.settings import Ranking
from scheduler.model.start_forecast import HISTORY_JOBS, ActiveJob, ClusterState, CurrentRun, JobBatch, PastRun
from scheduler.queries.start_inputs import shape_of
from sim.planning.starts.backlog import Backlog
from sim.planning.starts.forecast import forecast_starts
from sim.planning.starts.replay import Replay
from sim.planning.starts.run_times import Draw, TaskKind
from sim.replay.agents_queue import AgentsQueue
from sim.replay.job_resolver import Rules
from sim.replay.job_shapes import Host
from sim.replay.jobs import replay_jobs
from sim.replay.share_meter import ShareMeter
from sim.replay.workload import Details, Workload
from sim.traces.swf import read_swf

LOGS = {"KTH-SP2-1996-2.1-cln": 100, "CTC-SP2-1996-3.1-cln": 338, "SDSC-SP2-1998-4.2-cln": 128}
TUNING_LOGS = {"SDSC-BLUE-2000-4.2-cln": 1152}
JOBS_MAX = 30_000
RANKINGS = {"off": Ranking(share_s=0.0), "on": Ranking()}
NODE = "n1"
SUBMISSION, START, END, FORECAST = range(4)


class Case(NamedTuple):
    """The state after a job's submission, and the true remaining wait of each waiting job."""

    job: int
    state: ClusterState
    waits_s: dict[int, float]


class Score(NamedTuple):
    is_submitted_job: bool
    wait_s: float
    by_limits_s: float
    start_s: float
    earliest_s: float
    latest_s: float


def read_log(name: str, processors: int) -> Workload:
    path = TRACES_DIRECTORY / f"{name}.swf.gz"
    require_trace(path)
    work = Workload(name)
    for job in list(read_swf(path, processors, strong=True).workload)[:JOBS_MAX]:
        work.append(job)
    return work


def sample_cases(work: Workload, processors: int, ranking: Ranking, count: int) -> Iterator[Case]:
    host = Host(NODE, processors)
    rules = Rules(lambda job: Details(f"u{work.users[job]}"), [("ranking/default", ranking)])
    schedule = replay_jobs(work, processors, planner=AgentsQueue([host], rules, pool=True))
    starts_s = {job: start_s for job, start_s in enumerate(schedule.starts_s) if start_s is not None}
    delayed = [job for job, start_s in starts_s.items() if start_s > work.submit_s[job]]
    events = [(work.submit_s[job], FORECAST, job) for job in random.Random(0).sample(delayed, count)]
    for job, start_s in starts_s.items():
        events += [(work.submit_s[job], SUBMISSION, job), (start_s, START, job), (start_s + work.run_s[job], END, job)]
    capacity = host.capacity + WHOLE
    report = Report(node=NODE, number=1, boot_epoch=1, sequence=1, capacity=capacity, allocatable=capacity)
    meter = ShareMeter(ranking.half_life_s, begin_unix_s=0.0)
    charges = {}
    history: defaultdict[str, deque[PastRun]] = defaultdict(lambda: deque(maxlen=HISTORY_JOBS))
    unfinished: dict[int, float | None] = {}
    for now_s, event, job in sorted(events):
        user = f"u{work.users[job]}"
        if event == SUBMISSION:
            unfinished[job] = None
        elif event == START:
            unfinished[job] = now_s
            meter.start(now_s, ("", user), work.needs[job])
        elif event == END:
            del unfinished[job]
            meter.stop(now_s, ("", user), work.needs[job])
            history[user].append(
                PastRun(user, "", work.needs[job] * 1000, work.estimate_s[job], work.run_s[job], now_s)
            )
        else:
            charges.update({owner: (account, owner, used_s) for account, owner, used_s in meter.changed(now_s)})
            active = [_active_job(work, other, now_s, start_s) for other, start_s in unfinished.items()]
            past = [run for owner in sorted({other.owner for other in active}) for run in history[owner]]
            state = ClusterState(
                unix_s=now_s,
                reports=[report],
                settings=list(rules.settings),
                charges=list(charges.values()),
                batches=[JobBatch(active, past).compress()],
            )
            yield Case(job, state, {other.id: starts_s[other.id] - now_s for other in active if other.waiting})


def _active_job(work: Workload, job: int, now_s: float, start_s: float | None) -> ActiveJob:
    request = Resources(1000, MIB) * work.needs[job]
    limit_s = work.estimate_s[job]
    return ActiveJob(
        id=job,
        owner=f"u{work.users[job]}",
        name="",
        shape=shape_of(JobSpec(name="", argv=(), request=request, time_limit_s=limit_s), UNCONVERTED),
        waited_s=now_s - work.submit_s[job],
        runs=() if start_s is None else (CurrentRun({NODE: request}, now_s - start_s, limit_s),),
        waiting=int(start_s is None),
    )


def _until_limit(kind: TaskKind, elapsed_s: float) -> Draw:
    return Draw((kind.limit_s or inf) - elapsed_s)


def score(case: Case) -> Iterator[Score]:
    baseline = Replay(Backlog(case.state, JobBatch.decompress(case.state.batches[0]).active), _until_limit)
    baseline.run()
    for row in forecast_starts(case.state):
        if row.start_s is not None and row.job in baseline.starts_s:
            yield Score(
                is_submitted_job=row.job == case.job,
                wait_s=case.waits_s[row.job],
                by_limits_s=baseline.starts_s[row.job],
                start_s=row.start_s,
                earliest_s=row.earliest_s or 0.0,
                latest_s=row.latest_s or inf,
            )


def describe(scores: Sequence[Score]) -> str:
    error_s = fmean(abs(row.start_s - row.wait_s) for row in scores)
    baseline_s = fmean(abs(row.by_limits_s - row.wait_s) for row in scores)
    held = fmean(row.earliest_s <= row.wait_s <= row.latest_s for row in scores)
    late = fmean(row.wait_s > row.latest_s for row in scores)
    earliest = median(row.earliest_s / max(1.0, row.start_s) for row in scores)
    latest = median(row.latest_s / max(1.0, row.start_s) for row in scores)
    return (
        f"{len(scores)} jobs, wait {fmean(row.wait_s for row in scores) / 60:.0f} min, error {error_s / 60:.0f} min, "
        f"by limits {baseline_s / 60:.0f} min, ratio {error_s / baseline_s:.2f}, in range {held:.0%}, "
        f"later {late:.0%}, median range {earliest:.1f}x to {latest:.1f}x"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tuning", action="store_true", help="use the log for fitting constants")
    parser.add_argument("--forecasts", type=int, default=300, help="forecasts per log and policy")
    parser.add_argument("--logs", nargs="+", default=[""], help="only the logs whose names begin with these words")
    options = parser.parse_args()
    for name, processors in (TUNING_LOGS if options.tuning else LOGS).items():
        if not name.startswith(tuple(options.logs)):
            continue
        work = read_log(name, processors)
        for label, ranking in RANKINGS.items():
            cases = sample_cases(work, processors, ranking, options.forecasts)
            scores = [row for case in cases for row in score(case)]
            print(f"{name}, fair share {label}")
            print("  at submission:", describe([row for row in scores if row.is_submitted_job]))
            print("  all waiting:  ", describe(scores), flush=True)


if __name__ == "__main__":
    main()
