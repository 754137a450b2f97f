"""The scheduler's data types: jobs, tasks, node reports, settings, events, actions and messages.

Start with `job.py` (`JobSpec`), `task.py` (`Allocation`, `Result`) and `report.py` (`Report`). `events.py` and
`actions.py` define the input and output of the state machine, and `messages.py` defines the protocol between nodes.
`options.py` lists every job option, and `validate.py` checks a job spec.

The public names `JobSpec`, `Report` and `Resources` are imported lazily, on first access.
"""

lazy from scheduler.model.job import JobSpec
lazy from scheduler.model.report import Report
lazy from scheduler.model.resources import Resources

__all__ = ["JobSpec", "Report", "Resources"]
