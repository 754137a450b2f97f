"""The ways in which a task can start. A test of a rule for all tasks runs against each row of `START_PATHS`.

`HomeRanges.fill` chooses between a range and individual tasks. `RangeRunner._fill` then chooses between a template and
a reused container, or returns the tasks. Services, sites and schedules submit ordinary jobs.
"""

from typing import Any, NamedTuple

from scheduler.model.task_range import ARRAY_TASKS_MIN, LONG_RUNNING_S


class StartPath(NamedTuple):
    """One way to start tasks.

    - `fields`: the fields of POST /v1/jobs that select it.
    - `tasks`: the number of tasks of such a job.
    - `run_s`: a run time with which the tasks take this path.
    - `uses_ranges`: whether the workers of a range start tasks.
    """

    name: str
    fields: dict[str, Any]
    tasks: int = 1
    run_s: float = 3.0
    uses_ranges: bool = False

    @property
    def has_address(self) -> bool:
        return self.fields.get("network") != "none"


def _array(name: str, tasks: int, run_s: float, *, uses_ranges: bool = False, **fields: Any) -> StartPath:
    return StartPath(name, {"array": f"1-{tasks}", **fields}, tasks, run_s, uses_ranges)


_SHORT_S = 0.6 * LONG_RUNNING_S
START_PATHS = (
    StartPath("single", {}),
    StartPath("gang", {"gang": {"nodes": 1, "tasks_per_node": 2}}, tasks=2),
    StartPath("gang-shared-network", {"gang": {"nodes": 1, "tasks_per_node": 2}, "network": "shared"}, tasks=2),
    StartPath("warm-worker", {"queueing": {"worker_pool": "pool"}}),
    _array("small-array", 6, 3.0),
    _array("small-array-reused", 6, 3.0, reuse=True, network="none"),
    _array("range-template", ARRAY_TASKS_MIN, _SHORT_S, uses_ranges=True),
    _array("range-reused", ARRAY_TASKS_MIN, _SHORT_S, uses_ranges=True, reuse=True, network="none"),
    _array("range-long-running", ARRAY_TASKS_MIN, 2 * LONG_RUNNING_S, uses_ranges=True),
    _array("range-returned", ARRAY_TASKS_MIN, _SHORT_S, networking={"publish": [{"port": 80}]}),
)
