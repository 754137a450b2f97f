"""Performance goals that compare a measurement with a target or with another system's result from the same run."""

from collections.abc import Iterable
from typing import Any, NamedTuple


class Goal(NamedTuple):
    """A measured value (`ours`) and the `bound` that it must meet.

    The bound is a maximum unless `at_least` is set. `of` describes where the bound comes from.
    """

    what: str
    ours: float
    bound: float
    of: str
    at_least: bool = False

    @property
    def met(self) -> bool:
        """Whether the measured value meets the bound."""
        return self.ours >= self.bound if self.at_least else self.ours <= self.bound

    def __str__(self) -> str:
        word = "met" if self.met else "MISSED"
        relation = "at least" if self.at_least else "at most"
        return f"{word:8}{self.what}: {_text(self.ours)}, should be {relation} {_text(self.bound)} ({self.of})"


def _text(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def show(goals: Iterable[Goal]) -> None:
    """Print one line per goal."""
    for goal in goals:
        print(goal)


def as_json(goals: Iterable[Goal]) -> list[dict[str, Any]]:
    """Convert goals to JSON-compatible dictionaries."""
    return [{**goal._asdict(), "met": goal.met} for goal in goals]
