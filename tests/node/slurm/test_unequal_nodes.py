"""The layout of a job's tasks and steps on nodes of different sizes."""

from itertools import product

import pytest

from node.slurm.options.node_layout import fitting_layout, layout_fields
from node.slurm.options.option_parser import OptionError
from node.slurm.options.sbatch_options import SBATCH, SRUN
from node.slurm.options.steps import SlurmAllocation, step_request
from scheduler.model.layout import distribute_tasks

GIB = 1 << 30


def nodes_with(*cores):
    return [{"allocatable": {"cpu_milli": 1000 * count, "memory_bytes": count * GIB}} for count in cores]


def test_distribution_equals_taking_turns_among_nodes_with_free_slots():
    for slots in product(range(1, 5), repeat=3):
        turns = [index for turn in range(4) for index in range(3) if turn < slots[index]] + [0, 1, 2, 0]
        for tasks in range(1, len(turns) + 1):
            assert distribute_tasks(tasks, slots) == [turns[:tasks].count(index) for index in range(3)]


@pytest.mark.parametrize(
    ("line", "cores", "layout"),
    [
        ("-n6", (2, 4, 6), []),
        ("-n8", (2, 4, 6), ["2"]),
        ("-n9", (2, 4, 6), ["2", "5,4"]),
        ("-n12", (2, 4, 6), ["3", "6,4,2"]),
        ("-n13", (2, 4, 6), []),
        ("-N3 -n7", (2, 4, 6), ["3", "3,2,2"]),
        ("-N2 -n11", (2, 4, 6), []),
        ("-n6 --mem-per-cpu=2G", (2, 4, 6), ["3", "3,2,1"]),
        ("-n12 --ntasks-per-node=4", (2, 4, 6), []),
        ("-n3 -c4", (6, 6, 6), ["3"]),
    ],
)
def test_job_is_spread_unevenly_only_if_necessary(line, cores, layout):
    assert list(fitting_layout(SBATCH.parse(line.split()).values, nodes_with(*cores)).values()) == layout


def test_each_node_requests_only_its_share():
    options = {"ntasks": "7", "mem-per-cpu": "1G"}
    fields = layout_fields(options | fitting_layout(options, nodes_with(2, 3, 2)))
    groups = [
        (component["nodes"], component["cpu_milli"], component["memory_bytes"])
        for component in fields["gang"]["components"]
    ]
    assert groups == [(1, 3000, 3 * GIB), (2, 2000, 2 * GIB)]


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
