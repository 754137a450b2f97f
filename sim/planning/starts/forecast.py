"""Replay a cluster's backlog several times with different run times, and summarize each job's starts.

The replays have no future submissions, which can overtake a waiting job. The range is therefore wider than their
spread. `benchmarks/sim/start_times.py` measures how often it holds.
"""

from collections.abc import Callable, Sequence
from math import inf

from scheduler.home.deadlines import latest_start_unix_s
from scheduler.model.start_forecast import ClusterState, ExpectedStart, JobBatch
from sim.planning.starts.backlog import Backlog, PlannedJob
from sim.planning.starts.replay import STARTS_MAX, Replay
from sim.planning.starts.run_times import RunTimes
from sim.replay.jobs import rare_garbage_collection

REPLAYS_MIN = 3
REPLAYS_MAX = 9
STEPS_MAX = 10_000
"""After this many steps, only short replays follow. Further back, the errors of single run times cancel out."""
SHORT_REPLAY_STARTS = 200
CUT_OFF_SPREAD = 1.5
"""The factor by which a range widens if some replays stopped before the job's start."""
EARLY_FACTOR = 0.8
LATE_FACTOR = 1.5
LATE_MARGIN_S = 60.0

GUESSED = "uncertain, because jobs ahead have no time limit and no comparable history"
TOO_FAR_BACK = "too far back in the queue"
NO_NODE = "no available node can run it"
UNPREDICTABLE_DEPENDENCY = "its dependencies cannot be predicted"
BLOCKED = "it cannot start with the current nodes and limits"
MISSES_DEADLINE = "it will probably miss its deadline"


@rare_garbage_collection()
def forecast_starts(state: ClusterState, must_stop: Callable[[], bool] = bool) -> list[ExpectedStart]:
    """Return a result for each waiting job. If `must_stop` returns True, the replays so far are used."""
    batches = [JobBatch.decompress(batch) for batch in state.batches]
    backlog = Backlog(state, [job for batch in batches for job in batch.active])
    run_times = RunTimes((run for batch in batches for run in batch.past), backlog.config.estimate_s)
    replays: list[Replay] = []
    steps = 0
    while len(replays) < (REPLAYS_MAX if steps < STEPS_MAX else REPLAYS_MIN):
        replay = Replay(backlog, run_times.draw, STARTS_MAX if steps < STEPS_MAX else SHORT_REPLAY_STARTS)
        replay.run(must_stop)
        if must_stop():
            replays = replays or [replay]
            break
        replays.append(replay)
        steps += replay.steps
        run_times.next_replay()
    return [_summarize(job, replays, state.unix_s) for job in backlog.jobs.values() if job.active.waiting]


def _summarize(job: PlannedJob, replays: Sequence[Replay], unix_s: float) -> ExpectedStart:
    active = job.active
    spread = 1.0
    if any(active.id not in replay.starts_s and job.pool in replay.stopped_s for replay in replays):
        replays = replays[:1]  # The short replays would contribute only their early starts.
        spread = CUT_OFF_SPREAD
    starts_s = sorted(replay.starts_s.get(active.id, inf) for replay in replays)
    median_s = starts_s[len(starts_s) // 2]
    if median_s == inf:
        return ExpectedStart(active.id, active.owner, active.revision, note=_obstacle(job, replays))
    if job.shape.spec.queueing.deadline_unix_s and unix_s + median_s > latest_start_unix_s(job.shape.spec):
        return ExpectedStart(active.id, active.owner, active.revision, note=MISSES_DEADLINE)
    is_guess = 2 * sum(active.id in replay.guessed for replay in replays) > len(replays)
    fixed_s = job.not_before_s  # Only the wait after this time is uncertain.
    latest_s = fixed_s + (starts_s[-1] - fixed_s) * LATE_FACTOR * spread + LATE_MARGIN_S
    is_open = is_guess or latest_s == inf or any(active.id in replay.optimistic for replay in replays)
    return ExpectedStart(
        job=active.id,
        owner=active.owner,
        revision=active.revision,
        start_s=median_s,
        earliest_s=fixed_s + (starts_s[0] - fixed_s) * EARLY_FACTOR / spread,
        latest_s=None if is_open else latest_s,
        note=GUESSED if is_guess else "",
    )


def _obstacle(job: PlannedJob, replays: Sequence[Replay]) -> str:
    if not job.shape.fits_any_node:
        return NO_NODE
    if job.not_before_s == inf:
        return BLOCKED
    if not job.is_target or any(job.pool in replay.stopped_s for replay in replays):
        return TOO_FAR_BACK
    if job.active.after or job.previous:
        return UNPREDICTABLE_DEPENDENCY
    return BLOCKED
