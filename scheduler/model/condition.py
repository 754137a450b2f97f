"""The transient condition of a task, such as its health or whether it is frozen.

The condition supplements the task's state and is not stored in the ledger. The executing node reports it on every
change, and again in each full `AllocationStatus` report. A lost update is therefore repaired by the next full report.
"""

import enum
from typing import Annotated

import msgspec

from scheduler.model.checkpoint import CheckpointReport
from scheduler.model.formatting import format_duration

TEXT_MAX = 400

Text = Annotated[str, msgspec.Meta(max_length=TEXT_MAX)]


class HealthState(enum.StrEnum):
    """The health of a task according to its checks. NONE means that the task has no health check."""

    NONE = ""
    STARTING = "starting"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"


NODE_PRESSURE = 0
"""The `FrozenFor.job` value of a task that its node froze because the node ran out of overcommitted resources."""
SUSPENDED = -1
"""The `FrozenFor.job` value of a task that an operator has suspended."""


class FrozenFor(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The higher-tier job that a task was frozen for (or `NODE_PRESSURE` or `SUSPENDED`), and since when."""

    job: int
    since_unix_s: float = 0.0


class FreezeTotals(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The number and total duration of an attempt's completed freezes for higher-tier jobs."""

    times: int = 0
    sum_s: float = 0.0


class GpuIdleness(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A task's GPUs that have been idle for long (see `executor/idle_gpus.py`)."""

    text: Text
    notice: int = 0
    """A number that rises whenever the owner must be notified. It is 0 if earlier notices cover these GPUs."""
    cancel_s: float = 0.0
    """The further idle time after the notice for which the task is cancelled, or 0 for never."""
    is_overdue: bool = False

    def describe(self) -> str:
        if not self.cancel_s:
            return self.text
        delay = format_duration(self.cancel_s)
        return f"{self.text}; unless that changes, the task is cancelled {delay} after this notice"


class Condition(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The transient status of a task, as reported by its node."""

    activity: Text = ""
    """The setup step that the node is performing before the task runs."""
    health: HealthState = HealthState.NONE
    why: Text = ""
    """The output of the last failed health check."""
    frozen: bool = False
    frozen_for: FrozenFor | None = None
    """Set if the task was frozen by preemption rather than by its owner."""
    freeze_totals: FreezeTotals | None = None
    """The totals of completed freezes by preemption, or None if there were none."""
    uses_image_check: bool = False
    """Whether `health` comes from the image's built-in health check."""
    checkpoint: CheckpointReport | None = None
    oom_kills: int = 0
    """The number of the task's processes that the kernel has killed for lack of memory."""
    idleness: GpuIdleness | None = None


NO_CONDITION = Condition()
AWAITING_GANG = "waiting for the other nodes of the gang"
"""The activity of a member that is set up. Homes compare it, so it must not change."""


def shorten_text(text: str) -> str:
    """Truncate a text to `TEXT_MAX` characters. The end is preserved, because errors usually come last."""
    return text if len(text) <= TEXT_MAX else f"...{text[3 - TEXT_MAX :]}"
