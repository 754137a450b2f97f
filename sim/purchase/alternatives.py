"""Forecast the changes that could replace a purchase, and find the nodes that each would still need."""

from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial

from msgspec.structs import replace

from scheduler.model.config import SchedulerConfig
from scheduler.model.settings import Partition
from sim.planning.cluster import Cluster, with_ratios
from sim.planning.compare import compare_once
from sim.planning.fleet_search import Fleet
from sim.planning.loads import CPU, MEMORY, RESOURCES, Demand, Load
from sim.planning.scenario import Scenario
from sim.planning.thrift import Sharing, with_shared_gpus, with_smaller_requests
from sim.planning.verdict import GAIN_MIN, harm_of, pessimistic_harm_of
from sim.purchase.causes import without_limits
from sim.purchase.draws import can_replay
from sim.purchase.forecasts import Trial
from sim.purchase.future import Future
from sim.purchase.request import within_groups
from sim.purchase.result import Alternative
from sim.purchase.study import Study
from sim.purchase.useful_offers import ample_cluster
from sim.replay.jobs import AGENTS, Schedule
from sim.results.lost_work import cpu_use
from sim.text_files import Findings

FACTORS = (2, 1.5, 1.25)
"""The factors by which the CPU ratio rises. Memory gets only the last one."""


def find_alternatives(study: Study, fleet: Fleet, margin: float | None) -> list[Alternative]:
    """Return the alternatives to buying `fleet`. To suffice, a change needs the same margin as a purchase, if any."""
    scenario, unplaced = study.forecaster.bought(study.future, study.nothing)
    if unplaced or not can_replay(scenario):
        return []
    history = study.trial
    trials = {
        name: history._replace(name=f"{history.name}, {name}", future=Future(changed, (), study.future.growth))
        for name, changed in _policy_changes(scenario)
    }
    if not study.is_thorough:
        # A change that leaves the cluster overloaded cannot suffice, and its long queue is slow to replay.
        trials = {name: trial for name, trial in trials.items() if not study.forecaster.exclusion(trial, study.nothing)}
    study.forecaster.all((trial.first_draws(1), study.nothing) for trial in trials.values())
    policies = [_forecast(study, name, trial, study.nothing, margin) for name, trial in trials.items()]
    before = cache(_on_todays_nodes(study, history).replay)
    # The fast queue cannot simulate jobs that slow each other down.
    savings = [
        next(filter(None, (_saving(study, *change, fleet, margin, before) for change in variants)), None)
        for variants in (
            _savings(study.future.scenario, study.forecaster.demand.loads(scenario, {})) if study.is_thorough else ()
        )
    ]
    return [*filter(None, savings), *policies]


def _policy_changes(scenario: Scenario) -> Iterator[tuple[str, Scenario]]:
    unlimited = without_limits(scenario)
    if unlimited.settings != list(scenario.settings):
        yield "Remove the limits on users, accounts and licences", unlimited
    partitions = [value for _, value in scenario.settings if isinstance(value, Partition)]
    if len({partition.constraints for partition in partitions}) > 1:
        settings = [
            (name, replace(setting, constraints=()) if isinstance(setting, Partition) else setting)
            for name, setting in scenario.settings
        ]
        yield "Let every partition use every node", scenario._replace(settings=settings)
    work = scenario.source.workload
    if work.estimate_s != work.run_s:
        yield "Have users request exact time limits", scenario._replace(clairvoyant=True)


def _savings(scenario: Scenario, loads: Sequence[Load]) -> Iterator[list[tuple[str, Scenario]]]:
    """Yield the variants of each change that puts idle allocations to use, starting with the boldest one."""
    changes: dict[str, Callable[[Scenario], Scenario]] = {
        "Share GPUs between users": partial(with_shared_gpus, sharing=Sharing(all_users=True)),
        "Have users request what they use": with_smaller_requests,
    }
    for name, change in changes.items():
        own = scenario._replace(source=scenario.source._replace(bad=Findings(name)))  # It collects the assumptions.
        if (changed := change(own)) is not own:
            yield [(name, changed)]
    scarcest = {
        load.partition: load.resource for load in sorted(loads, key=lambda load: load.share)
    }.values() or RESOURCES
    if (use := cpu_use(scenario.source.workload)) is not None:
        yield [_overcommit(scenario, "CPU", factor) for factor in FACTORS if factor * use < 1 and CPU in scarcest]
        if scenario.source.knows_memory and MEMORY in scarcest:
            yield [_overcommit(scenario, MEMORY, FACTORS[-1])]


def _overcommit(scenario: Scenario, label: str, factor: float) -> tuple[str, Scenario]:
    assert scenario.cluster is not None
    resource = label.lower()
    larger = with_ratios(SchedulerConfig(), {resource: factor})
    nodes = Cluster(tuple(kind.overcommitted(larger) for kind in scenario.cluster.types))
    ratio = getattr(scenario.config, f"{resource}_ratio_permille") / 1000 * factor
    config = with_ratios(scenario.config, {resource: ratio})
    return f"Overcommit {label} by {factor:g}", scenario._replace(
        cluster=nodes, config=config, policy=AGENTS, fast=None
    )


def _saving(
    study: Study, name: str, changed: Scenario, fleet: Fleet, margin: float | None, before: Callable[[], Schedule]
) -> Alternative | None:
    """Return the forecast and the pessimistic case of a change to the jobs or nodes, unless the change does harm."""
    demand = Demand(ample_cluster(changed, study.expansion), study.periods.edges_s[-1])
    trial = study.draw(name, study.future._replace(scenario=changed), study.method)._replace(demand=demand)
    if not changed.has_contention:
        return _forecast(study, name, trial, fleet, margin)
    trial = trial.first_draws(1)  # Jobs that slow each other down need the slow queue.
    plain, after = (_on_todays_nodes(study, side) for side in (study.trial, trial))
    comparison = compare_once(plain, after, before())
    # Sharing is each user's choice, so its pessimistic case informs the reader. A ratio applies to all jobs.
    if harm_of(comparison) or (changed.overcommits and pessimistic_harm_of(comparison)):
        return None
    alternative = _forecast(study, name, trial, fleet, margin)
    if alternative.purchase is None:
        return alternative
    add = alternative.purchase.add
    nodes = tuple(max(0, add.get(offer.node.name, 0) - study.request.spare) for offer in study.request.offers)
    future = trial.future._replace(scenario=changed._replace(is_pessimistic=True))
    worst = study.forecaster.get(trial._replace(name=f"{name}, pessimistic", future=future), nodes).forecast
    return alternative._replace(pessimistic=worst, pessimistic_harm=pessimistic_harm_of(comparison))


def _on_todays_nodes(study: Study, trial: Trial) -> Scenario:
    scenario, _ = study.forecaster.bought(trial.future, study.nothing)
    return scenario.with_workload(trial.draws[0].work)._replace(fast=None)


def _forecast(study: Study, name: str, trial: Trial, fleet: Fleet, margin: float | None) -> Alternative:
    """Return the waits without a purchase, and the part of `fleet` that meets the targets together with the change."""
    forecaster = study.forecaster
    plain = study.trial.first_draws(len(trial.draws))
    first, before = (forecaster.get(side.first_draws(1), study.nothing).forecast for side in (trial, plain))
    waits_s = zip(study.metrics, first.waits_s, before.waits_s, strict=True)
    relieved = {metric.partition for metric, new_s, old_s in waits_s if new_s < (1 - GAIN_MIN) * old_s}
    strict = trial.with_more_demand(margin or 0.0)
    needed = None
    may_suffice = first.score.met and (relieved or margin is None)
    if may_suffice and all(forecaster.get(test, study.nothing).is_confident for test in (trial, strict)):
        needed = study.nothing
    elif relieved and study.request.targets:
        named = relieved - {""}
        offers = enumerate(study.request.offers)
        kinds = [kind for kind, offer in offers if not (named and offer.partitions) or named & set(offer.partitions)]
        # This test of the margin differs from that of the recommendation, so only the change's own saving counts.
        without = study.search.trimmed(plain.with_more_demand(margin or 0.0), fleet, kinds)
        trimmed = study.search.trimmed(strict, without, kinds)
        if trimmed != without:
            needed = tuple(count - old + new for count, old, new in zip(fleet, without, trimmed, strict=True))
    # One draw shows the effect of the change, but the report compares it with the median of all draws.
    medians_s = forecaster.get(study.trial, study.nothing).forecast.waits_s
    moved_s = [
        median_s * new_s / old_s if new_s < old_s else median_s + new_s - old_s
        for median_s, new_s, old_s in zip(medians_s, first.waits_s, before.waits_s, strict=True)
    ]
    forecast = first._replace(waits_s=within_groups(study.metrics, moved_s), score=first.score._replace(met=False))
    if needed == study.nothing:
        forecast = forecaster.get(trial, needed).forecast
    findings = trial.future.scenario.source.bad
    purchase = None if needed is None else study.purchase(trial, needed)
    return Alternative(name, forecast, purchase, assumed=findings.assumed if findings.path == name else ())
