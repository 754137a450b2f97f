"""A preempted job that was submitted with --no-requeue is shown as in Slurm."""

import pytest

from fofoca_cli.slurm.job_listing import lines


@pytest.mark.parametrize("array", ["", "0"])
@pytest.mark.parametrize(
    ("reason", "state"), [("preempted on n1 for job 2001 (tier 10)", "PREEMPTED"), ("n1 is lost", "NODE_FAIL")]
)
def test_state_distinguishes_preemption_from_node_failure(array: str, reason: str, state: str) -> None:
    task = {"index": 0, "state": "lost", "node": "n1", "reason": reason}
    (line,) = lines({"id": 1001, "state": "lost", "asked": {"array": array}, "listed": [task]})
    assert line.state == state


def test_preemption_is_recognized_whatever_the_reason_says() -> None:
    task = {"index": 0, "state": "lost", "node": "n1", "reason": "other words", "preempted_unix_s": 5.0}
    (line,) = lines({"id": 1001, "state": "lost", "asked": {}, "listed": [task]})
    assert line.state == "PREEMPTED"
