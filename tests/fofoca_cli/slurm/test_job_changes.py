"""`scontrol update` gives the same job as a submission with the new values."""

import json

import msgspec
import pytest

from fofoca_cli.slurm.options.job_changes import change_body
from node.api.jobs.update_job import UpdateBody, apply_update
from node.api.schema import render
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from tests.fofoca_cli.slurm.submissions import submitted


def updated(options: str, **fields: str) -> JobSpec:
    spec = submitted(options)
    body = change_body(fields, msgspec.to_builtins(render.request_summary(spec)), 4)
    return apply_update(spec, msgspec.json.decode(json.dumps(body), type=UpdateBody))


@pytest.mark.parametrize(("before", "after"), [(1, 2), (4, 1), (2, 3)])
@pytest.mark.parametrize(
    "options",
    [
        "", "-n 8", "-n 7 -c 2 --mem=1G", "-n 8 --mem-per-cpu=1G", "--ntasks-per-node=4", "-n 8 -O", "-n 8 --mem=0",
        "-n 8 --gpus-per-task=a100:1", "--gpus=8 --cpus-per-gpu=2 --mem-per-gpu=1G", "-n 4 --gres=gpu:2", "--exclusive",
    ],
)  # fmt: skip
def test_updating_node_count_matches_submission(options: str, before: int, after: int) -> None:
    assert updated(f"-N {before} {options}", NumNodes=str(after)) == submitted(f"-N {after} {options}")


def test_updating_task_count_matches_submission() -> None:
    assert updated("-N 3 -c 2", NumNodes="2-2", NumTasks="6") == submitted("-N 2 -n 6 -c 2")


def test_num_cpus_is_total_over_nodes_and_memory_may_be_per_cpu() -> None:
    request = updated("-N 2", NumCPUs="8", MinMemoryCPU="100").request
    assert (request.cpu_milli, request.memory_bytes) == (4000, 400 << 20)


def test_dependencies_are_replaced_entirely() -> None:
    for before in ("afterok:1001?afterok:2001", "singleton"):
        assert updated(f"-d {before}", Dependency="after:3001+5").queueing == submitted("-d after:3001+5").queueing
        assert updated(f"-d {before}", Dependency="").queueing == submitted("").queueing


@pytest.mark.parametrize("nodes", ["0", "3"])
def test_node_count_must_be_between_one_and_task_count(nodes: str) -> None:
    with pytest.raises(InvalidSpec, match=r"gang\.nodes"):
        updated("-n 2", NumNodes=nodes)
