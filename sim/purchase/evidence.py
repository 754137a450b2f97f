"""Compare a site's record with a replay of its history, and choose the way to forecast its waits."""

from collections.abc import Sequence
from typing import NamedTuple

from sim.errors import BadValue
from sim.planning.scenario import Scenario
from sim.planning.verdict import Doubt
from sim.purchase.backtest import Backtest, backtest
from sim.purchase.baseline import Baseline
from sim.purchase.calibration import PLAIN, Calibration, WaitModel, calibrate, first_half_of
from sim.purchase.causes import Attribution, Causes
from sim.purchase.doubts import accuracy_doubts, contradicts_inputs, input_doubts
from sim.purchase.draws import Draw, Measured
from sim.purchase.hidden_limits import apply_limits
from sim.purchase.hidden_rules import HiddenRules, infer_rules
from sim.purchase.periods import Periods
from sim.purchase.progress import Progress
from sim.purchase.request import AUTO, WaitTarget
from sim.results.validation import GOOD, Validation, compare_waits

RECORDED = "recorded"
"""The name of the default method, if the record differs from the plain replay."""


class Method(NamedTuple):
    """A way to forecast waits."""

    model: WaitModel = WaitModel()
    rules: HiddenRules = HiddenRules()
    baseline: Baseline | None = None


class Evidence(NamedTuple):
    """The result of replaying the history on today's cluster."""

    validation: Validation
    backtests: Sequence[Backtest]
    """One backtest for each metric."""
    default: Method = Method()
    calibration: Calibration | None = None
    recorded: Measured | None = None
    causes: Causes | None = None
    """The causes of the recorded waits, if there are any."""
    doubts: Sequence[Doubt] = ()
    not_started: int = 0
    inaccuracy: Sequence[Doubt] = ()
    """The failed validation of the default method, which includes the inferred rules."""

    @property
    def models(self) -> Sequence[WaitModel]:
        return self.calibration.models if self.calibration else [WaitModel()]

    def method(self, name: str) -> Method:
        """Return the method for AUTO or for the name of a model. Raises BadValue if that model was not fitted."""
        if name == AUTO:
            return self.default
        for model in self.models:
            if model.name == name:
                return Method(model)
        raise BadValue("model", name, "Calibration needs 100 jobs with recorded waits in each half of the trace.")


def weigh_evidence(
    today: Scenario,
    metrics: Sequence[WaitTarget],
    periods: Periods,
    model: str,
    progress: Progress,
    *,
    compares_models: bool,
) -> Evidence:
    """Replay the history. The fitted models are computed if `model` names one, or for comparison."""
    work = today.source.workload
    if not len(work):
        return Evidence(compare_waits(work, []), [backtest(work, {PLAIN: []}, metric) for metric in metrics])
    progress("replaying the trace on today's cluster")
    attribution = Attribution(today)
    starts_s = attribution.starts_s
    validation = compare_waits(work, starts_s)
    # The second half must not decide which models it tests.
    is_accurate = compare_waits(work, starts_s[: first_half_of(work)]).verdict == GOOD
    calibration = None
    if model not in (AUTO, PLAIN) or (compares_models and not is_accurate):
        calibration = calibrate(today, starts_s, progress)
    by_model = calibration.starts_s if calibration else {PLAIN: starts_s}
    backtests = [backtest(work, by_model, metric) for metric in metrics]
    progress("comparing the replay with the recorded waits")
    recorded = None
    method = Method()
    inaccuracy = []
    if validation.jobs:
        plain = Draw(work, HiddenRules(), metrics, periods._replace(representatives=()))
        recorded = plain.measure(work.recorded_waits_s)
        replays = [plain.measure(plain.waits_of(starts_s))]
        if not contradicts_inputs(today, validation):
            method = _from_record(today, replays[0], recorded, infer_rules(today, starts_s), metrics, periods)
            assert method.baseline is not None
            replays.append(method.baseline.replayed)
        inaccuracy = min((accuracy_doubts(metrics, recorded.means_s, replay.means_s) for replay in replays), key=len)
    doubts = list(input_doubts(today))
    causes = attribution.recorded(apply_limits(work, work.submit_s, method.rules.limits))
    return Evidence(
        validation=validation,
        backtests=backtests,
        default=method,
        calibration=calibration,
        recorded=recorded,
        causes=causes,
        doubts=doubts,
        not_started=starts_s.count(None),
        inaccuracy=inaccuracy,
    )


def _from_record(
    today: Scenario,
    plain: Measured,
    recorded: Measured,
    rules: HiddenRules,
    metrics: Sequence[WaitTarget],
    periods: Periods,
) -> Method:
    draw = Draw(today.source.workload, rules, metrics, periods)
    complete = replayed = plain
    if any(rules) or periods.representatives:
        complete = replayed = draw.measure(draw.replay(today, WaitModel()))
    if periods.representatives:
        complete = plain.represented(periods)
        recorded = recorded.represented(periods)
    name = RECORDED if any(rules) or replayed != recorded else PLAIN
    return Method(WaitModel(name), rules, Baseline(recorded, replayed, draw.floor, complete))
