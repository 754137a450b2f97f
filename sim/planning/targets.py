"""Parse sizing targets such as `p95_wait<10m`, `allocated>60%` and `refused<0.1%`.

A target is a metric name, one of the operators < <= > >=, and a number with an optional time unit or percent sign. The
`_s` suffix of a metric name can be omitted. The available metrics depend on the kind of replay.
"""

import operator
import re
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from sim.errors import BadValue

_TARGET = re.compile(r"\s*([a-z0-9_]+)\s*(<=|>=|<|>)\s*(\d+(?:\.\d+)?)\s*([a-z]+|%)?\s*")
_OPERATORS: dict[str, Callable[[float, float], bool]] = {
    "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge,
}  # fmt: skip
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86_400.0, "%": 0.01}
_RISE_WITH_SIZE = ("processors", "jobs", "fairness", "nodes_used")
"""The metrics that tend to rise as nodes are added. All others fall or stay constant."""
EXPECTED = "Use a metric name, one of < <= > >=, and a number, such as p95_wait<10m or allocated>60%."


class Target(NamedTuple):
    figure: str
    relation: str
    bound: float
    text: str

    @property
    def limits_size(self) -> bool:
        """Whether adding nodes makes the target harder to meet, as with `allocated>60%`."""
        return self.relation.startswith("<" if self.figure in _RISE_WITH_SIZE else ">")

    def met(self, figures: Mapping[str, float]) -> bool:
        return _OPERATORS[self.relation](figures[self.figure], self.bound)


def parse_target(text: str, figures: Collection[str]) -> Target:
    """Parse a target for one of the metrics in `figures`. Raises BadValue for invalid text."""
    match = _TARGET.fullmatch(text)
    if match is None:
        raise BadValue("target", repr(text), EXPECTED)
    name, relation, number, unit = match.groups()
    if unit and unit not in _UNITS:
        raise BadValue("target", repr(text), f"There is no unit {unit!r}. Use one of {', '.join(_UNITS)}.")
    name = name.replace("utilization", "utilisation")
    if name == "allocated" and name not in figures:
        name = "utilisation"  # The result field of batch jobs has this name.
    figure = name if name in figures else f"{name}_s"
    if figure not in figures:
        metric_names = ", ".join(sorted(metric.removesuffix("_s") for metric in figures))
        raise BadValue("target", repr(text), f"There is no metric {name!r}. Use one of {metric_names}.")
    if unit and unit != "%" and not figure.endswith("_s"):
        raise BadValue("target", repr(text), f"The metric {name} is not a duration, so it cannot have a time unit.")
    return Target(figure, relation, float(number) * _UNITS.get(unit or "", 1.0), text.replace(" ", ""))
