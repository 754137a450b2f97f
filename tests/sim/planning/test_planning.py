"""Test cluster descriptions in TOML, targets, resampling, sizing and sweeps."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from sim.errors import BadTrace, BadValue
from sim.planning.cluster import NodeType, parse_node_type, read_cluster
from sim.planning.resample import resample_jobs, resample_visits
from sim.planning.sizing import Fleet, size
from sim.planning.sweep import grid, key, read_results, sweep, truncate_partial_line, write_result
from sim.planning.targets import parse_target
from sim.planning.trials import BATCH_FIGURES, node_figures
from sim.replay.nodes import Demand
from sim.replay.overcommit import Ratios
from sim.replay.tasks import Visit
from sim.replay.workload import DAY_S, lublin

CLUSTER = """
[[node]]
name = "big"
count = 2
cpu = 64
memory = "256G"
gpus = 4
model = "A100"
price = 3.0
labels = {rack = "r1"}

[[node]]
name = "small"
count = 3
cpu = "1500m"
memory = 1073741824
price = 0.5
"""


def write(directory: Path, text: str) -> Path:
    path = directory / "cluster.toml"
    path.write_text(text)
    return path


def test_cluster_can_mix_node_types(tmp_path: Path) -> None:
    cluster = read_cluster(write(tmp_path, CLUSTER))
    assert [spec.name for spec in cluster.specs] == ["big-1", "big-2", "small-1", "small-2", "small-3"]
    assert (cluster.specs[0].memory_mib, cluster.specs[2].cpu_milli) == (262_144, 1500)
    assert (cluster.processors, cluster.price) == (131, 7.5)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "node"),
        ('[[node]]\nname = "a"\ncpu = "lots"\nmemory = 1\n', "cpu: 'lots'"),
        ('[[node]]\nname = "a"\ncpu = 1\nmemory = "1X"\n', "memory: '1X'"),
        ('[[node]]\nname = "a"\ncpu = 0\nmemory = 1\n', "cpu and memory must be greater than 0"),
        ('[[node]]\nname = "a"\ncpu = 1\nmemory = "1G"\ncount = -1\n', "count"),
        ('[[node]]\nname = "a"\ncpu = 1\nmemory = "1G"\n' * 2, "defined twice"),
        ('[[node]]\nname = "a"\ncpu = 1\nmemory = "1G"\ncolour = 1\n', "colour"),
    ],
)
def test_invalid_cluster_error_names_problem(tmp_path: Path, text: str, why: str) -> None:
    with pytest.raises(BadTrace, match=why):
        read_cluster(write(tmp_path, text))


def test_node_type_is_parsed_from_one_line() -> None:
    assert parse_node_type("big:cpu=64,memory=256G,price=3.2,gpus=2").price == 3.2
    for text in ("big", "big:cpu", "big:cpu=1,memory=2G,size=3", "big:cpu=0,memory=1G", ":cpu=1,memory=1G"):
        with pytest.raises(ValueError, match=r"\S"):
            parse_node_type(text)


def test_targets_parse_figures_units_and_relations() -> None:
    target = parse_target("p95_wait < 10m", BATCH_FIGURES)
    assert (target.figure, target.bound, target.text) == ("p95_wait_s", 600, "p95_wait<10m")
    assert target.met({"p95_wait_s": 599.9})
    assert not target.met({"p95_wait_s": 600})
    assert parse_target("utilisation>=60%", BATCH_FIGURES).bound == 0.6
    assert parse_target("allocated>=60%", BATCH_FIGURES).figure == "utilisation"
    for text in ("p95_wait", "speed<3", "utilisation<10m", "p95_wait<ten"):
        with pytest.raises(BadValue, match="target"):
            parse_target(text, BATCH_FIGURES)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_resample_keeps_days_intact_and_is_deterministic(seed: int) -> None:
    work = lublin(jobs=3000, processors=64, seed=7, load=0.7)
    drawn = resample_jobs(work, seed)
    assert list(drawn) == list(resample_jobs(work, seed))
    assert drawn.submit_s == sorted(drawn.submit_s)
    assert set(drawn.ids) <= set(work.ids)
    if work.submit_s[-1] >= 14 * DAY_S:
        offset = work.submit_s[0]
        by_id = dict(zip(work.ids, work.submit_s, strict=True))
        for job in list(drawn)[:50]:
            assert (job.submit_s - offset) % DAY_S == pytest.approx((by_id[job.id] - offset) % DAY_S)


def test_resampled_tasks_keep_their_duration() -> None:
    visits = [Visit(float(at), at + 50.0, Demand(1000, 1)) for at in range(0, 1400, 10)]
    drawn = resample_visits(visits, 5)
    assert all(visit.leave_s - visit.arrive_s == pytest.approx(50) for visit in drawn)


def figures_of(bound: int) -> Sequence[Mapping[str, float]]:
    return [{"p95_wait_s": 0.0 if bound <= 0 else 1e9}]


def test_sizing_finds_minimum_and_checks_next_smaller_size() -> None:
    evaluated: list[Fleet] = []

    def judge(fleet: Fleet) -> Sequence[Mapping[str, float]]:
        evaluated.append(fleet)
        return figures_of(137 - fleet[0])

    targets = [parse_target("p95_wait<1m", BATCH_FIGURES)]
    sizing = size(judge, [NodeType("n", 1, "1G")], targets, 0.9, start=10)
    assert sizing.best.counts == (137,)
    assert (136,) in evaluated
    assert sizing.missed == []
    assert len(evaluated) <= 19
    assert len(set(evaluated)) == len(evaluated)


@pytest.mark.parametrize("needed", [1, 2, 3, 7])
def test_smallest_size_is_found_from_every_starting_size(needed) -> None:
    targets = [parse_target("p95_wait<1m", BATCH_FIGURES)]
    for start in range(20):
        sizing = size(lambda fleet: figures_of(needed - fleet[0]), [NodeType("n", 1, "1G")], targets, 1.0, start)
        assert sizing.best.counts == (needed,)
        assert (0,) not in [trial.counts for trial in sizing.trials]


def test_larger_size_that_misses_target_is_reported() -> None:
    """Ten nodes meet the target but eleven do not, which can happen with backfilling."""

    def judge(fleet: Fleet) -> Sequence[Mapping[str, float]]:
        return figures_of(0 if fleet[0] >= 10 and fleet[0] != 11 else 1)

    sizing = size(judge, [NodeType("n", 1, "1G")], [parse_target("p95_wait<1m", BATCH_FIGURES)], 1.0, start=10)
    assert sizing.best.counts == (10,)
    assert [trial.counts for trial in sizing.missed] == [(11,)]


def test_cheapest_mix_can_have_two_node_types() -> None:
    """At least two big nodes are required, and small nodes are cheaper for the remaining capacity."""

    def judge(fleet: Fleet) -> Sequence[Mapping[str, float]]:
        big, small = fleet
        return figures_of(100 - 16 * big - 2 * small if big >= 2 else 1)

    types = [NodeType("big", 16, "64G", price=10), NodeType("small", 2, "8G", price=1)]
    sizing = size(judge, types, [parse_target("p95_wait<1m", BATCH_FIGURES)], 1.0, start=1)
    assert sizing.price == 2 * 10 + 34
    assert sizing.best.counts == (2, 34)


def test_unreachable_target_raises_error() -> None:
    with pytest.raises(BadValue, match="No cluster of up to 8,192 nodes"):
        size(lambda _: figures_of(1), [NodeType("n", 1, "1G")], [parse_target("p95_wait<1s", BATCH_FIGURES)], 1, 1)


def test_overcommit_admits_more_tasks_on_same_nodes() -> None:
    visits = [Visit(float(at), at + 1000.0, Demand(1000, 1024)) for at in range(100)]
    nodes = NodeType("n", 10, "10G", count=4).specs()
    assert node_figures(visits, 0, nodes, "best-fit")["refused"] == pytest.approx(0.6)
    assert node_figures(visits, 0, nodes, "best-fit", Ratios(2.5, 2.5))["refused"] == 0


def work_on(run: dict[str, int]) -> dict[str, int]:
    return {"product": run["a"] * run["b"]}


@pytest.mark.parametrize("processes", [1, 2])
def test_sweep_runs_every_combination_once(processes: int) -> None:
    runs = grid({"a": [1, 2, 3], "b": [10, 20]})
    products = {key(run): figures["product"] for run, figures in sweep(runs, work_on, processes)}
    assert products == {key(run): run["a"] * run["b"] for run in runs}


def test_sweep_resumes_after_truncated_last_line(tmp_path: Path) -> None:
    path = tmp_path / "out.jsonl"
    with path.open("w") as out:
        write_result(out, {"a": 1}, {"x": 2})
        out.write('{"run": {"a"')
    assert read_results(path) == {key({"a": 1}): {"x": 2}}
    truncate_partial_line(path)
    with path.open("a") as out:
        write_result(out, {"a": 2}, {"x": 4})
    assert len(read_results(path)) == 2


def test_file_that_is_not_sweep_output_is_rejected(tmp_path: Path) -> None:
    path = write(tmp_path, CLUSTER)
    with pytest.raises(BadTrace, match="not a sweep result"):
        read_results(path)


def test_result_file_whose_only_line_is_truncated_is_resumed(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    path.write_text('{"run":{"a":1},"figu')
    assert read_results(path) == {}
    for unrelated in ("notes", '{"run":{"a":1}}'):
        path.write_text(unrelated)
        with pytest.raises(BadTrace, match="not a sweep result"):
            read_results(path)
