"""The usage of a real container's GPU travels from the stub of NVML to its result, and idleness to its events."""

import csv
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import DEFAULT_LAB, CommandLine, eventually
from tests.end_to_end.stub_lab import stub_lab
from tests.node.host.nvml_stub import StubDriver

pytestmark = [pytest.mark.lxc, pytest.mark.root]
GIB = 1 << 30


@pytest.fixture
def fofoca(lab_name: str) -> CommandLine:
    return CommandLine(lab_name, dict(DEFAULT_LAB))


@pytest.fixture
def stub(fofoca: CommandLine, tmp_path: Path) -> Iterator[StubDriver]:
    with stub_lab(fofoca, tmp_path, 2) as stub:
        yield stub


def test_busy_gpu_is_measured_and_idle_one_is_cancelled(fofoca: CommandLine, stub: StubDriver) -> None:
    stub.set(0, utilization=80, used=6 * GIB, power=300_000)
    fofoca.ok("settings", "set", "partition/main", "default=true", "gpu_idle_notice=1s", "gpu_idle_cancel=1s")
    job = fofoca.submit("--cpu=50m", "--memory=16M", "--gpus=2", "--stop-grace=0s", "--", "sleep", "600")

    result = eventually("the task is cancelled", lambda: fofoca.task(job)["result"])
    assert fofoca.task(job)["reason"] == "GPU 1 of n1 idle for over 1s, and for 1s after the notice"
    assert fofoca.ok("events", "--json", job).out.count("task.gpu-idle") == 1
    watts = result["gpu"]["energy_joules"] / (result["ended_unix_s"] - result["started_unix_s"])
    assert watts == pytest.approx(375, abs=1)
    assert fofoca.nodes()["n1"]["gpu_load"] == {"utilization": 0.4, "used_memory_bytes": 6 * GIB, "power_watts": 375}
    (row,) = csv.DictReader(fofoca.ok("job", "history").out.splitlines())
    assert (row["gpu_utilization"], row["gpu_memory_peak_bytes"]) == ("0.4", str(6 * GIB))
