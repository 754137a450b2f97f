"""A preempted job that was submitted with --no-requeue is shown as in Slurm."""

import pytest

from fofoca_cli.slurm.job_listing import lines


@pytest.mark.parametrize("array", ["", "0"])
@pytest.mark.parametrize(("fields", "state"), [({"preempted_unix_s": 5.0}, "PREEMPTED"), ({}, "NODE_FAIL")])
def test_state_distinguishes_preemption_from_node_failure(array: str, fields: dict[str, float], state: str) -> None:
    task = {"index": 0, "state": "lost", "node": "n1", **fields}
    (line,) = lines({"id": 1001, "state": "lost", "asked": {"array": array}, "listed": [task]})
    assert line.state == state
