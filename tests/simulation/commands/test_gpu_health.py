"""A failed GPU is withdrawn, its task runs again without using a retry, and jobs wait for its return.

A child process cannot run in virtual time, so these tests supply its readings. `test_nvidia_driver.py` runs it.
"""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.host.devices import nvidia_driver
from node.host.devices.nvidia_driver import Gpu, NvidiaDriver, Reading
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

LOST = "the driver has lost it"


class Gpus:
    def __init__(self, directory: Path) -> None:
        self.gpus = [Gpu(f"GPU-{minor}", minor, "NVIDIA H200", memory_bytes=140 << 30) for minor in range(2)]
        self.cpu_s = 0.0
        self.xids: list[tuple[str, int]] = []
        for gpu in self.gpus:
            (directory / f"nvidia{gpu.minor}").symlink_to(os.devnull)
        files = [f"/dev/..{directory}/nvidia{gpu.minor}" for gpu in self.gpus]
        self.host = HostSpec(config={"resources": {"extra": {"gpu": " ".join(files)}}})

    def set(self, minor: int, **values: object) -> None:
        self.gpus[minor] = replace(self.gpus[minor], **values)

    async def read(self) -> Reading:
        xids, self.xids = self.xids, []
        return Reading(tuple(self.gpus), tuple(xids), cpu_s=self.cpu_s)


@pytest.fixture
def gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Gpus:
    gpus = Gpus(tmp_path)
    monkeypatch.setattr(nvidia_driver, "DRIVER_FILES", (tmp_path,))
    monkeypatch.setattr(NvidiaDriver, "_read", gpus.read)
    return gpus


def start_task(shell: Shell, gpus: Gpus) -> int:
    shell.start_cluster([gpus.host, HostSpec()])
    job = shell.submit("--image", "busybox", "--gpus", "1", "--", "serve")
    shell.wait_for_task(job, "running")
    return job


@pytest.mark.parametrize("exits_first", [False, True])
@with_shell
def test_task_of_a_failed_gpu_runs_again_without_a_retry(shell: Shell, gpus: Gpus, exits_first: bool) -> None:
    job = start_task(shell, gpus)
    gpus.set(0, failure=LOST)
    if exits_first:
        shell.finish(job, 1)
    shell.advance(60)
    assert [run.attempt for run in shell.running(job)] == [2]
    assert f"gpu 0 of n1 failed: {LOST}" in shell.output(f"fofoca events {job}")
    assert [gpu["state"] for gpu in shell.api().list_node_gpus("n1").json()] == ["withdrawn", "allocated"]


@with_shell
def test_job_waits_for_a_withdrawn_gpu(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([gpus.host])
    gpus.set(0, failure=LOST)
    gpus.set(1, utilization_percent=93, power_milliwatts=410_000)
    shell.advance(40)
    assert "1 gpu withdrawn" in shell.output("fofoca node ls")
    assert "n1 has withdrawn a GPU" in shell.run("fofoca cluster").out
    rows = [" ".join(line.split()) for line in shell.output("fofoca node show n1").splitlines()]
    assert rows[-2:] == [f"0 h200 withdrawn 140G {LOST}", "1 h200 free 93% 140G 410 W"]
    job = int(shell.login("ana").output("sbatch --parsable --gres=gpu:h200:2 --wrap true"))
    shell.advance(120)
    assert "at most 1 free, 1 withdrawn" in shell.output(f"fofoca job show {job}")
    gpus.set(0, failure="")
    shell.advance(40)
    assert [run.attempt for run in shell.running(job)] == [1]
    events = shell.output("fofoca events --kind device")
    assert (events.count(f"gpu 0 is withdrawn: {LOST}"), events.count("gpu 0 is offered again")) == (1, 1)


@with_shell
def test_fault_of_a_program_is_an_event_and_withdraws_nothing(shell: Shell, gpus: Gpus) -> None:
    job = start_task(shell, gpus)
    gpus.xids = [("GPU-0", 31), ("GPU-1", 63)]
    shell.finish(job, 1)
    shell.wait_for_task(job, "failed")
    shell.advance(5)
    events = shell.output(f"fofoca events {job}")
    assert "gpu 0 of n1 reported Xid 31, which usually means an invalid memory access" in events
    assert "Xid 63" not in events
    assert "gpu 1 of n1 reported Xid 63" in shell.output("fofoca events --kind device")
    assert "withdrawn" not in shell.output("fofoca node ls")


def states(shell: Shell) -> list[str]:
    return [gpu["state"] for gpu in shell.api().list_node_gpus("n1").json()]


@with_shell
def test_cordoned_gpu_keeps_its_task_and_gets_no_new_one(shell: Shell, gpus: Gpus) -> None:
    running = start_task(shell, gpus)
    other = shell.at("n2")
    other.output("fofoca node cordon n1 --gpu 0 --reason 'noisy fan'")
    waiting = shell.submit("--image", "busybox", "--gpus", "2", "--", "serve")
    shell.advance(30)
    assert (states(shell), [run.attempt for run in shell.running(running)]) == (["cordoned", "free"], [1])
    assert f"{running}.0 cordoned by admin: noisy fan" in " ".join(other.output("fofoca node show n1").split())
    assert "other cordoned by" in " ".join(other.with_token("ana").output("fofoca node show n1").split())
    assert "noisy fan" in other.output("fofoca node ls --wide")
    assert "withdrawn a GPU" not in other.run("fofoca cluster").out
    reason = "gres/gpu(IDX:0)(cordoned by admin: noisy fan)"
    assert other.output("sinfo -Rh -o '%N %E %G'").strip() == f"n1 {reason} gpu:h200:2"
    assert other.output("sinfo -h -n n1 -O gresused").strip() == "gpu:h200:0"
    assert f"DrainedTRES={reason}" in other.output("scontrol show node n1")
    shell.finish(running)
    other.output("fofoca node uncordon n1")
    shell.advance(60)
    assert not shell.running(waiting)
    other.output("fofoca node uncordon n1 --gpu GPU-0")
    shell.wait_for_task(waiting, "running")
    shell.advance(5)
    assert other.output("sinfo -Rh") == ""
    events = shell.output("fofoca events --kind device")
    assert "gpu 0 is withdrawn: cordoned by admin: noisy fan" in events
    assert "gpu 0 is offered again" in events


@with_shell
def test_cordon_follows_its_gpu_through_a_restart_and_a_renumbering(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([gpus.host])
    shell.output("scontrol update TresName=gres/gpu NodeName=n1 Index=0-1 Action=Drain Reason=ecc")
    shell.output("scontrol update TresName=gres/gpu NodeName=n1 Uuid=GPU-1 Action=Resume")
    assert states(shell) == ["cordoned", "free"]
    shell.cluster.hosts["n1"].stop()
    shell.advance(20)
    gpus.set(0, uuid="GPU-1")
    gpus.set(1, uuid="GPU-0")
    shell.start_hosts("n1")
    assert states(shell) == ["free", "cordoned"]
    shell.advance(5)
    assert "gpu 1 is withdrawn: cordoned by admin: ecc" in shell.output("fofoca events --kind device")


@pytest.mark.parametrize(
    ("user", "command", "error"),
    [
        ("root", "fofoca node cordon n1 --gpu 0,2", "Node n1 has no GPU '2'. Use a UUID or one of the numbers 0, 1."),
        ("root", "fofoca node cordon n1 --gpu ''", "Node n1 has no GPU ''."),
        ("root", "fofoca node cordon n2 --gpu 0", "It lists no GPU devices."),
        ("root", "scontrol update TresName=cpu NodeName=n1 Index=0 Action=Drain", "Use TresName=gres/gpu"),
        ("root", "scontrol update TresName=gres/gpu NodeName=n1 Action=Drain", "either Index= or Uuid="),
        ("ana", "fofoca node cordon n1 --gpu 0", "operator"),
    ],
)
@with_shell
def test_rejected_cordon_changes_nothing(shell: Shell, gpus: Gpus, user: str, command: str, error: str) -> None:
    shell.start_cluster([gpus.host, HostSpec()])
    result = (shell if user == "root" else shell.login(user)).run(command)
    assert (result.code != 0, error in result.err) == (True, True), result.err
    shell.advance(10)
    assert shell.output("sinfo -Rh") == ""


@with_shell
def test_gpu_of_an_unreachable_node_cannot_be_cordoned(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([HostSpec(), gpus.host])
    shell.cluster.hosts["n2"].stop()
    shell.advance(20)
    assert "n2" in shell.run("fofoca node cordon n2 --gpu 0").err
    shell.start_hosts("n2")
    shell.advance(30)
    assert shell.output("sinfo -Rh") == ""


@with_shell
def test_parts_continue_on_a_cordoned_gpu_and_all_leave_a_failed_one(shell: Shell, gpus: Gpus) -> None:
    shell.start_cluster([gpus.host])
    jobs = [shell.submit("--image", "busybox", "--gpu-memory", "60G", "--", "serve") for _ in range(2)]
    shell.advance(10)
    shell.output("fofoca node cordon n1 --gpu 0,1")
    gpus.xids = [("GPU-0", 31)]
    shell.advance(30)
    waiting = shell.submit("--image", "busybox", "--gpu-memory", "1G", "--", "serve")
    shell.advance(10)
    assert f"{jobs[0]}.0 (60G), {jobs[1]}.0 (60G)" in shell.output("fofoca node show n1")
    assert "2 withdrawn" in shell.output(f"fofoca job show {waiting}")
    assert "in one of the programs that share it" in shell.output(f"fofoca events {jobs[0]}")
    shell.output("fofoca node uncordon n1 --gpu 1")
    gpus.set(0, failure=LOST)
    shell.advance(60)
    assert [run.attempt for job in (*jobs, waiting) for run in shell.running(job)] == [2, 2, 1]
    assert [len(gpu["tasks"]) for gpu in shell.api().list_node_gpus("n1").json()] == [0, 3]


@with_shell
def test_task_on_a_cordoned_gpu_leaves_the_other_gpu_usable(shell: Shell, gpus: Gpus) -> None:
    start_task(shell, gpus)
    shell.output("fofoca node cordon n1 --gpu 0")
    shell.advance(10)
    job = shell.submit("--image", "busybox", "--gpus", "1", "--", "serve")
    shell.wait_for_task(job, "running", attempt=1)
    assert states(shell) == ["cordoned", "allocated"]


@with_shell
def test_second_failure_is_noticed_soon_even_if_the_driver_starts_slowly(shell: Shell, gpus: Gpus) -> None:
    gpus.cpu_s = 3.0
    gpus.set(0, failure=LOST)
    job = start_task(shell, gpus)
    gpus.set(1, failure=LOST)
    shell.advance(40)
    assert not shell.running(job)


@with_shell
def test_slow_driver_is_started_rarely_while_the_gpus_are_free(shell: Shell, gpus: Gpus) -> None:
    gpus.cpu_s = 3.0
    shell.start_cluster([gpus.host])
    gpus.set(0, failure=LOST)
    shell.advance(300)
    assert states(shell) == ["free", "free"]
    shell.advance(100)
    assert states(shell) == ["withdrawn", "free"]


@with_shell
def test_gpu_cordon_needs_cluster_version_11(shell: Shell, gpus: Gpus, monkeypatch: pytest.MonkeyPatch) -> None:
    shell.start_cluster([gpus.host])
    monkeypatch.setattr(shell.cluster.hosts["n1"].parts.driver.machine.version, "_number", 10)
    assert "needs cluster version 11" in shell.run("fofoca node cordon n1 --gpu 0").err
    assert states(shell) == ["free", "free"]
