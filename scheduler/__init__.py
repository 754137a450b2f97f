"""The scheduling logic of one node, as a pure state machine without I/O or a clock.

`Scheduler` receives events and returns ledger changes and actions. `SchedulerConfig` holds its settings. Every node
plays three roles, which communicate only through messages:

- `home/` owns the records of the jobs that this node accepted.
- `queue/` orders the waiting jobs of the whole cluster while this node is the queue leader.
- `executor/` admits and tracks the tasks that run on this node.

Start with `scheduler.py`, which dispatches every event and message, and with the types in `model/`.

The public names are imported lazily, so that a program which needs one submodule loads only that submodule.
"""

lazy from scheduler.model.config import SchedulerConfig
lazy from scheduler.scheduler import Scheduler

__all__ = ["Scheduler", "SchedulerConfig"]
