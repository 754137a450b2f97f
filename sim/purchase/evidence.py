"""Check the simulation against a site's history: fit and choose the models, and collect the doubts."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import NamedTuple

from sim.errors import BadValue
from sim.planning.scenario import Scenario
from sim.purchase.backtest import Backtest, backtest
from sim.purchase.calibration import PLAIN, Calibration, WaitModel, calibrate, first_half_of
from sim.purchase.causes import Attribution, Causes
from sim.purchase.doubts import Doubt, idle_doubts, input_doubts, wait_doubts
from sim.purchase.forecasts import Progress
from sim.purchase.hidden_limits import Level, hidden_limits
from sim.purchase.request import AUTO, WaitTarget
from sim.results.validation import GOOD, Validation, compare_waits

CREDIBLE_FACTOR = 1.25
"""A model whose error is within this factor of the best model's error cannot be ruled out."""


class Evidence(NamedTuple):
    """The result of replaying the history on today's cluster."""

    validation: Validation
    calibration: Calibration | None
    models: Sequence[WaitModel]
    credible: Sequence[WaitModel]
    """The models in which a purchase must succeed, starting with the best one."""
    backtests: Sequence[Backtest]
    """One backtest for each metric."""
    causes: Causes | None
    """The causes of the recorded waits, if there are any."""
    doubts: Sequence[Doubt]
    not_started: int
    hidden_limits: dict[str, Level]


def weigh_evidence(today: Scenario, metrics: Sequence[WaitTarget], model: str, progress: Progress) -> Evidence:
    """Replay the history. `model` is AUTO or the name of a model. Raises BadValue if that model cannot be fitted."""
    work = today.source.workload
    if not len(work):
        tests = [backtest(work, {PLAIN: []}, each) for each in metrics]
        return Evidence(compare_waits(work, []), None, [WaitModel()], [WaitModel()], tests, None, [], 0, {})
    progress("replaying the trace on today's cluster")
    attribution = Attribution(today)
    starts_s = attribution.starts_s
    # The second half must not decide which models it tests.
    is_accurate = compare_waits(work, starts_s[: first_half_of(work)]).verdict == GOOD
    calibration = None if is_accurate and model in (AUTO, PLAIN) else calibrate(today, starts_s, progress)
    models = calibration.models if calibration else [WaitModel()]
    by_model = calibration.starts_s if calibration else {PLAIN: starts_s}
    tests = [backtest(work, by_model, each) for each in metrics]
    factors = {name: prod(each.errors[name].factor for each in tests) ** (1 / len(tests)) for name in by_model}
    ranked = sorted(models, key=lambda each: factors[each.name])
    if model == AUTO:
        credible = [each for each in ranked if factors[each.name] <= CREDIBLE_FACTOR * factors[ranked[0].name]]
    elif not (credible := [each for each in models if each.name == model]):
        raise BadValue("model", model, "Calibration needs 100 jobs with recorded waits in each half of the trace.")
    progress("attributing the waiting time")
    causes = {name: attribution.recorded(name) for name in dict.fromkeys(["", *(each.partition for each in metrics)])}
    doubts = list(input_doubts(today, starts_s))
    for metric in metrics:
        doubts += wait_doubts(today, metric, causes[metric.partition], by_model[credible[0].name])
    doubts = doubts or list(idle_doubts(today, metrics, starts_s))
    doubts = list({each.reason: each for each in doubts}.values())
    validation = compare_waits(work, starts_s)
    limits = hidden_limits(today, starts_s)
    return Evidence(validation, calibration, models, credible, tests, causes[""], doubts, starts_s.count(None), limits)
