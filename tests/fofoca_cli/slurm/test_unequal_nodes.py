"""The layout of steps on nodes of different sizes."""

from itertools import product

import pytest

from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.options.sbatch_options import SRUN
from fofoca_cli.slurm.options.steps import SlurmAllocation, step_request
from scheduler.model.layout import distribute_tasks


def test_distribution_equals_taking_turns_among_nodes_with_free_slots():
    for slots in product(range(1, 5), repeat=3):
        turns = [index for turn in range(4) for index in range(3) if turn < slots[index]] + [0, 1, 2, 0]
        for tasks in range(1, len(turns) + 1):
            assert distribute_tasks(tasks, slots) == [turns[:tasks].count(index) for index in range(3)]


@pytest.mark.parametrize(
    ("line", "nodes", "ranks"),
    [
        ("", (), [[0], [1], [2]]),
        ("-n7", (0, 1, 2), [[0], [1, 2], [3, 4, 5, 6]]),
        ("-n7 -m cyclic", (0, 1, 2), [[0], [1, 3], [2, 4, 5, 6]]),
        ("-N2 -n5", (0, 2), [[0], [1, 2, 3, 4]]),
        ("-w n1,n3 -n4", (0, 2), [[0], [1, 2, 3]]),
        ("-c1", (0, 1, 2), [[0], [1, 2], [3, 4, 5, 6]]),
        ("--ntasks-per-node=2", (0, 1, 2), [[0, 1], [2, 3], [4, 5]]),
    ],
)
def test_step_follows_the_cores_of_each_node(line, nodes, ranks):
    variables = {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n[1-3]", "SLURM_JOB_CPUS_PER_NODE": "1,2,4"}
    request = step_request(SRUN.parse([*line.split(), "true"]), SlurmAllocation.read(variables))
    assert (request.nodes, request.ranks) == (nodes, ranks)


def test_task_limit_applies_to_the_largest_share():
    variables = {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n[1-2]", "SLURM_JOB_CPUS_PER_NODE": "1,192"}
    with pytest.raises(OptionError, match="at most 4096 tasks"):
        step_request(SRUN.parse(["-n8192", "true"]), SlurmAllocation.read(variables))
