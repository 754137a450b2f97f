"""The simulator's examples in the manual run, and the documented public names exist."""

import doctest
import importlib
import os
import pkgutil
import re
from pathlib import Path
from types import ModuleType

import pytest

import sim
from sim.replay.backfill import PLANNERS
from sim.replay.baselines import BASELINES
from sim.results.measures import Summary
from tests.end_to_end.transcript import run_example

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/simulator.md").read_text()
EXAMPLES = re.findall(r"```python\n(.*?)```", (DOCS / "reference/simulator-api.md").read_text(), re.DOTALL)


@pytest.mark.parametrize("number", range(len(EXAMPLES)))
def test_simulation_examples_run(number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    exec(EXAMPLES[number], {})


def test_planner_example_behaves_as_documented() -> None:
    from sim.replay.backfill import Easy

    planner = Easy(processors=100)
    assert list(planner.submitted(0.0, job=1, need=80, estimate_s=600.0)) == [1]
    assert list(planner.submitted(5.0, job=2, need=50, estimate_s=600.0)) == []
    assert planner.reservation() == (2, 600.0, 50)
    assert list(planner.submitted(6.0, job=3, need=20, estimate_s=60.0)) == [3]
    assert list(planner.ended(100.0, job=1)) == [2]


def test_every_policy_and_figure_is_documented() -> None:
    for name in (*PLANNERS, *BASELINES):
        assert name in PAGE
    for name in ("avg_bounded_slowdown", "mean_wait_s", "max_wait_s", "makespan_s", "utilisation", "fairness"):
        assert name in PAGE
        assert name in Summary._fields


def test_public_names_are_importable_and_documented() -> None:
    for module in pkgutil.iter_modules(sim.__path__):
        importlib.import_module(f"sim.{module.name}")
    for name in sim.__all__:
        # A module with the same name would shadow it in `from sim import NAME`.
        assert not isinstance(getattr(sim, name), ModuleType), name
        assert getattr(sim, name).__doc__, name
    with pytest.raises(AttributeError, match="module 'sim' has no attribute 'nothing'"):
        sim.nothing  # noqa: B018


def test_python_guide_passes_as_doctest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    page = DOCS / "reference/simulator-api.md"
    text = "\n".join(re.findall(r"```pycon\n(.*?)```", page.read_text(), re.DOTALL))
    tour = doctest.DocTestParser().get_doctest(text, {}, "the tour", str(page), 0)
    output: list[str] = []
    assert doctest.DocTestRunner().run(tour, out=output.append).failed == 0, "".join(output)
    assert len(tour.examples) > 20


@pytest.mark.slow
def test_capacity_plan_example_finds_documented_cluster(tmp_path: Path) -> None:
    output = run_example("capacity-plan", tmp_path, dict(os.environ))
    assert "\n2 large, 7 " in output
    assert re.findall(r"p95_wait_s +(\d+)", output) == ["33842", "3048"]


@pytest.mark.parametrize(("result", "is_complete"), [(None, True), (True, True), (False, False)])
def test_only_false_from_a_progress_callback_stops_a_replay(result, is_complete) -> None:
    def watch(done, time):
        return result

    work = sim.lublin(jobs=600, processors=64, seed=1, load=0.5)
    assert sim.replay_jobs(work, 64, "easy", watch=watch).complete is is_complete
    nodes = [sim.NodeSpec("n1", 1000, 1000)]
    assert sim.place(nodes, [sim.Demand(1, 1)] * 200, "best-fit", watch=watch).complete is is_complete
