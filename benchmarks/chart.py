"""Draw comparisons as an SVG bar chart of speed ratios on a logarithmic scale."""

import math
from collections.abc import Sequence
from html import escape
from typing import NamedTuple

WIDTH = 760
TOP = 44
ROW_HEIGHT = 44
BAR_HEIGHT = 18
EQUAL_X = 470
PIXELS_PER_DOUBLING = 55
RATIO_MIN, RATIO_MAX = 0.25, 16
"""Bars end at these ratios. Their labels show the true ratio."""
FASTER = "#2b7a4b"
SLOWER = "#b5562c"


class Comparison(NamedTuple):
    """One figure of Fofoca, and that of another system from the same run."""

    title: str
    ours: float
    rival: str
    theirs: float
    unit: str
    higher_is_better: bool

    @property
    def ratio(self) -> float:
        """How many times as fast as the other system Fofoca is."""
        return self.ours / self.theirs if self.higher_is_better else self.theirs / self.ours

    @property
    def figures(self) -> str:
        return f"Fofoca {_number(self.ours)} {self.unit}, {self.rival} {_number(self.theirs)} {self.unit}"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def _text(x: float, y: float, text: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes}>{escape(text)}</text>'


def draw(comparisons: Sequence[Comparison], hardware: str) -> str:
    """Return the chart as an SVG document."""
    bottom = TOP + ROW_HEIGHT * len(comparisons)
    small = ' font-size="12" fill="#555"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 30}" width="{WIDTH}" '
        'font-family="sans-serif" font-size="14" fill="#111">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        _text(12, 24, "Fofoca's speed relative to other systems (logarithmic scale)", ' font-weight="bold"'),
    ]
    for row, comparison in enumerate(comparisons):
        y = TOP + ROW_HEIGHT * row
        length = PIXELS_PER_DOUBLING * math.log2(min(max(comparison.ratio, RATIO_MIN), RATIO_MAX))
        parts += [
            _text(12, y + 14, comparison.title),
            _text(12, y + 30, comparison.figures, small),
            f'<rect x="{EQUAL_X + min(length, 0):.0f}" y="{y + 8}" width="{abs(length):.0f}" height="{BAR_HEIGHT}" '
            f'fill="{FASTER if length >= 0 else SLOWER}"/>',
            _text(EQUAL_X + max(length, 0) + 6, y + 22, f"{comparison.ratio:.1f}\N{MULTIPLICATION SIGN}"),
        ]
    parts += [
        f'<path d="M{EQUAL_X} {TOP}V{bottom}" stroke="#111"/>',
        _text(EQUAL_X, bottom + 18, "equal", f'{small} text-anchor="middle"'),
        _text(12, bottom + 18, hardware, small),
    ]
    return "\n".join([*parts, "</svg>", ""])
