"""Compare the parsing and replay of unusual traces with an independent, naive implementation."""

import gzip
import random
from pathlib import Path
from typing import NamedTuple

import pytest

from sim.errors import BadTrace
from sim.replay.jobs import replay_jobs
from sim.traces.swf import read_swf


class ReferenceJob(NamedTuple):
    id: int
    submit: int
    run: int
    estimate: int
    need: int


def line(id: int, submit: int, run: int, allocated: int, requested: int, limit: int, user: int = 1) -> str:
    return f"{id} {submit} -1 {run} {allocated} -1 -1 {requested} {limit} -1 1 {user} -1 -1 -1 -1 -1 -1"


def odd_lines(seed: int, count: int = 60) -> list[str]:
    """Return unsorted SWF lines with many equal times, unknown fields, zero-length jobs, oversized jobs and overrun
    estimates.
    """
    rng = random.Random(seed)
    lines = []
    for number in range(1, count + 1):
        run = rng.choice((-1, 0, 0, 1, 5, 9, 10, 11, 60))
        limit = rng.choice((-1, 0, 1, 5, 10, 60, 100))
        allocated = rng.choice((-1, 0, 1, 2, 4, 7, 8, 9))
        requested = rng.choice((-1, 0, 1, 3, 8, 12))
        lines.append(line(number, rng.choice((-1, *range(0, 40, 5))), run, allocated, requested, limit))
    return lines


def reference_parse(lines: list[str], machine: int, strong: bool) -> list[ReferenceJob]:
    jobs = []
    for line in lines:
        f = [int(word) for word in line.split()]
        submit = f[1]
        run = f[3]
        allocated = f[4]
        requested = f[7]
        limit = f[8]
        need = requested if requested > 0 else allocated
        if submit < 0 or need <= 0:
            continue
        if strong:
            if max(allocated, requested) > machine or run <= 0 or limit <= 0:
                continue
            run = min(run, limit)
            estimate = limit
        else:
            if run < 0 or need > machine:
                continue
            estimate = max(run, limit)
        jobs.append(ReferenceJob(f[0], submit, run, estimate, need))
    return sorted(jobs, key=lambda job: job.submit)


def reference_replay(jobs: list[ReferenceJob], machine: int, policy: str, clairvoyant: bool) -> dict[int, int]:
    """Replay one event at a time, with a full scheduling pass after each, and return the start times by job ID.

    At equal times, submissions come first, then completions in the order of their starts. A job that has reached its
    estimated end at an event counts as free from then on.
    """
    coming = list(jobs)
    running = []
    waiting = []
    starts: dict[int, int] = {}
    due: set[int] = set()

    def estimate(job: ReferenceJob) -> int:
        return job.run if clairvoyant else job.estimate

    def end(job: ReferenceJob) -> int:
        return starts[job.id] + estimate(job)

    def free(time_s: float) -> int:
        return machine - sum(job.need for job in running if job.id not in due and end(job) > time_s)

    def free_now() -> int:
        return free(-1)

    def start(job: ReferenceJob, now: int) -> None:
        starts[job.id] = now
        waiting.remove(job)
        running.append(job)

    while coming or running:
        ends = [starts[job.id] + job.run for job in running]
        if coming and (not ends or coming[0].submit <= min(ends)):
            now = coming[0].submit
            waiting.append(coming.pop(0))
        else:
            now = min(ends)
            running.pop(ends.index(now))
        due = {job.id for job in running if end(job) <= now}
        while waiting and waiting[0].need <= free_now():
            start(waiting[0], now)
        if policy == "fcfs" or not waiting:
            continue
        head = waiting[0]
        shadow = min(at for at in map(end, running) if at >= now and free(at) >= head.need)
        order = sorted(waiting[1:], key=estimate) if policy == "sjbf" else waiting[1:]
        for job in order:
            extra = free(shadow) - head.need
            if job.need <= free_now() and (now + estimate(job) <= shadow or job.need <= extra):
                start(job, now)
    return starts


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("strong", [False, True])
def test_unusual_traces_are_read_and_replayed_like_reference(seed: int, strong: bool, tmp_path: Path) -> None:
    lines = odd_lines(seed)
    path = tmp_path / "odd.swf.gz"
    path.write_bytes(gzip.compress(("; MaxProcs: 8\r\n;\r\n" + "\r\n".join(lines) + "\r\n\r\n").encode()))
    trace = read_swf(path, strong=strong)
    expected = reference_parse(lines, 8, strong)
    assert trace.bad.count == 0
    assert sum(trace.left_out.values()) + len(expected) == len(lines)
    work = trace.workload
    assert list(zip(work.ids, work.submit_s, work.run_s, work.estimate_s, work.needs, strict=True)) == expected
    for policy in ("fcfs", "easy", "sjbf"):
        for clairvoyant in (False, True):
            schedule = replay_jobs(work, 8, policy, clairvoyant)
            context = f"seed {seed}, {policy}, clairvoyant {clairvoyant}"
            assert dict(zip(work.ids, schedule.starts_s, strict=True)) == reference_replay(
                expected, 8, policy, clairvoyant
            ), context


def test_zero_length_job_runs_and_delays_no_other_job(tmp_path: Path) -> None:
    path = tmp_path / "x.swf"
    path.write_text("\n".join([line(1, 0, 0, 8, 8, 0), line(2, 0, 0, 8, 8, 0), line(3, 0, 5, 8, 8, 5)]))
    work = read_swf(path, processors=8).workload
    for policy in ("fcfs", "easy", "sjbf", "conservative"):
        assert replay_jobs(work, 8, policy).starts_s == [0, 0, 0], policy


def test_comments_between_jobs_and_surrounding_spaces_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "x.swf"
    path.write_text(f"; MaxProcs: 4\n\n  {line(1, 0, 5, 2, 2, 5)}  \n; a note\n\t{line(2, 1, 5, 2, 2, 5)}\n;")
    trace = read_swf(path)
    assert (trace.workload.ids, trace.bad.count, trace.processors) == ([1, 2], 0, 4)


@pytest.mark.parametrize("cut", [5, 100, -9])
def test_truncated_gzip_is_rejected_in_one_line(cut: int, tmp_path: Path) -> None:
    path = tmp_path / "x.swf.gz"
    rng = random.Random(1)
    text = "; MaxProcs: 4\n" + "\n".join(line(n, n, rng.randrange(9999), 1, 1, 9999) for n in range(200))
    path.write_bytes(gzip.compress(text.encode())[:cut])
    with pytest.raises(BadTrace) as refused:
        read_swf(path)
    assert "\n" not in str(refused.value)
