"""Extrapolate measurements to larger clusters by curve fitting, and compare the results with their targets."""

import math
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from goals import Goal

TARGET_NODES = 10_000
TYPICAL_NODES = 1_000
FIT_ERROR_MAX = 0.5
"""The largest relative error at which a fitted curve is still used for extrapolation."""
CURVES = {"a + b log n": math.log, "a + b n": float}

Row = dict[str, Any]


def extrapolate(rows: Sequence[Row], figure: str) -> list[tuple[float, float, str]]:
    """Fit each curve to a metric by least squares.

    Return (maximum relative error, value at 10,000 nodes, curve name) for each curve, with the best fit first.
    """
    curves = []
    for name, scale in CURVES.items():
        sizes = [scale(row["nodes"]) for row in rows]
        figures = [row[figure] for row in rows]
        slope, base = statistics.linear_regression(sizes, figures)
        fit_error = max(
            abs(base + slope * size - value) / max(value, 1e-9) for size, value in zip(sizes, figures, strict=True)
        )
        curves.append((fit_error, max(0.0, base + slope * scale(TARGET_NODES)), name))
    return sorted(curves)


def goals_by_curve(rows: Sequence[Row], bounds: Mapping[str, float]) -> Iterator[Goal]:
    """Yield goals with values extrapolated to 10,000 nodes, for metrics that were measured at three or more sizes.

    If no curve fits, the goal uses the worst measured value and is labelled accordingly.
    """
    for figure, bound in bounds.items():
        known = [row for row in rows if row.get(figure) is not None]
        if len(known) > 2:
            (fit_error, value, name), (_, other, other_name) = extrapolate(known, figure)
            if fit_error > FIT_ERROR_MAX:
                worst = max(known, key=lambda row: row[figure])
                basis = (
                    f"worst measurement, at {worst['nodes']:,} nodes; no curve fits, so there is no extrapolation to "
                    "10,000"
                )
                yield Goal(figure, worst[figure], bound, basis)
                continue
            basis = f"extrapolated by {name}, with a fit error of up to {fit_error:.0%}; {other_name} gives {other:.3g}"
            yield Goal(f"{figure} at {TARGET_NODES:,} nodes", value, bound, basis)


def goals_at(rows: Sequence[Row], bounds: Mapping[str, float]) -> Iterator[Goal]:
    """Yield goals for the measurements at 1,000 nodes, if that size was measured."""
    for row in rows:
        if row["nodes"] == TYPICAL_NODES:
            yield from (
                Goal(f"{name} at {TYPICAL_NODES:,} nodes", row[name], bound, "target") for name, bound in bounds.items()
            )
