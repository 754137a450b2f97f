"""The condition of a running task, such as frozen, beside its state. Its node tells it, and no ledger keeps it.

A node tells it when it changes, and again with all that it holds; what gets lost is made good by that.
"""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

TEXT_MAX = 400

Text = Annotated[str, msgspec.Meta(max_length=TEXT_MAX)]


class HealthState(enum.StrEnum):
    """How a task is, by its checks; NONE where it has none."""

    NONE = ""
    STARTING = "starting"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"


NODE_PRESSURE = 0
"""No job: a node froze it for itself, being short of what it had promised."""


class FrozenFor(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The job of a higher tier that has the CPU of a task that stands still (or OWN_NEED), and since when."""

    job: int
    since_unix_s: float = 0.0


class FreezeTotals(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """How often an attempt was frozen for higher tiers, and for how long in all, without a present freeze."""

    times: int = 0
    sum_s: float = 0.0


class Condition(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """`doing`: what its node is doing for it before it runs. `why`: what its last check that failed said.

    `frozen_for`: by preemption, where it was not its owner who froze it; `stood`: what is over of that, None: nothing.
    `of_image`: its health is that by its image's own check.
    """

    activity: Text = ""
    health: HealthState = HealthState.NONE
    why: Text = ""
    frozen: bool = False
    frozen_for: FrozenFor | None = None
    freeze_totals: FreezeTotals | None = None
    uses_image_check: bool = False


NO_CONDITION = Condition()


def shorten_text(text: str) -> str:
    """Return a text as short as a condition takes it, its end kept: errors come last."""
    return text if len(text) <= TEXT_MAX else f"...{text[3 - TEXT_MAX :]}"
