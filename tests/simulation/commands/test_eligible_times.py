"""The job history and sacct record when each task became eligible, and its earlier attempts."""

import csv
from datetime import datetime

import pytest

from scheduler.home.eligible_times import EligibleTimes
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell


def submit(shell: Shell, options: str, command: str = "sleep 20") -> int:
    return int(shell.output(f"fofoca submit --image busybox --cpu 1 {options} -- {command}"))


def history(shell: Shell, job: int) -> list[dict[str, str]]:
    return [row for row in csv.DictReader(shell.output("fofoca job history").splitlines()) if row["job"] == str(job)]


def delays_s(shell: Shell, job: int) -> list[tuple[float, float]]:
    """Return each task's time until it was eligible and its wait from then on, after comparing them with sacct."""
    rows = history(shell, job)
    printed = shell.output(f"sacct -nXP -j {job} -o eligible").split()
    eligible_s = [float(row["eligible_unix_s"]) for row in rows]
    assert [datetime.fromisoformat(text).timestamp() for text in printed] == pytest.approx(eligible_s, abs=1)
    return [
        (round(since_s - float(row["submit_unix_s"]), -1), round(float(row["start_unix_s"]) - since_s, -1))
        for row, since_s in zip(rows, eligible_s, strict=True)
    ]


@with_shell
def test_only_the_wait_for_capacity_follows_the_eligible_time(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=16)])
    first = submit(shell, "--array 0-1%1")
    dependent = submit(shell, f"--dependency afterok:{first}")
    corresponding = submit(shell, f"--array 0-1 --dependency aftercorr:{first}")
    late = submit(shell, "--begin now+30s")
    held = submit(shell, "--array 0-2 --hold")
    shell.advance(10)
    shell.output(f"fofoca job release {held}.0")
    shell.advance(20)
    shell.output(f"fofoca job release {held}")
    shell.advance(60)
    assert delays_s(shell, first) == [(0, 0), (20, 0)]
    assert delays_s(shell, dependent) == [(40, 0)]
    assert delays_s(shell, corresponding) == [(20, 0), (40, 0)]
    assert delays_s(shell, late) == [(30, 0)]
    assert delays_s(shell, held) == [(10, 0), (30, 0), (30, 0)]


@with_shell
def test_throttled_task_waits_for_capacity_once_it_has_a_slot(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=1)])
    array = submit(shell, "--array 0-3%2")
    shell.advance(100)
    assert delays_s(shell, array) == [(0, 0), (0, 20), (20, 20), (40, 20)]


@with_shell
def test_history_lists_earlier_attempts(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = submit(shell, "--retries 2", "serve")
    for run_s, exit_code in ((10, 1), (20, 1), (30, 0)):
        shell.wait_for_task(job, "running")
        shell.advance(run_s)
        shell.finish(job, exit_code)
        shell.advance(0.5)
    (row,) = history(shell, job)
    runs = [list(map(float, run.split("/"))) for run in row["earlier_runs"].split()]
    assert [end_s - start_s for start_s, end_s in runs] == pytest.approx([10, 20], abs=2)
    assert float(row["eligible_unix_s"]) == float(row["submit_unix_s"])


def test_later_release_replaces_only_its_own_positions() -> None:
    times = EligibleTimes()
    times.release(((0, 9),), 1.0)
    times.release(((2, 3), (9, 10)), 2.0)
    assert [times.take(position) for position in (0, 1, 2, 3, 4, 8, 9, 10, 11)] == [1, 1, 2, 2, 1, 1, 2, 2, 0]
