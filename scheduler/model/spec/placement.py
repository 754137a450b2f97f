"""A job's affinity, anti-affinity and topology spread rules, similar to those of Kubernetes.

The targets `id:1001`, `name:db` and `label:tier=db` match every running job with that ID, name or label. A rule is
evaluated when a task starts, and applies only to the job that has the rule.
"""

import re

from scheduler.model.spec.part import Part, require

RULES_MAX = 8
PER_NODE_MAX = 1000
_TARGET = re.compile(
    r"id:[1-9][0-9]{0,18}|name:[A-Za-z0-9][A-Za-z0-9._-]{0,62}|label:[A-Za-z0-9][A-Za-z0-9._/=-]{0,62}"
)
_JOB_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/=-]{0,62}")
_NODE_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}")


class Placement(Part, frozen=True):
    """A job's placement rules. The rules that start with `prefer` are dropped if no node satisfies them."""

    labels: tuple[str, ...] = ()
    near: tuple[str, ...] = ()
    apart: tuple[str, ...] = ()
    prefer_near: tuple[str, ...] = ()
    prefer_apart: tuple[str, ...] = ()
    per_node: int = 0
    spread: str = ""
    prefer_spread: str = ""

    @property
    def depends_on_siblings(self) -> bool:
        """Whether the placement of a task depends on where the job's other tasks run."""
        return bool(self.per_node or self.spread or self.prefer_spread)

    @property
    def has_hard_rules(self) -> bool:
        """Whether any of the rules is mandatory."""
        return bool(self.near or self.apart or self.per_node or self.spread)


def check(placement: Placement) -> None:
    for field in ("near", "apart", "prefer_near", "prefer_apart"):
        _check_each(f"placement.{field}", getattr(placement, field), _TARGET, "Use id:JOB, name:NAME or label:LABEL.")
    _check_each(
        "placement.labels", placement.labels, _JOB_LABEL, "Use 1 to 63 letters, digits, '.', '_', '-', '/' or '='."
    )
    maximum = placement.per_node
    require(
        0 <= maximum <= PER_NODE_MAX,
        "placement.per_node",
        maximum,
        f"Use a number up to {PER_NODE_MAX}, or 0 for no limit.",
    )
    for field in ("spread", "prefer_spread"):
        label = getattr(placement, field)
        require(
            not label or _NODE_LABEL.fullmatch(label),
            f"placement.{field}",
            label,
            "Use the name of a node label, such as rack.",
        )
    require(
        not (placement.spread and placement.prefer_spread),
        "placement.prefer_spread",
        placement.prefer_spread,
        "Use either spread or prefer_spread, not both.",
    )


def _check_each(field: str, values: tuple[str, ...], pattern: re.Pattern[str], expected: str) -> None:
    require(len(values) <= RULES_MAX, field, len(values), f"List at most {RULES_MAX} entries.")
    for value in values:
        require(pattern.fullmatch(value), field, value, expected)
