"""An operator's score function ranks the nodes that fit, and its failures never stop an agent's placement."""

import sys
from math import nan
from pathlib import Path

import pytest

from scheduler.model.errors import InvalidSpec
from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.custom_score import PolicyError, ScoreFunction
from scheduler.policy_loading import load_score_function
from tests.scheduler.placement.views import report, view_of

REQUEST = Resources(300, 300)
FAULTY = {
    "raises": lambda request, node: 1 / (int(node.name[1:]) - 5),
    "returns nothing": lambda request, node: None,
    "returns text": lambda request, node: "1",
    "returns NaN": lambda request, node: nan,
    "exits": lambda request, node: sys.exit(),
    "changes a label": lambda request, node: node.labels.pop("node"),
}


def cluster(function: ScoreFunction | None) -> ClusterView:
    """Return nine nodes that are 10 to 90% full, so that the request fits on n1 to n7."""
    reports = [report(f"n{number}", 1, Resources(100, 100) * number) for number in range(1, 10)]
    return view_of(*reports, policy="mine:score", score_function=function)


def test_highest_score_wins_among_the_nodes_that_fit() -> None:
    scores = {"n9": 9, "n2": 3e-9, "n4": 2e-9, "n6": 1e-9}
    view = cluster(lambda request, node: scores.get(node.name, 0))
    not_n2 = (Constraint("node", Operator.NOT_IN, ("n2",)),)
    assert view.place(REQUEST, (), 5, seed=1) == {"n2": 2, "n4": 2, "n6": 1}
    assert view.place(REQUEST, (), 2, seed=1, per_node=1) == {"n2": 1, "n4": 1}
    assert view.place(REQUEST, not_n2, 1, seed=1) == {"n4": 1}
    assert view.place(REQUEST, (), 1, seed=1, avoid={"n2"}) == {"n4": 1}
    assert set(view.place(REQUEST, (), 3, seed=1, gang_nodes=3)) == {"n2", "n4", "n6"}
    assert view.runners_up(REQUEST, (), 1, (), {"n2": 1}) == ["n4", "n6"]
    assert sum(view.place(REQUEST, (), 99, seed=1).values()) == 12


def test_scores_reflect_the_tasks_placed_so_far() -> None:
    view = cluster(lambda request, node: node.free.cpu_milli)
    assert view.place(REQUEST, (), 3, seed=1) == {"n1": 1, "n2": 1, "n3": 1}


@pytest.mark.parametrize("fault", FAULTY)
def test_failure_stops_a_simulation_and_makes_an_agent_use_best_fit(fault: str) -> None:
    view = cluster(FAULTY[fault])
    with pytest.raises(PolicyError, match="mine:score"):
        view.place(REQUEST, (), 1, seed=1)
    errors = []
    view.policy.custom.on_error = errors.append
    assert view.place(REQUEST, (), 2, seed=1) == {"n7": 1, "n6": 1}
    assert view.place(REQUEST, (), 1, seed=1) == {"n7": 1}
    assert len(errors) == 1
    assert "(best-fit), because the policy mine:score failed" in view.policy.describe()


def test_name_alone_loads_no_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mine.py").write_text("raise AssertionError('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    assert cluster(None).place(REQUEST, (), 1, seed=1) == {"n7": 1}


def test_loader_distinguishes_a_wrong_name_from_faulty_code(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("WEIGHT = 7\ndef score(request, node): return WEIGHT")
    (tmp_path / "faulty.py").write_text("import no_such_dependency")
    assert load_score_function("mine:score", str(tmp_path))(None, None) == 7
    assert load_score_function("operator:add", str(tmp_path))(1, 2) == 3
    for name in ("mine:WEIGHT", "mine:other", "absent:score", "absent.inner:score", "../mine:score", "mine"):
        with pytest.raises(InvalidSpec):
            load_score_function(name, str(tmp_path))
    with pytest.raises(PolicyError, match="no_such_dependency"):
        load_score_function("faulty:score", str(tmp_path))
