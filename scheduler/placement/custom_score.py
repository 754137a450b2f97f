"""The interface of an operator's own placement policy, which is a function that scores one node for one request.

The function receives only immutable values, and only nodes on which the task may run. It therefore cannot overbook a
node or violate a constraint.
"""

from collections.abc import Callable, Mapping
from math import isnan
from typing import NamedTuple

from scheduler.model.resources import Resources


class Candidate(NamedTuple):
    """A node on which a request fits."""

    name: str
    free: Resources
    """The capacity that the task may use, before it is placed."""
    capacity: Resources
    """The capacity of the empty node, including overcommit."""
    labels: Mapping[str, str]


ScoreFunction = Callable[[Resources, Candidate], float]


class PolicyError(Exception):
    """A policy's own code has failed. The original error is the cause."""


def _raise(error: PolicyError) -> None:
    raise error


def _checked(score: float) -> float:
    if isnan(score):  # This raises TypeError for anything but a number.
        raise ValueError("the score is NaN")
    return float(score)


class CustomScore:
    """Calls a score function until it fails. `function` is None after a failure, or if it was never loaded."""

    def __init__(self, name: str, function: ScoreFunction | None) -> None:
        self._name = name
        self.function = function
        self.on_error: Callable[[PolicyError], None] = _raise
        """Receives the failure. An agent logs it and continues, and a simulation stops."""

    def __call__(self, request: Resources, node: Candidate) -> float:
        """Return a node's score, or 0 without a working function."""
        if self.function is None:
            return 0.0
        try:
            return _checked(self.function(request, node))
        except (Exception, SystemExit) as cause:  # noqa: BLE001 - the operator's code can raise anything
            error = PolicyError(f"The placement policy {self._name} returned no score for {node.name}: {cause!r}")
            error.__cause__ = cause
            self.on_error(error)
        self.function = None
        return 0.0
