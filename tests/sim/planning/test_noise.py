"""The noise of a comparison is the 95% prediction interval of the differences between its runs."""

from math import sqrt

import pytest

from sim.planning.compare import _change


@pytest.mark.parametrize(
    ("differences", "noise"), [([5], 0), ([0, 2], 12.7 * sqrt(2) * sqrt(3 / 2)), ([0, 1, 2], 4.3 * sqrt(4 / 3))]
)
def test_noise_uses_the_quantile_for_the_number_of_runs(differences, noise):
    assert _change([(10, 10 + difference) for difference in differences]).noise == pytest.approx(noise, rel=0.01)
