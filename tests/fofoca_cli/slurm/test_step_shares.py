"""Concurrent steps share a job by each node's free cores, GPUs and memory, and their usage is recorded."""

import sys
from types import SimpleNamespace

import pytest

from fofoca_cli.slurm.commands import step, step_claim
from fofoca_cli.slurm.commands.step_control import StepControl
from fofoca_cli.slurm.commands.step_usage import StepUsage
from fofoca_cli.slurm.options.sbatch_options import SRUN
from fofoca_cli.slurm.options.steps import SlurmAllocation, step_request
from node.containers.runtime import steps

UNEVEN = {
    "FOFOCA_NODES": "n1,n2",
    "SLURM_JOB_NODELIST": "n[1-2]",
    "SLURM_JOB_CPUS_PER_NODE": "8,4",
    "SLURM_FOFOCA_GPUS_PER_NODE": "4,2",
    "SLURM_MEM_PER_CPU": "100",
}
BUSY_TASK = "import os; held = b'x' * (50 << 20); open('/dev/zero', 'rb').read(8 << 20); sum(range(3_000_000))"


@pytest.fixture
def claim(job, monkeypatch):
    """Return a function that claims a step of an uneven job, as the Python srun does."""
    variables = job.environment | UNEVEN
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(step_claim, "PROGRAM", str(job.program))
    allocation = SlurmAllocation.read(variables)
    claims = []

    def claim(line):
        parsed = SRUN.parse(line.split())
        control = StepControl(parsed)
        request = step_request(parsed, allocation)
        claims.append(step._claim(SimpleNamespace(local_index=0), allocation, parsed, request, "name", control))
        return claims[-1]

    yield claim
    for unreleased in claims:
        if unreleased._process.poll() is None:
            unreleased.release(0)


@pytest.mark.parametrize(
    ("lines", "tasks", "gpu_masks"),
    [
        (["-n6", "-n6"], [[3, 3], [5, 1]], [[0, 0], [0, 0]]),
        (["-n3 -c2", "-n3 -c2"], [[2, 1], [2, 1]], [[0, 0], [0, 0]]),
        (["-n6 --mem-per-cpu=100", "-n6 --mem-per-cpu=100"], [[3, 3], [5, 1]], [[0, 0], [0, 0]]),
        (["-n3 --gpus-per-task=1", "-n3 --gpus-per-task=1"], [[2, 1], [2, 1]], [[0b11, 0b1], [0b1100, 0b10]]),
        (["-n2 --gpus=3", "-n2 --gpus=3"], [[1, 1], [1, 1]], [[0b11, 0b1], [0b1100, 0b10]]),
        (["-n1 -w n2 --gpus=1", "-n4 --gpus-per-task=1"], [[1], [3, 1]], [[0b1], [0b111, 0b10]]),
        (["-n1 -w n2 --gpus=1", "-n2 --gpus=4"], [[1], [1, 1]], [[0b1], [0b111, 0b10]]),
    ],
)
def test_steps_run_together_on_the_free_resources(claim, lines, tasks, gpu_masks):
    claims = [claim(line) for line in lines]
    assert [granted.request.tasks_per_node for granted in claims] == tasks
    assert [granted.gpu_masks for granted in claims] == gpu_masks


def test_uneven_step_is_listed_once_and_releases_all_nodes(job, claim):
    first = claim("-n6")
    second = claim("-n6")
    assert [(listed.id, listed.nodes) for listed in steps.read(job.list)] == [(0, (0, 1)), (1, (0, 1))]
    second.release(0, StepUsage(4000, 1000, 2048, 1, 6144, 5000, 70))
    assert claim("-n6").request.tasks_per_node == [5, 1]
    first.release(0)
    unmeasured, measured, _ = steps.read(job.list)
    assert (unmeasured.peak_bytes, unmeasured.details) == (0, None)
    assert (measured.cpu_s, measured.peak_bytes) == (4.0, 2 << 20)
    assert measured.details == steps.StepDetails(1.0, pytest.approx(1 << 20, rel=1e-4), 1, 5000, 70)


@pytest.mark.parametrize("options", [[], ["--time=10"]], ids=["C", "Python"])
def test_usage_of_a_step_is_recorded(job, options):
    assert job(*options, "-n2", sys.executable, "-c", BUSY_TASK)[0] == 0
    (listed,) = steps.read(job.list)
    assert 0 < listed.details.system_s < listed.cpu_s
    assert 50 << 20 < listed.details.mean_peak_bytes <= listed.peak_bytes
    assert 8 << 20 < listed.details.read_bytes < 16 << 20


def test_running_step_is_sampled(job):
    assert job.start(sys.executable, "-uc", f"{BUSY_TASK}; print(); input()").stdout.readline()
    usage = StepUsage.parse(job("--sample", "0")[1][0])
    assert usage.cpu_ms > 0
    assert usage.peak_kb > 50 << 10
    assert StepUsage.parse(job("--sample", "1")[1][0]) == StepUsage()
