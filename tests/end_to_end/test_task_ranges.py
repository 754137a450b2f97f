"""Short array tasks that real workers run from ranges behave like individual tasks, even when processes are killed."""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

SMALL = ("--cpu", "1", "--memory", "32M")


class Arrays:
    def __init__(self, fofoca: CommandLine, runtime: str) -> None:
        self.fofoca = fofoca
        self.runtime = runtime
        self.data = Path(f"/var/lib/fofoca-lab-{fofoca.lab}")

    def submit(self, count: int, *words: object, line: str = "") -> int:
        shared = ("--image", "busybox", "--reuse") if self.runtime == "lxc" else ()
        command = ("--", "sh", "-c", f"I=$FOFOCA_TASK_INDEX; {line}") if line else ()
        return self.fofoca.submit(*SMALL, *shared, "--array", f"0-{count - 1}", *words, *command)

    def wait_for_tasks(self, job: int) -> list[dict]:
        self.fofoca("wait", job)
        eventually("no range is left", lambda: not list(self.data.glob("n*/ranges/*")))
        return self.fofoca.job(job)["tasks"]

    def output(self, job: int, index: int, *words: str) -> str:
        return self.fofoca.ok("logs", f"{job}.{index}", *words).out

    def workers(self, job: int) -> list[int]:
        """Return the PIDs of the job's range workers, including workers that now supervise a long-running task."""
        pids = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                words = path.read_bytes()
                if f"--range\0{self.data}/".encode() in words and f"/ranges/{job}.".encode() in words:
                    pids.append(int(path.parent.name))
        return pids

    def kill_worker(self, job: int) -> bool:
        """Kill the job's newest worker, and return whether there was one."""
        for pid in sorted(self.workers(job), reverse=True):
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                # Until it calls exec, a plain task has its worker's command line, but no children.
                if (self.runtime == "lxc" or process.children()) and "--range" in process.cmdline():
                    process.kill()
                    return True
        return False


@pytest.fixture(scope="module", params=["process", "lxc"])
def arrays(fofoca: CommandLine, request: pytest.FixtureRequest) -> Iterator[Arrays]:
    fofoca.ok("lab", "up", "--nodes", 2, "--cpu", 2, "--runtime", request.param)
    yield Arrays(fofoca, request.param)
    fofoca.ok("lab", "down")


def test_range_task_has_same_environment_and_its_own_output_and_exit_code(arrays: Arrays) -> None:
    line = """echo $I; env | grep -Ev 'JOB_?ID|NODE|HOSTNAME|RESULT|^SLURM_.*(COUNT|MAX|PID|TIME|ADDR)=' | sort
        id; pwd; umask; ls /proc/self/fd; cat
        grep -E 'Sig(Blk|Ign)' /proc/self/status; echo error $I >&2; sleep 100 & exit $((I == 7 ? 3 : 0))"""
    alone, ranged = (arrays.submit(count, "--env", "A=b c", line=line) for count in (8, 60))
    arrays.wait_for_tasks(alone)
    tasks = arrays.wait_for_tasks(ranged)
    assert [(task["attempt"], task["exit_code"]) for task in tasks] == [(1, 3 * (index == 7)) for index in range(60)]
    assert arrays.output(ranged, 1).splitlines() == arrays.output(alone, 1).splitlines()
    assert arrays.output(ranged, 59).startswith("59\n")
    assert "error 7" in arrays.fofoca.ok("explain", ranged).out


def test_each_range_task_has_its_own_result(arrays: Arrays) -> None:
    line = """[ $I != 3 ] || sleep 1; case $((I % 3)) in
        0) echo "{\\"i\\": $I}" >$FOFOCA_RESULT; echo '{"i": -1}';; 1) echo "{\\"i\\": $I}"; echo late >&2;; esac"""
    job = arrays.submit(60, line=line)
    arrays.wait_for_tasks(job)
    rows = arrays.fofoca.ok("job", "results", job, "--json").json
    assert [row["i"] for row in rows] == [None if index % 3 == 2 else index for index in range(60)]
    assert not list(arrays.data.glob("n*/containers/.*result*"))


def test_long_running_range_task_becomes_regular_task_and_blocks_no_others(arrays: Arrays) -> None:
    job = arrays.submit(60, line="[ $I != 1 ] || { trap 'echo told; exit 4' TERM; echo here; sleep 600 & wait; }")
    eventually("all others are done", lambda: arrays.fofoca.job(job)["counts"].get("succeeded") == 59)
    assert arrays.workers(job), "it began in a range"
    eventually("it lasts", lambda: arrays.fofoca.task(job, 1)["state"] == "running")
    assert arrays.output(job, 1) == "here\n"
    if arrays.runtime == "lxc":
        assert arrays.fofoca.ok("exec", f"{job}.1", "--", "sh", "-c", "echo $FOFOCA_TASK_INDEX").out == "1\n"
    for node in ("n1", "n2"):
        arrays.fofoca.ok("lab", "kill", node)
        arrays.fofoca.ok("lab", "start", node)
    arrays.fofoca.ok("cancel", job)
    eventually("it has its grace", lambda: arrays.fofoca.task(job, 1)["exit_code"] == 4)
    assert arrays.output(job, 1).endswith("told\n")
    eventually("its worker has ended with it", lambda: not arrays.workers(job))
    eventually("its directory is a spare one", lambda: not list(arrays.data.glob(f"n*/containers/{job}.*")))
    there = ("--constraint", f"node={arrays.fofoca.task(job, 1)['node']}", "--cpu", "100m", "--memory", "32M")
    image = ("--image", "busybox") if arrays.runtime == "lxc" else ()
    following = arrays.fofoca.submit(*there, *image, "--array", "0-11", "--", "sleep", "1")
    assert {(task["state"], task["attempt"]) for task in arrays.wait_for_tasks(following)} == {("succeeded", 1)}


def test_time_limit_or_broken_container_affects_only_one_task(arrays: Arrays) -> None:
    breaks = "kill -9 -1" if arrays.runtime == "lxc" else "kill -9 $$"
    line = f"case $I in 0) sleep 60;; 1) {breaks}; sleep 60;; 2) exit 137;; esac"
    late, killed, exited, *others = arrays.wait_for_tasks(arrays.submit(60, "--time", "5s", line=line))
    assert (late["reason"], killed["reason"], exited["reason"]) == ("time limit", "signal 9", "exit code 137")
    assert {(task["state"], task["attempt"]) for task in others} == {("succeeded", 1)}


def test_missing_command_is_reported_for_each_range_task(arrays: Arrays) -> None:
    alone, ranged = (arrays.submit(count, "--attempts", 1, "--", "nothing") for count in (1, 50))
    (one,) = arrays.wait_for_tasks(alone)
    assert {(task["state"], task["reason"]) for task in arrays.wait_for_tasks(ranged)} == {("failed", one["reason"])}


def test_killed_workers_and_agents_lose_no_task_and_rerun_only_their_own(arrays: Arrays) -> None:
    job = arrays.submit(100, "--constraint", "node=n2", line="echo $FOFOCA_ATTEMPT; sleep 0.1")
    eventually("a worker is killed", lambda: arrays.kill_worker(job))
    eventually("others are", lambda: arrays.workers(job))
    arrays.fofoca.ok("lab", "kill", "n2")
    arrays.fofoca.ok("lab", "start", "n2")
    tasks = arrays.wait_for_tasks(job)
    assert Counter(task["state"] for task in tasks) == {"succeeded": 100}
    first = [task for task in tasks if task["attempt"] == 1]
    assert all(list(arrays.data.glob(f"n2/output/batch/*/{job}/{job}.{task['index']}.1/stdout")) for task in first)
    twice = [
        task for task in tasks if len(list(arrays.data.glob(f"n2/output/batch/*/{job}/{job}.{task['index']}.*"))) > 1
    ]
    assert len(twice) <= 1
