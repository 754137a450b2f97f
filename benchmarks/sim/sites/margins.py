"""Fit a table of margins to the errors of an adviser's estimates."""

import json
from collections.abc import Sequence
from statistics import quantiles
from typing import NamedTuple

import msgspec

from benchmarks.sim.sites.scores import pinball_loss
from benchmarks.sim.sites.site import FUTURE_WEEKS
from sim.purchase.advice import CHANCES
from sim.purchase.margin import MarginRow, MarginTable, lull_factor

PERCENTAGES = (5, 10, 20, 35, 50, 65, 80, 90)
"""No higher chance can be measured, because no purchase helps on about one site in twenty."""
LULLS = (1.0, 1.1, 1.2, 1.3)
"""Few sites have more spare capacity, so a higher value cannot be measured."""


class Error(NamedTuple):
    """The capacity that a site needed, divided by the estimate from some weeks of its history."""

    log: str
    weeks: int
    ratio: float
    existing: float = 0.0
    """Today's capacity divided by the estimate."""


def fit(errors: Sequence[Error]) -> MarginTable:
    """Return the quantiles of the errors. A shorter history never gets a smaller margin for a chance above 50%."""
    rows: list[MarginRow] = []
    for weeks in sorted({error.weeks for error in errors}, reverse=True):
        own = [error for error in errors if error.weeks == weeks]
        _, lull = min((_loss(own, lull), lull) for lull in LULLS)
        percentiles = _percentiles(own, lull)
        ratios = []
        for index, percent in enumerate(PERCENTAGES):
            floor = rows[0].ratios[index] if rows and percent > 50 else 0.0
            ratios.append(max(floor, round(percentiles[percent - 1], 3)))
        rows.insert(0, MarginRow(weeks, len(own), ratios, lull))
    chances = [percent / 100 for percent in PERCENTAGES]
    return MarginTable(FUTURE_WEEKS, len({error.log for error in errors}), chances, rows)


def _percentiles(errors: Sequence[Error], lull: float) -> list[float]:
    return quantiles((error.ratio / lull_factor(error.existing, lull) for error in errors), n=100, method="inclusive")


def _loss(errors: Sequence[Error], lull: float) -> float:
    """Return the pinball loss of the purchases that the sites would get. No site sells nodes."""
    percentiles = _percentiles(errors, lull)
    loss = 0.0
    for chance in CHANCES:
        for error in errors:
            advised = percentiles[round(100 * chance) - 1] * lull_factor(error.existing, lull)
            loss += pinball_loss(chance, max(error.existing, advised) / max(error.existing, error.ratio))
    return loss


def fit_without(errors: Sequence[Error], log: str) -> MarginTable:
    """Return the table with which the sites of a log are scored."""
    return fit([error for error in errors if error.log != log])


def format_table(table: MarginTable) -> str:
    """Return the table as JSON, with one line for each row."""
    fields = msgspec.to_builtins(table)
    rows = ",\n".join(f"    {json.dumps(row)}" for row in fields.pop("rows"))
    header = "".join(f'  "{name}": {json.dumps(value)},\n' for name, value in fields.items())
    return f'{{\n{header}  "rows": [\n{rows}\n  ]\n}}\n'
