"""Real containers share two GPUs, whose driver is the stub of NVML."""

import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.end_to_end.command_line import CommandLine
from tests.end_to_end.stub_lab import stub_lab
from tests.node.host.nvml_stub import StubDriver
from tests.waiting import eventually

pytestmark = [pytest.mark.lxc, pytest.mark.root]
GIB = 1 << 30
TASK = "trap 'exit 1' USR1; echo /dev/nvidia[0-9] $CUDA_VISIBLE_DEVICES $FOFOCA_GPU_MEMORY_BYTES; sleep 600 & wait"


@pytest.fixture
def stub(fofoca: CommandLine, tmp_path: Path) -> Iterator[StubDriver]:
    with stub_lab(fofoca, tmp_path, 2, memory=80 * GIB) as stub:
        # Jobs with an image avoid the GPUs that only the driver lists.
        config = Path(f"/run/fofoca-lab-{fofoca.lab}/n1.toml")
        gpus = 'extra = { gpu = ["/dev/nvidia0", "/dev/nvidia1"] }'
        config.write_text(config.read_text().replace("[resources]\n", f"[resources]\n{gpus}\n"))
        fofoca.ok("lab", "kill", "n1")
        fofoca.ok("lab", "start", "n1")
        yield stub


def pid_on_node(process: psutil.Process) -> int:
    """Return a process's pid in the namespace of its lab node."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("NSpid:")[2].split()[1])


def test_parts_share_gpus_and_an_offender_is_stopped(fofoca: CommandLine, stub: StubDriver) -> None:
    def submit(user: CommandLine, *options: str) -> int:
        return user.submit("--cpu=50m", "--memory=16M", "--gpu-memory=8G", *options, "--", "sh", "-c", TASK, fofoca.lab)

    def states(job: int) -> Counter[tuple[str, int]]:
        return Counter((task["state"], task["attempt"]) for task in fofoca.job(job)["tasks"])

    def shells() -> dict[int, psutil.Process]:
        listed = psutil.process_iter(["cmdline"])
        own = (process for process in listed if process.info["cmdline"] == ["sh", "-c", TASK, fofoca.lab])
        return {int(process.environ()["FOFOCA_TASK_INDEX"]): process for process in own}

    job = submit(fofoca, "--array=1-16")
    eventually("all tasks run at once", lambda: states(job) == {("running", 1): 16})
    outputs = Counter(line.split(maxsplit=1)[1] for line in fofoca.ok("logs", job).out.splitlines())
    assert outputs == {f"/dev/nvidia0 0 {8 * GIB}": 10, f"/dev/nvidia1 0 {8 * GIB}": 6}

    on_second = {index: shell for index, shell in shells().items() if shell.environ()["FOFOCA_GPU"] == "1"}
    (offender, offending), (neighbour, suffering), *_ = on_second.items()
    stub.set_processes(1, {pid_on_node(offending): (75 * GIB, 100)})
    suffering.send_signal(signal.SIGUSR1)
    eventually(
        "the neighbour runs again", lambda: states(job) == {("running", 1): 14, ("running", 2): 1, ("failed", 1): 1}
    )
    assert fofoca.task(job, neighbour)["attempt"] == 2
    assert fofoca.task(job, offender)["reason"] == "out of GPU memory: the task used 76800 MiB, and requested 8192 MiB"

    token = fofoca.ok("token", "create", "ana", "--role", "user").out.strip()
    other = submit(CommandLine(fofoca.lab, {"FOFOCA_TOKEN": token}))
    explanation = fofoca.ok("job", "explain", other).out
    assert "gpu-memory" in explanation
    assert fofoca.task(other)["state"] == "pending", "the second GPU has space, but belongs to the first user"
    fofoca.ok("job", "cancel", job)
    eventually("the other user's task runs", lambda: fofoca.task(other)["state"] == "running")
