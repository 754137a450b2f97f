"""The nodes, ranks and GPUs of steps."""

import subprocess

import pytest

from fofoca_cli.slurm.options.distribution import parse_distribution
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.options.sbatch_options import SRUN
from fofoca_cli.slurm.options.step_gpus import with_visible_gpus
from fofoca_cli.slurm.options.steps import SlurmAllocation, gpus_on_nodes, step_request
from node.base.errors import InvalidValue
from node.base.notation.task_layout import NODE_GPUS_VARIABLE

JOB = {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n[1-3]", "SLURM_JOB_CPUS_PER_NODE": "4(x3)"}
RECORDED = {"SLURM_NTASKS": "6", "SLURM_TASKS_PER_NODE": "4,1(x2)"}
GPUS = {NODE_GPUS_VARIABLE: "1,4,2"}


@pytest.mark.parametrize(
    ("line", "variables", "nodes", "ranks"),
    [
        ("-N1 -n2 --relative=1", {}, (1, 2), [[0, 1]]),
        ("-N1 -n2 -x n2", {}, (0, 2), [[0, 1]]),
        ("-N2 -w n3", {}, (2, 0), [[0], [1]]),
        ("-n1 -w n3,n2", {}, (2, 1), [[0]]),
        ("-N1-3 --use-min-nodes", {}, (), [[0]]),
        ("-N1-3 -n5 --use-min-nodes", {}, (), [[0, 1, 2], [3, 4]]),
        ("-N1-9", {}, (), [[0], [1], [2]]),
        ("-N2 -n6 -m plane=2", {}, (), [[0, 1, 4], [2, 3, 5]]),
        ("-m arbitrary -w n3,n1,n3", {}, (2, 0), [[0, 2], [1]]),
        ("", RECORDED, (0, 1, 2), [[0, 1, 2, 3], [4], [5]]),
        ("-n1 --gpus=2", GPUS, (1, 2), [[0]]),
        ("-n1 --gres=gpu:3", GPUS, (1,), [[0]]),
    ],
)
def test_step_gets_its_nodes_and_ranks(line, variables, nodes, ranks):
    request = step_request(SRUN.parse(line.split()), SlurmAllocation.read(JOB | variables))
    assert (request.nodes, request.ranks) == (nodes, ranks)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("-w n1 -x n1", "n1 both required and excluded"),
        ("-x n[1-3]", "leaves none"),
        ("-N2 --relative=2", "--relative=2 leaves 1"),
        ("-n13", "More processors"),
        ("-n3 -m arbitrary -w n1,n2", "2 entries for 3 tasks"),
    ],
)
def test_step_that_the_job_cannot_provide_is_refused(line, message):
    with pytest.raises(OptionError, match=message):
        step_request(SRUN.parse(line.split()), SlurmAllocation.read(JOB))


def test_distribution_gets_its_defaults():
    assert parse_distribution("*:*:*,Pack").name == "block:cyclic:cyclic,pack"
    with pytest.raises(InvalidValue):
        parse_distribution("plane=0")


@pytest.mark.parametrize(
    ("line", "expected"), [("-n7 --gpus-per-task=1", "a a b c d a b"), ("-n3 --gpus=6", "a a,b,c a,b")]
)
def test_tasks_get_their_own_gpus_on_unequal_nodes(line, expected):
    parsed = SRUN.parse(line.split())
    allocation = SlurmAllocation.read(JOB | GPUS)
    nodes = gpus_on_nodes(parsed, step_request(parsed, allocation), allocation)
    masks = [(1 << node.wanted) - 1 for node in nodes]
    command = with_visible_gpus(["printenv", "CUDA_VISIBLE_DEVICES"], parsed.values, nodes, masks)
    visible = []
    for position, node in enumerate(nodes):
        variables = {"SLURM_NODEID": str(position), "CUDA_VISIBLE_DEVICES": ",".join("abcd"[: node.of_node])}
        for task in range(node.tasks):
            visible += subprocess.check_output(command, env=variables | {"SLURM_LOCALID": str(task)}, text=True).split()
    assert visible == expected.split()
