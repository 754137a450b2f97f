"""The scheduler's data types: jobs, tasks, node reports, settings, events, actions and messages.

Start with `job.py` (`JobSpec`), `task.py` (`Allocation`, `Result`) and `report.py` (`Report`). `events.py` and
`actions.py` define the input and output of the state machine, and `messages.py` defines the protocol between nodes.
`options.py` lists every job option, and `validate.py` checks a job spec.

The public names `JobSpec`, `Report` and `Resources` are imported lazily, on first access.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from scheduler.model.job import JobSpec
    from scheduler.model.report import Report
    from scheduler.model.resources import Resources

_HOMES = {
    "JobSpec": "scheduler.model.job",
    "Report": "scheduler.model.report",
    "Resources": "scheduler.model.resources",
}

__all__ = ["JobSpec", "Report", "Resources"]


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module 'scheduler.model' has no attribute {name!r}")
    return getattr(import_module(_HOMES[name]), name)
