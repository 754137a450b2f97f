"""Each engine starts jobs as the agents do for every feature that it declares, and reports the other features."""

import pytest

from scheduler.model.settings import KINDS, PreemptMode
from scheduler.snapshot import Rules
from sim.agents.many_homes import ManyHomesConfig
from sim.planning.scenario import Scenario
from sim.replay import engines
from sim.replay.engines import AGENT_SIMULATION, FAST_QUEUE, FOFOCA_QUEUE, PLANNER
from sim.replay.fast_queue import JobCache
from sim.replay.workload import DAY_S, Details
from sim.text_files import Findings
from tests.sim.engine_cases import ANA, BEN, CASES, EVE, Case, changed, pair, scenario_of


def on_agents(scenario: Scenario) -> Scenario:
    return scenario._replace(homes=ManyHomesConfig(homes=1, home_first=1))


def omissions(scenario: Scenario) -> str:
    findings = Findings("case")
    scenario.note_omissions(findings)
    return "\n".join(findings.assumed)


def test_every_setting_and_job_field_is_classified_once() -> None:
    features = [feature for kind in KINDS.values() for feature, _, _ in engines.setting_fields(kind)]
    features += [f"job.{field}" for field in Details._fields]
    # All engines receive the ratios as larger nodes.
    features += [f"scheduler.{field}" for field in Rules.__struct_fields__ if "ratio" not in field]
    features += ["node.speed", "node.failures"]
    classified = [
        *AGENT_SIMULATION.honours,
        *engines.SLEEP,
        *engines.PARTS,
        *engines.NEVER_SIMULATED,
        *engines.WITHOUT_EFFECT,
    ]
    assert set(features) == set(classified), "Classify the field in sim/replay/engines.py."
    assert len(features) == len(classified)


def test_every_declared_feature_has_a_case() -> None:
    assert {case.feature for case in CASES} == AGENT_SIMULATION.honours


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.feature)
def test_declared_feature_has_the_same_effect_as_on_agents(case: Case) -> None:
    scenario = case.scenario
    agents = on_agents(scenario).replay()
    expected = pytest.approx(list(agents.starts_s), abs=case.tolerance_s)
    assert on_agents(case.without).replay().starts_s != expected, "The feature has no effect in this case."
    candidates = {
        PLANNER: scenario._replace(policy=scenario.queue_policy),
        FAST_QUEUE: scenario._replace(fast=JobCache()),
        FOFOCA_QUEUE: scenario,
    }
    for engine, candidate in candidates.items():
        if case.feature not in engine.honours:
            assert candidate.engine is not engine or case.feature in omissions(candidate)
            continue
        assert candidate.engine is engine
        schedule = candidate.replay()
        assert schedule.starts_s == expected, engine.name
        assert schedule.dropped.keys() == agents.dropped.keys()
        assert schedule.preempted == agents.preempted


def test_setting_that_no_engine_simulates_is_reported_if_it_can_matter() -> None:
    scenario = changed(pair(), "partition/p", preempt_notice_s=60)
    assert not omissions(scenario)
    scenario = changed(scenario, "preemption/default", mode=PreemptMode.REQUEUE)
    assert omissions(scenario) == "the Fofoca queue ignores partition.preempt_notice_s"
    assert omissions(on_agents(scenario)) == "the agent simulation ignores partition.preempt_notice_s"


def test_search_runs_the_jobs_beyond_a_submission_limit_and_reports_that() -> None:
    scenario = changed(pair(), "user/ana", submitted_jobs_max=1)._replace(drops_jobs=False)
    assert scenario.replay().starts_s == [0, 10]
    assert "user.submitted_jobs_max" in omissions(scenario)


def test_running_minutes_return_when_a_job_finishes() -> None:
    daily = scenario_of([(day * DAY_S, 3000, 4, ANA) for day in range(20)])
    limited = changed(daily, "user/ana", run_minutes_max={"cpu": 1000})
    assert limited.replay().starts_s == daily.source.workload.submit_s


@pytest.mark.parametrize("fast", [None, JobCache()], ids=["queue", "fast"])
def test_running_job_counts_for_fair_share(fast: JobCache | None) -> None:
    rows = [(0, 50_000, 2, ANA), (0, 100, 2, BEN), (200, 9800, 2, EVE), (300, 100, 2, ANA), (400, 100, 2, BEN)]
    assert scenario_of(rows)._replace(fast=fast).replay().starts_s[3:] == [10_100, 10_000]


@pytest.mark.parametrize("name", ["qos/q", "account/a", "user/ana"])
def test_job_that_timed_out_at_its_maximum_time_is_replayed(name: str) -> None:
    scenario = changed(pair(), name, job_time_max_s=2980)
    assert scenario.replay().starts_s == [0, 10]
    assert on_agents(scenario).replay().starts_s == pytest.approx([0, 10], abs=5)
