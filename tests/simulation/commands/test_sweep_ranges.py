"""Sweeps of short tasks run in ranges, and every task gets its own row on each path out of a range."""

import pytest

from node.containers.allocations.ranges.range_runner import RangeRunner
from scheduler.model.task_range import RANGE_ROWS_BYTES_MAX
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell


@pytest.fixture
def ranges(monkeypatch):
    """The ranges that nodes have started."""
    started = []
    start = RangeRunner.start

    def record_and_start(runner, work):
        started.append(work)
        start(runner, work)

    monkeypatch.setattr(RangeRunner, "start", record_and_start)
    return started


def submit(shell, rows, *options):
    """Submit a sweep for n2. Each row has a run time, an exit code and a note."""
    path = shell.home / "table.csv"
    path.write_text("seconds,code,note\n" + "".join(f"{','.join(row)}\n" for row in rows))
    on_n2 = ("--image", IMAGE, "--constraint", "node=n2")
    return shell.submit(*on_n2, *options, "--each-row", path, "--", "sleep", "{seconds}", "{code}", "{note}")


def assert_own_rows(shell, job, rows):
    """Check every container of a job, and return the indices that ran."""
    runs = [run for run in shell.cluster.runs() if run.job == job]
    for run in runs:
        row = rows[run.index - 1]
        assert run.spec.argv == ("sleep", *row)
        assert [value for name, value in run.spec.env if name == "FOFOCA_ROW_note"] == [row[2]]
    return sorted(run.index for run in runs)


@pytest.mark.parametrize("options", [(), ("--reuse",)], ids=["template", "reused"])
@with_shell
def test_rows_survive_long_tasks_retries_and_a_sparse_rerun(shell, ranges, options):
    shell.start_cluster([HostSpec()] * 2)
    failing = range(2, 221, 2)
    rows = [("1" if n % 31 == 0 else "0.02", "3" if n in failing else "0", f"{{code}} $({n})") for n in range(1, 221)]
    job = submit(shell, rows, *options)
    shell("wait", job)
    assert assert_own_rows(shell, job, rows) == list(range(1, 221))
    rerun = int(shell.ok("job", "rerun", job, "--failed").out)
    shell("wait", rerun)
    assert assert_own_rows(shell, rerun, rows) == list(failing)
    assert {work.id.job for work in ranges} == {job, rerun}
    for work in ranges:
        assert work.spec.rows is None
        assert list(work.rows.values) == work.indices()

    retried = submit(shell, rows[:50], "--retries", 1, *options)
    shell("wait", retried)
    assert assert_own_rows(shell, retried, rows) == sorted((*range(1, 51), *range(2, 51, 2)))


@with_shell
def test_restarted_agent_knows_the_row_of_a_task_that_left_its_range(shell, ranges):
    shell.start_cluster([HostSpec()] * 2)
    rows = [("30" if n == 20 else "0.05", "0", f"note-{n}") for n in range(1, 61)]
    job = submit(shell, rows, "--reuse")
    with shell.loop.time_limit(60, "the long task starts"):
        while 20 not in [run.index for run in shell.running(job)]:
            shell.advance(0.02)
    assert ranges
    shell.cluster.hosts["n2"].crash()
    shell.advance(1)
    shell.start_hosts("n2")
    shell.ok("wait", job)
    assert assert_own_rows(shell, job, rows) == list(range(1, 61))


@with_shell
def test_large_rows_shorten_their_ranges(shell, ranges):
    shell.start_cluster([HostSpec()] * 2)
    rows = [("0.02", "0", f"{n}{'x' * 30_000}") for n in range(60)]
    job = submit(shell, rows, "--reuse")
    shell.ok("wait", job)
    assert assert_own_rows(shell, job, rows) == list(range(1, 61))
    assert max(len(work.indices()) for work in ranges) == RANGE_ROWS_BYTES_MAX // 30_000


@with_shell
def test_rows_are_sent_individually_before_cluster_version_11(shell, ranges, monkeypatch):
    shell.start_cluster([HostSpec()] * 2)
    monkeypatch.setattr(shell.cluster.hosts["n1"].parts.driver.machine.version, "_number", 10)
    rows = [("0.02", "0", f"note-{n}") for n in range(50)]
    job = submit(shell, rows, "--reuse")
    shell.ok("wait", job)
    assert assert_own_rows(shell, job, rows) == list(range(1, 51))
    assert ranges == []
