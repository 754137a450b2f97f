"""`--checkpoint-every` and `--resume` on simulated agents. The tests write the tasks' files."""

import os
import random
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.agent.data_directory import DataDirectory
from node.containers.allocations import artifact_watch, checkpoints, live_artifacts
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.edges.process import acting_as
from tests.simulation.edges.runtime import SimulatedRuntime
from tests.waiting import eventually

INCOMPLETE = ("--accept-risk", "missing-results")
EVERY = ("--checkpoint-every", "20s")


def start(shell, *options, hosts=3, tasks=1, ha=False, config=None):
    """Start a cluster, and a job that avoids its home node n1 if there are other hosts."""
    shell.start_cluster([HostSpec(config=config or {})] * hosts, ha=ha)
    placement = ("--constraint", "node!=n1") if hosts > 1 else ()
    job = shell.submit(*placement, "--attempts", 20, "--artifact", "*", *options, "--", "work")
    return job, running(shell, job, tasks)


def running(shell, job, count=1, after=()):
    """Wait until a job has `count` containers, none of which is among `after`, and return them in task order."""

    def runs():
        new = sorted((run for run in shell.running(job) if run not in after), key=lambda run: run.index)
        return len(new) == count and new

    result = eventually(f"job {job} has {count} new containers", runs)
    shell.advance(1)
    return result


def directory(shell, run) -> Path:
    return DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name


def write(shell, run, **contents):
    with acting_as(None):
        for name, text in contents.items():
            path = directory(shell, run) / name.replace("_", ".")
            path.write_text(str(text))
            os.utime(path, (shell.cluster.clock.unix_s(),) * 2)


def files(shell, run):
    return {path.name: path.read_text() for path in directory(shell, run).iterdir() if path.is_file()}


def archives(shell):
    return {file["digest"]: file["nodes"] for file in shell.ok("file", "ls", "--json").json}


def exit_archives(shell, job):
    return [attempt["result"].get("artifacts") for attempt in shell.task(job)["previous"] if attempt["result"]]


def exit_with(shell, run, **fields):
    shell.cluster.hosts[run.host].containers[run.name].plan(shell.cluster.clock.now_s, Exit(**fields))


def fail_host(shell, job, runs, rank=0):
    shell.cluster.hosts[runs[rank].host].power_cut()
    return running(shell, job, len(runs), after=runs)


@with_shell
def test_newest_checkpoint_survives_its_host_and_only_two_are_stored(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY)
    assert "It has no checkpoint: the " in shell.ok("job", "show", job).out
    for step in range(4):
        write(shell, run, model=step)
        shell.advance(30)
    stored = archives(shell)
    assert [len(nodes) for nodes in stored.values()] == [2, 2]
    assert "Task 0: Its last checkpoint was stored" in shell.ok("job", "show", job).out

    shell.advance(100)
    assert archives(shell) == stored, "unchanged artifacts were stored again"
    (second,) = fail_host(shell, job, [run])
    assert files(shell, second) == {"model": "3"}
    shell.advance(60)
    assert archives(shell).keys() <= stored.keys(), "a received checkpoint was stored again"
    shell.finish(job)
    task = shell.wait_for_task(job, "succeeded")
    assert list(archives(shell)) == [task["result"]["artifacts"]]


@with_shell
def test_checkpoint_of_unfinished_task_does_not_expire(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY, hosts=1, config={"files": {"keep_s": 100}})
    write(shell, run, model=1)
    shell.advance(300)
    assert list(archives(shell)) == [shell.task(job)["checkpoint"]]


@with_shell
def test_checkpoints_are_not_stored_more_often_than_the_interval(shell: Shell) -> None:
    job, (run,) = start(shell, "--checkpoint-every", "100s")
    seen = set()
    for step in range(30):
        write(shell, run, model=step)
        shell.advance(10)
        seen.add(shell.task(job).get("checkpoint"))
    assert len(seen - {None}) in (3, 4)


@with_shell
def test_first_write_changes_the_reason_for_the_missing_checkpoint(shell: Shell) -> None:
    job, (run,) = start(shell, "--checkpoint-every", "300s")
    shell.advance(60)
    assert "first interval" not in shell.task(job)["checkpoint_problem"]
    write(shell, run, model=1)
    shell.advance(60)
    assert "first interval" in shell.task(job)["checkpoint_problem"]


@with_shell
def test_open_file_delays_checkpoint_but_open_log_is_stored(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY)
    write(shell, run, model=1, train_log="line", old_log="closed")
    with (directory(shell, run) / "train.log").open("a"):
        shell.advance(30)
        with (directory(shell, run) / "model").open("w"):
            shell.advance(60)
            assert "It has no newer checkpoint: model is open for writing." in shell.ok("job", "show", job).out
            (second,) = fail_host(shell, job, [run])
    assert files(shell, second) == {"model": "1", "old.log": "closed", "train.log": "line"}


def save(shell, run, step, names=("model", "optimizer")):
    """Replace files atomically."""
    for name in names:
        write(shell, run, staged=step)
        (directory(shell, run) / "staged").rename(directory(shell, run) / name)


@pytest.mark.parametrize(("option", "fails_host"), [(EVERY, True), (EVERY, False), (("--resume",), False)])
@with_shell
def test_atomic_saves_beside_logs_resume_from_one_recent_save(shell: Shell, option: tuple, fails_host: bool) -> None:
    job, (run,) = start(shell, *option)
    with (directory(shell, run) / "appended").open("a", 1) as one, (directory(shell, run) / "w").open("w", 1) as two:
        for step in range(32):
            with (directory(shell, run) / "reopened").open("a") as three:
                for file in (one, two, three):
                    print(step, file=file)
            save(shell, run, step)
            shell.advance(1)
        save(shell, run, 32, ["model"])
        if fails_host:
            shell.cluster.hosts[run.host].power_cut()
        else:
            shell.ok("job", "requeue", job)
        resumed = files(shell, running(shell, job, after=[run])[0])
    assert resumed.keys() == {"model", "optimizer", "appended", "w", "reopened"}
    assert resumed["model"] == resumed["optimizer"]
    assert int(resumed["model"]) >= (8 if fails_host else 31)


@with_shell
def test_ranks_with_frequent_saves_resume_from_the_same_one(shell: Shell) -> None:
    job, runs = start(shell, "--checkpoint-every", "10s", "--nodes", 2, hosts=4, tasks=2)
    for step in range(30):
        for run in runs:
            save(shell, run, step)
        shell.advance(1)
    save(shell, runs[0], 30)
    (step,) = {text for run in fail_host(shell, job, runs) for text in files(shell, run).values()}
    assert int(step) > 8


@pytest.mark.parametrize("is_declared", [False, True])
@with_shell
def test_file_that_may_be_a_slow_save_is_named_unless_it_is_declared_a_log(shell: Shell, is_declared: bool) -> None:
    job, (run,) = start(shell, *EVERY, *["--checkpoint-log", "train.*"] * is_declared, hosts=1)
    write(shell, run, model=1)
    with (directory(shell, run) / "train.log").open("w"):
        shell.advance(45)
        assert ("checkpoint" in shell.task(job)) == is_declared
        for command in ("logs", "events"):
            assert shell.ok(command, job).out.count("add --checkpoint-log train.log") == (not is_declared)


@with_shell
def test_resume_skips_a_file_that_was_being_overwritten(shell: Shell) -> None:
    job, (run,) = start(shell, "--resume", hosts=1)
    write(shell, run, model="whole")
    shell.advance(10)
    with (directory(shell, run) / "model").open("w"):
        shell.advance(10)
        shell.ok("job", "requeue", job)
        (second,) = running(shell, job, after=[run])
    assert files(shell, second) == {"model": "whole"}


@with_shell
def test_own_files_of_a_python_call_do_not_delay_the_checkpoint(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY, "--artifact", ".fofoca/result")
    write(shell, run, model=1)
    (directory(shell, run) / ".fofoca").mkdir()
    with (directory(shell, run) / ".fofoca/result").open("a"):
        shell.advance(30)
        (second,) = fail_host(shell, job, [run])
    assert files(shell, second) == {"model": "1"}


@with_shell
def test_open_file_beside_the_artifacts_continues_a_save(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 3)
    job = shell.submit("--constraint", "node!=n1", "--artifact", "*.pt", *EVERY, "--", "work")
    (run,) = running(shell, job)
    write(shell, run, model_pt=1, optimizer_pt=1)
    shell.advance(30)
    write(shell, run, model_pt=2)
    with (directory(shell, run) / "staged").open("w"):
        shell.advance(60)
        assert "staged is open" in shell.task(job)["checkpoint_problem"]
        (second,) = fail_host(shell, job, [run])
    assert files(shell, second) == {"model.pt": "1", "optimizer.pt": "1"}


@pytest.mark.parametrize(
    "options", [(*EVERY, "--sync"), (*EVERY, "--upload", "todo"), ("--resume", "--upload", "todo")]
)
@with_shell
def test_deleted_artifacts_do_not_return_with_the_uploads(shell: Shell, options: tuple) -> None:
    shell.start_cluster([HostSpec()] * 3)
    (shell.home / "todo").mkdir()
    for name in "ab":
        (shell.home / "todo" / name).write_text(name)
        os.utime(shell.home / "todo" / name, (0, 0))
    job = shell.submit("--constraint", "node!=n1", "--artifact", "todo", "--artifact", "total", *options, "--", "work")
    (run,) = running(shell, job)
    (directory(shell, run) / "todo/a").unlink()
    write(shell, run, total=1)
    shell.advance(30)
    if "--resume" in options:
        shell.ok("job", "requeue", job)
    else:
        shell.cluster.hosts[run.host].power_cut()
    (second,) = running(shell, job, after=[run])
    assert os.listdir(directory(shell, second) / "todo") == ["b"]


@pytest.mark.parametrize(
    ("ending", "delay_s", "expected"),
    [
        ({"exit_code": 137}, 30, "1"),
        ({"exit_code": 1, "oom_killed": True}, 30, "1"),
        ({"exit_code": 137}, 200, "2"),
        ({"exit_code": 1}, 30, "2"),
    ],
)
@pytest.mark.parametrize("nodes", [1, 2])
@with_shell
def test_save_before_a_wrapper_reports_a_kill_does_not_count(
    shell: Shell, nodes: int, ending: dict, delay_s: float, expected: str
) -> None:
    job, runs = start(shell, *EVERY, "--nodes", nodes, "--retries", 1, tasks=nodes)
    for step, pause_s in ((1, 30), (2, delay_s)):
        for run in runs:
            write(shell, run, shard=step)
        shell.advance(pause_s)
    exit_with(shell, runs[-1], **ending)
    assert [files(shell, run) for run in running(shell, job, nodes, after=runs)] == [{"shard": expected}] * nodes


@with_shell
def test_short_interval_does_not_trust_the_pause_between_an_exception_and_the_exit(shell: Shell) -> None:
    job, (run,) = start(shell, "--checkpoint-every", "1s", "--retries", 1, hosts=1)
    for text in ("whole", "cut"):
        write(shell, run, model=text)
        shell.advance(3)
    exit_with(shell, run, exit_code=1)
    assert files(shell, running(shell, job, after=[run])[0]) == {"model": "whole"}


@with_shell
def test_reported_kill_keeps_an_earlier_save_that_was_stored_after_the_last_write(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = shell.submit("--artifact", "*.pt", "--checkpoint-every", "60s", "--retries", 1, "--", "work")
    (run,) = running(shell, job)
    write(shell, run, model_pt=1, optimizer_pt=1)
    eventually("a checkpoint is stored", lambda: shell.advance(1) or "checkpoint" in shell.task(job))
    write(shell, run, model_pt=2, optimizer_pt=2)
    shell.advance(10)
    write(shell, run, model_pt=3)
    with (directory(shell, run) / "staged").open("w"):
        shell.advance(70)
        exit_with(shell, run, exit_code=137)
        assert files(shell, running(shell, job, after=[run])[0]) == {"model.pt": "2", "optimizer.pt": "2"}


@pytest.mark.parametrize("option", [EVERY, ("--resume",)])
@pytest.mark.parametrize(("sizes", "counts"), [((2000,), False), ((2000, 500), False), ((2000, 3000), True)])
@with_shell
def test_slow_exit_after_a_failure_is_no_pause(shell: Shell, option: tuple, sizes: tuple, counts: bool) -> None:
    job, (run,) = start(shell, *option, "--retries", 1, hosts=1)
    write(shell, run, model="1" * 2000, optimizer="1" * 2000)
    shell.advance(30)
    write(shell, run, **{name: "2" * size for name, size in zip(("model", "optimizer"), sizes, strict=False)})
    shell.advance(40)
    exit_with(shell, run, exit_code=1)
    resumed = files(shell, running(shell, job, after=[run])[0])
    assert {name: text[0] for name, text in resumed.items()} == dict.fromkeys(("model", "optimizer"), "12"[counts])


@with_shell
def test_half_save_does_not_count_if_the_kernel_refuses_to_watch(shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(artifact_watch._libc, "inotify_init1", lambda _: -1)
    job, (run,) = start(shell, "--resume", "--retries", 1, hosts=1)
    write(shell, run, model=1, optimizer=1)
    shell.advance(30)
    write(shell, run, model=22)
    exit_with(shell, run, exit_code=1)
    assert files(shell, running(shell, job, after=[run])[0]) == {"model": "1", "optimizer": "1"}


@with_shell
def test_rejected_save_is_named_although_a_log_was_stored(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY, "--checkpoint-log", "metrics", "--retries", 1, hosts=1)
    write(shell, run, metrics=1)
    eventually("the log is stored", lambda: shell.advance(5) or "checkpoint" in shell.task(job))
    write(shell, run, model="x" * 1000)
    exit_with(shell, run, exit_code=1)
    assert files(shell, running(shell, job, after=[run])[0]) == {"metrics": "1"}
    assert "model may have been incomplete" in shell.ok("events", job).out


@with_shell
def test_failed_job_with_sync_offers_its_last_trusted_checkpoint(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    submitted = shell.ok("submit", "--image", "busybox", "--sync", "--artifact", "model", *EVERY, "--", "work")
    assert "checkpoints have only the artifacts" in submitted.err
    job = int(submitted.out)
    (run,) = running(shell, job)
    for text in ("whole", "trunc"):
        write(shell, run, model=text)
        shell.advance(30)
    exit_with(shell, run, exit_code=137)
    shell.wait_for_task(job, "failed")
    assert f"checkpoint-{job}" in shell.ok("job", "download", job, *INCOMPLETE).err
    assert (shell.home / f"checkpoint-{job}/model").read_text() == "whole"


@with_shell
def test_frozen_task_stores_no_half_of_a_save(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY)
    write(shell, run, model=1, optimizer=1)
    shell.advance(30)
    write(shell, run, model=2)
    shell.ok("job", "pause", job)
    shell.advance(60)
    (second,) = fail_host(shell, job, [run])
    assert files(shell, second) == {"model": "1", "optimizer": "1"}


@pytest.mark.parametrize(
    ("ending", "quiet_s", "expected"),
    [
        ({"exit_code": 137, "signal": 9, "oom_killed": True}, 0, "stored"),
        ({"exit_code": 143}, 0, "stored"),
        ({"exit_code": 1, "timed_out": True}, 0, "stored"),
        ({"exit_code": 75, "timed_out": True}, 0, "at exit"),
        ({"exit_code": 3, "timed_out": True}, 0, "stored"),
        ({"exit_code": 75}, 0, "at exit"),
        ({"exit_code": 1}, 0, "stored"),
        ({"exit_code": 137, "signal": 9}, 8, "at exit"),
    ],
)
@with_shell
def test_files_at_exit_count_only_if_complete(shell: Shell, ending: dict, quiet_s: float, expected: str) -> None:
    job, (run,) = start(shell, "--checkpoint-every", "100s", "--retries", 1, hosts=1)
    write(shell, run, model="stored")
    eventually("a checkpoint is stored", lambda: shell.advance(5) or "checkpoint" in shell.task(job))
    write(shell, run, model="at exit" if quiet_s or ending["exit_code"] == 75 else "part")
    shell.advance(quiet_s)
    exit_with(shell, run, **ending)
    (second,) = running(shell, job, after=[run])
    assert files(shell, second) == {"model": expected}


@with_shell
def test_file_that_was_left_open_does_not_count_despite_the_exit_code(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY, "--retries", 1, hosts=1)
    write(shell, run, model="stored")
    shell.advance(30)
    with (directory(shell, run) / "model").open("w"):
        shell.advance(3)
    exit_with(shell, run, exit_code=75)
    (second,) = running(shell, job, after=[run])
    assert files(shell, second) == {"model": "stored"}


@pytest.mark.parametrize("is_at_limit", [False, True])
@with_shell
def test_save_that_pauses_and_is_killed_after_the_stop_signal_does_not_count(shell: Shell, is_at_limit: bool) -> None:
    shell.start_cluster([HostSpec()])
    options = ("--artifact", "*", "--retries", 1, "--time", "60s", "--stop-grace", "30s")
    job = shell.submit(*EVERY, *options, "--", "stubborn")
    (run,) = running(shell, job)
    write(shell, run, model=1, optimizer=1)
    shell.advance(62 if is_at_limit else 30)
    if not is_at_limit:
        shell.ok("job", "requeue", job)
    shell.advance(1)
    assert shell.running(job) == [run]
    write(shell, run, model=2)
    (second,) = running(shell, job, after=[run])
    assert files(shell, second) == {"model": "1", "optimizer": "1"}


@pytest.mark.parametrize("option", [EVERY, ("--resume",)])
@with_shell
def test_retry_gets_the_modification_times(shell: Shell, option: tuple) -> None:
    job, (run,) = start(shell, *option, "--retries", 1, hosts=1)
    write(shell, run, model=1)
    written_s = (directory(shell, run) / "model").stat().st_mtime
    shell.advance(3)
    exit_with(shell, run, exit_code=75)
    (second,) = running(shell, job, after=[run])
    assert (directory(shell, second) / "model").stat().st_mtime == written_s


@with_shell
def test_checkpoint_without_second_copy_does_not_count(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"files": {"quota_bytes": 100}}), HostSpec()])
    job = shell.submit("--constraint", "node=n2", "--artifact", "model", *EVERY, "--", "work")
    write(shell, running(shell, job)[0], model=1)
    shell.advance(30)
    assert "It has no checkpoint: no second host has taken a copy" in shell.ok("job", "show", job).out
    assert archives(shell) == {}


@with_shell
def test_checkpoints_of_outdated_attempt_are_deleted(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY)
    write(shell, run, model="shared")
    shell.advance(30)
    shell.cluster.network.partition([run.host], [name for name in shell.cluster.hosts if name != run.host])
    (second,) = running(shell, job, after=[run])
    for version in range(3):
        write(shell, run, model=f"outdated {version}")
        shell.advance(30)
    shell.cluster.network.heal()
    eventually("the outdated attempt is stopped", lambda: shell.running(job) == [second])
    shell.advance(30)
    assert not archives(shell).keys() - {shell.task(job)["checkpoint"], *exit_archives(shell, job)}
    shell.ok("job", "requeue", job)
    (third,) = running(shell, job, after=[second])
    assert files(shell, third) == {"model": "shared"}


@pytest.mark.parametrize("is_running", [True, False])
@with_shell
def test_cancelled_job_keeps_its_newest_checkpoint(shell: Shell, is_running: bool, tmp_path: Path) -> None:
    job, (run,) = start(shell, *EVERY, hosts=2)
    write(shell, run, model=1)
    shell.advance(30)
    older = shell.task(job)["checkpoint"]
    write(shell, run, model=2)
    shell.advance(30)
    with (directory(shell, run) / "model").open("w"):
        if not is_running:
            shell.ok("job", "hold", job)
            shell.ok("job", "requeue", job)
            shell.wait_for_task(job, "pending")
        shell.ok("job", "cancel", job)
        shell.advance(15)
    assert older not in archives(shell)
    warnings = shell.ok("job", "download", job, tmp_path, *INCOMPLETE).err
    assert (f"checkpoint-{job}" in warnings) == is_running
    assert (tmp_path / (f"checkpoint-{job}/model" if is_running else "model")).read_text() == "2"


@with_shell
def test_checkpoint_of_lost_task_can_be_downloaded(shell: Shell, tmp_path: Path) -> None:
    job, (run,) = start(shell, *EVERY, "--attempts", 1, hosts=2)
    write(shell, run, model=1)
    shell.advance(30)
    shell.cluster.hosts[run.host].power_cut()
    shell.wait_for_task(job, "lost")
    shell.ok("job", "download", job, tmp_path, *INCOMPLETE)
    assert (tmp_path / "model").read_text() == "1"


@with_shell
def test_each_task_of_array_has_its_own_checkpoint(shell: Shell) -> None:
    job, runs = start(shell, *EVERY, "--array", "3-4", tasks=2)
    write(shell, runs[0], model=3)
    shell.advance(30)
    shell.ok("job", "requeue", job)
    assert [files(shell, run) for run in running(shell, job, 2, after=runs)] == [{"model": "3"}, {}]


@pytest.mark.parametrize("option", [EVERY, ("--resume",)])
@pytest.mark.parametrize("has_own", [False, True])
@with_shell
def test_rank_without_own_checkpoint_follows_rank_0(shell: Shell, option: tuple, has_own: bool) -> None:
    job, runs = start(shell, *option, "--nodes", 2, "--retries", 9, "--restart-backoff-max", "1s", tasks=2)
    if has_own:
        write(shell, runs[1], model="own")
    for step in range(7):  # more than the history of attempts
        write(shell, runs[0], model=step)
        shell.advance(8)
        exit_with(shell, runs[0], exit_code=3)
        runs = running(shell, job, 2, after=runs)
        assert [files(shell, run)["model"] for run in runs] == [str(step), "own" if has_own else str(step)]


@pytest.mark.parametrize("option", [EVERY, ("--resume",)])
@with_shell
def test_rank_that_writes_a_log_once_follows_rank_0(shell: Shell, option: tuple) -> None:
    job, runs = start(shell, *option, "--nodes", 2, "--retries", 9, "--restart-backoff-max", "1s", hosts=4, tasks=2)
    write(shell, runs[0], config=1)
    for step, has_saved in ((1, True), (1, False), (2, True)):
        write(shell, runs[1], started=step)
        shell.advance(30)
        if has_saved:
            write(shell, runs[0], model=step)
        if option == EVERY and step == 1:
            shell.advance(30)
            runs = fail_host(shell, job, runs) if has_saved else requeue(shell, job, runs)
        else:
            exit_with(shell, runs[0], exit_code=1)
            runs = running(shell, job, 2, after=runs)
        assert [files(shell, run).get("model") for run in runs] == [str(step)] * 2


def requeue(shell, job, runs):
    shell.ok("job", "requeue", job)
    return running(shell, job, len(runs), after=runs)


@with_shell
def test_slow_shards_are_no_checkpoint_but_a_series_that_outlasts_the_interval_is(shell: Shell) -> None:
    job, (run,) = start(shell, "--checkpoint-every", "60s", hosts=1)
    for shard in range(40):
        save(shell, run, 1, [f"shard{shard}"])
        shell.advance(2)
        assert shard > 28 or "checkpoint" not in shell.task(job)
    assert "checkpoint" in shell.task(job)


@with_shell
def test_write_before_a_failure_on_a_full_disk_is_skipped_and_named(shell: Shell, monkeypatch) -> None:
    job, (run,) = start(shell, "--resume", "--retries", 1, hosts=1)
    write(shell, run, model="")
    usage = shutil.disk_usage
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: usage(path)._replace(free=0) if path.name == run.name else usage(path)
    )
    exit_with(shell, run, exit_code=1)
    assert files(shell, running(shell, job, after=[run])[0]) == {}
    assert "model may have been incomplete" in shell.ok("events", job).out


@with_shell
def test_rank_in_array_of_gangs_follows_rank_0_of_its_own_element(shell: Shell) -> None:
    job, runs = start(shell, *EVERY, "--nodes", 2, "--array", "1-2", tasks=4)
    for run in runs[:2]:
        write(shell, run, model=run.index)
    shell.advance(30)
    shell.ok("job", "requeue", job)
    assert [files(shell, run).get("model") for run in running(shell, job, 4, after=runs)] == ["1", "2", "1", "2"]


@pytest.mark.parametrize("has_own", [False, True])
@with_shell
def test_rank_with_sync_follows_rank_0_unless_it_has_written_any_file(shell: Shell, has_own: bool) -> None:
    shell.start_cluster([HostSpec()] * 2)
    (shell.home / "source").write_text("code")
    os.utime(shell.home / "source", (0, 0))
    job = shell.submit("--sync", "--resume", "--nodes", 2, "--", "work")
    runs = running(shell, job, 2)
    for run in runs[: 1 + has_own]:
        write(shell, run, model=run.index)
    shell.advance(8)
    shell.ok("job", "requeue", job)
    assert [files(shell, run)["model"] for run in running(shell, job, 2, after=runs)] == ["0", "1" if has_own else "0"]


@pytest.mark.parametrize("option", [EVERY, ("--resume",)])
@with_shell
def test_rank_that_renames_a_file_has_written_it_but_one_that_deletes_has_not(shell: Shell, option: tuple) -> None:
    shell.start_cluster([HostSpec()] * 3)
    (shell.home / "input").write_text("input")
    os.utime(shell.home / "input", (0, 0))
    job = shell.submit(*option, "--nodes", 3, "--upload", "input", "--artifact", "*", "--", "work")
    runs = running(shell, job, 3)
    write(shell, runs[0], shard=0)
    os.utime(directory(shell, runs[1]) / "input", (0, 0))
    (directory(shell, runs[1]) / "input").rename(directory(shell, runs[1]) / "shard")
    (directory(shell, runs[2]) / "input").unlink()
    shell.advance(30)
    shell.ok("job", "requeue", job)
    assert [files(shell, run)["shard"] for run in running(shell, job, 3, after=runs)] == ["0", "input", "0"]


@pytest.mark.parametrize("option", [EVERY, ("--resume",)])
@with_shell
def test_link_to_another_artifact_stays_a_link(shell: Shell, option: tuple) -> None:
    job, (run,) = start(shell, *option)
    write(shell, run, model=1)
    (directory(shell, run) / "latest").symlink_to("model")
    shell.advance(30)
    if option == EVERY:
        shell.cluster.hosts[run.host].power_cut()
    else:
        shell.ok("job", "requeue", job)
    (second,) = running(shell, job, after=[run])
    assert (directory(shell, second) / "latest").readlink() == Path("model")


@pytest.mark.parametrize("fails_host", [True, False])
@with_shell
def test_gang_does_not_resume_from_save_that_one_rank_has_not_finished(shell: Shell, fails_host: bool) -> None:
    job, runs = start(shell, *EVERY, "--nodes", 2, "--retries", 1, hosts=4, tasks=2)
    for step in (1, 2):
        for run in runs:
            write(shell, run, shard=step)
        shell.advance(30 if step == 1 else 0)
    with (directory(shell, runs[1]) / "shard").open("r+"):
        shell.advance(60)
        assert "Task 0: Its last checkpoint" in shell.ok("job", "show", job).out
        assert "the other ranks have not stored" in shell.task(job)["checkpoint_problem"]
        if fails_host:
            shell.cluster.hosts[runs[0].host].power_cut()
        else:
            exit_with(shell, runs[0], exit_code=3)
        resumed = running(shell, job, 2, after=runs)
    assert [files(shell, run) for run in resumed] == [{"shard": "1"}] * 2


@pytest.mark.parametrize("seed", range(3))
@with_shell
def test_gang_resumes_from_one_whole_and_recent_save_after_random_failures(shell: Shell, seed: int) -> None:
    rng = random.Random(seed)
    job, runs = start(shell, "--checkpoint-every", "10s", "--nodes", 2, hosts=4, tasks=2, ha=True)
    step = 0
    for _ in range(3):
        for _ in range(rng.randint(4, 6)):
            step += 1
            for name in ("model", "optimizer"):
                for run in rng.sample(runs, 2):
                    write(shell, run, **{name: step})
                    shell.advance(rng.uniform(0, 0.4))
            shell.advance(rng.uniform(9, 14))
            if rng.random() < 0.2:
                name = rng.choice(list(shell.cluster.hosts))
                shell.cluster.hosts[name].crash()
                shell.start_hosts(name)
        write(shell, rng.choice(runs), model=step + 1)
        shell.advance(rng.uniform(0, 1))
        victims = {rng.choice(runs).host, *["n1"][: rng.random() < 0.5]}
        for name in sorted(victims, reverse=True):
            shell.cluster.hosts[name].power_cut()
            shell.advance(60)
            shell.start_hosts(name)
        runs = running(shell, job, 2, after=runs)
        (resumed,) = {text for run in runs for text in files(shell, run).values()}
        assert [len(files(shell, run)) for run in runs] == [2, 2]
        assert step - 2 <= int(resumed) <= step
        step = int(resumed)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ((), "Declare the files of the checkpoint with --artifact"),
        (("--artifact", "model", "--time", "20s"), "shorter time than the time limit"),
        (("--artifact", "model", "--checkpoint-every", "10ms"), "from 1 second to 7 days"),
    ],
)
@with_shell
def test_option_is_refused_where_it_has_no_effect(shell: Shell, options: tuple, message: str) -> None:
    shell.start_cluster([HostSpec()])
    result = shell("submit", "--image", "busybox", *EVERY, *options, "--", "work")
    assert result.code != 0
    assert "--checkpoint-every" in result.err
    assert message in result.err


@pytest.mark.parametrize("options", [(), EVERY])
@with_shell
def test_task_on_its_failed_home_node_restarts_promptly(shell: Shell, options: tuple) -> None:
    shell.start_cluster([HostSpec()] * 3, ha=True)
    job = shell.submit("--array", "0-2", "--prefer-spread", "node", "--artifact", "model", *options, "--", "work")
    runs = running(shell, job, 3)
    (run,) = (run for run in runs if run.host == "n1")
    write(shell, run, model=1)
    shell.advance(30)
    began_s = shell.cluster.clock.now_s
    shell.cluster.hosts["n1"].power_cut()
    running(shell, job, after=runs)
    assert shell.cluster.clock.now_s - began_s < 40


@with_shell
def test_progress_that_is_only_appended_to_a_log_is_stored(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY, "--checkpoint-log", "progress")
    for text in ("1", "12"):
        write(shell, run, progress=text)
        shell.advance(30)
    assert files(shell, fail_host(shell, job, [run])[0]) == {"progress": "12"}


@with_shell
def test_equal_checkpoints_of_two_tasks_are_separate_archives(shell: Shell) -> None:
    _, runs = start(shell, *EVERY, "--array", "1-2", hosts=1, tasks=2)
    for run in runs:
        write(shell, run, model=1)
    shell.advance(30)
    assert len(archives(shell)) == 2


@with_shell
def test_rewritten_file_with_an_old_time_is_a_new_save(shell: Shell) -> None:
    job, runs = start(shell, "--resume", "--retries", 2, hosts=1)
    for step in (1, 2):
        write(shell, runs[0], model=step)
        os.utime(directory(shell, runs[0]) / "model", (0, 0))
        shell.advance(8)
        exit_with(shell, runs[0], exit_code=1)
        runs = running(shell, job, after=runs)
    assert files(shell, runs[0]) == {"model": "2"}


@with_shell
def test_write_after_the_stop_signal_does_not_count_if_the_clock_is_set_back(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = shell.submit(*EVERY, "--artifact", "*", "--stop-grace", "30s", "--", "stubborn")
    (run,) = running(shell, job)
    for _ in range(2):
        write(shell, run, model="whole")
        shell.advance(30)
    shell.ok("job", "requeue", job)
    shell.advance(1)
    shell.cluster.hosts[run.host].clock_error_s = -5
    write(shell, run, model="cut")
    assert files(shell, running(shell, job, after=[run])[0]) == {"model": "whole"}


@with_shell
def test_checkpoints_continue_after_a_time_limit_that_was_raised(shell: Shell) -> None:
    job, (run,) = start(shell, *EVERY, "--time", "30s", "--stop-grace", "1s", hosts=1)
    shell.ok("job", "update", job, "--time", "1h")
    shell.advance(40)
    write(shell, run, model=1)
    shell.advance(30)
    assert "checkpoint" in shell.task(job)


@with_shell
def test_task_that_receives_too_many_artifacts_runs_and_names_the_problem(shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(live_artifacts, "ENTRIES_MAX", 1)
    shell.start_cluster([HostSpec()])
    for name in "ab":
        (shell.home / name).touch()
    job = shell.submit(*EVERY, "--artifact", "*", "--upload", "a", "--upload", "b", "--", "work")
    shell.advance(10)
    assert "more than 1 files" in shell.task(job)["checkpoint_problem"]


@with_shell
def test_error_of_the_runtime_is_the_tasks_result_and_no_internal_error(shell: Shell, monkeypatch) -> None:
    async def fail(*_: object) -> None:
        raise ContainerError("its supervisor is gone")

    monkeypatch.setattr(SimulatedRuntime, "wait", fail)
    shell.start_cluster([HostSpec()])
    job = shell.submit(*EVERY, "--artifact", "*", "--", "work")
    shell.advance(5)
    assert "its supervisor is gone" in shell.ok("job", "show", job).out


@with_shell
def test_checkpoint_that_does_not_fit_is_tried_only_once_in_each_interval(shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(checkpoints, "pack_labelled", pack := Mock(wraps=checkpoints.pack_labelled))
    job, (run,) = start(shell, *EVERY, hosts=1, config={"files": {"quota_bytes": 100}})
    write(shell, run, model=1)
    shell.advance(60)
    assert "checkpoint" not in shell.task(job)
    assert pack.call_count in (2, 3, 4)


@with_shell
def test_save_whose_files_were_overwritten_is_read_only_once(shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(live_artifacts, "PINS_MAX", 0)  # The agent would copy such small files.
    shell.start_cluster([HostSpec()])
    job = shell.submit("--artifact", "*.pt", "--checkpoint-every", "60s", "--", "work")
    (run,) = running(shell, job)
    write(shell, run, model_pt=1, optimizer_pt=1)
    eventually("a checkpoint is stored", lambda: shell.advance(1) or "checkpoint" in shell.task(job))
    monkeypatch.setattr(checkpoints, "pack_labelled", pack := Mock(wraps=checkpoints.pack_labelled))
    write(shell, run, model_pt=2, optimizer_pt=2)
    shell.advance(10)
    write(shell, run, model_pt=33)
    with (directory(shell, run) / "staged").open("w"):
        shell.advance(70)
    assert pack.call_count == 1


@with_shell
def test_rank_with_a_small_shard_keeps_it_if_the_gang_fails_during_its_second_save(shell: Shell) -> None:
    job, runs = start(shell, *EVERY, "--nodes", 2, "--retries", 1, tasks=2)
    for rank, run in enumerate(runs):
        write(shell, run, shard=f"{rank}:1")
    shell.advance(30)
    write(shell, runs[0], shard="0:2")
    exit_with(shell, runs[0], exit_code=1)
    assert [files(shell, run)["shard"] for run in running(shell, job, 2, after=runs)] == ["0:1", "1:1"]
