"""The noise of a comparison is the 95% prediction interval of the differences between its runs."""

from math import sqrt

import pytest

from sim.planning.compare import _change
from sim.planning.compare_report import change_cells
from sim.planning.verdict import _describe


@pytest.mark.parametrize(
    ("differences", "noise"), [([5], 0), ([0, 2], 12.7 * sqrt(2) * sqrt(3 / 2)), ([0, 1, 2], 4.3 * sqrt(4 / 3))]
)
def test_noise_uses_the_quantile_for_the_number_of_runs(differences, noise):
    assert _change([(10, 10 + difference) for difference in differences]).noise == pytest.approx(noise, rel=0.01)


@pytest.mark.parametrize(
    ("samples", "cell", "clause"),
    [
        ([(16_000, 2400), (15_000, 3000)], "too few runs", "too few --runs"),
        ([(16_000, 2400), (15_000, 3000)] * 3, "lower", "falls from"),
        ([(16_000, 15_000), (15_000, 15_500)], "within noise", "does not change clearly"),
    ],
)
def test_large_change_in_two_runs_needs_more_runs(samples, cell, clause):
    assert change_cells(_change(samples), str)[-1] == cell
    assert clause in _describe("mean wait", _change(samples))
