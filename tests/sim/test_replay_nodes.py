"""Test node-level replay: the published figures, conservation of resources, and the behaviour of each policy."""

import csv
import io
import os
import random
from math import inf
from pathlib import Path

import pytest

from scheduler.model.config import PLACEMENT_POLICIES
from sim.errors import BadTrace, BadValue
from sim.replay.baselines import BASELINES
from sim.replay.fleet import make_fleet
from sim.replay.nodes import Demand, Node, NodeSpec
from sim.replay.tasks import Visit, inflate, place, visit, write_csv
from sim.traces.openb import read_nodes, read_pods, read_visits

POLICIES = [*BASELINES, *(f"fofoca-{name}" for name in PLACEMENT_POLICIES)]
ROOT = Path(__file__).parents[2]
TRACE_DIR = Path(os.environ.get("FOFOCA_TRACES") or ROOT.parent / "shared" / "traces") / "openb"
NODES = TRACE_DIR / "openb_node_list_gpu_node.csv"
PODS = TRACE_DIR / "openb_pod_list_default.csv"
published = pytest.mark.skipif(
    not PODS.exists(), reason=f"no {PODS.name} in {TRACE_DIR}; FOFOCA_TRACES names its parent"
)


@published
@pytest.mark.parametrize(
    ("policy", "per_cent"),
    [
        ("random", 87.47),
        ("dot-product", 90.85),
        ("clustering", 91.88),
        ("packing", 92.00),
        ("best-fit", 93.08),
        ("fragmentation", 95.39),
    ],
)
@pytest.mark.slow
def test_openb_allocation_matches_published_figures(policy: str, per_cent: float) -> None:
    specs = read_nodes(NODES)[0]
    pods = read_pods(PODS)[0]
    runs = [place(specs, inflate(pods, specs, 130, seed), policy, seed) for seed in range(2)]
    assert 100 * sum(run.allocated_fraction for run in runs) / 2 == pytest.approx(per_cent, abs=1)


def cluster(seed: int) -> tuple[list[NodeSpec], list[Demand]]:
    rng = random.Random(seed)
    specs = [
        NodeSpec(f"n{index}", rng.choice((8000, 32_000)), 65_536, rng.choice((0, 1, 4)), rng.choice(("T4", "G2")))
        for index in range(20)
    ]
    pods = [
        Demand(rng.choice((1000, 4000)), rng.choice((1024, 30_000)), *need, rng.choice(((), (), ("T4",))))
        for need in rng.choices(((0, 0), (1, 300), (1, 1000), (2, 1000), (4, 1000)), k=60)
    ]
    return specs, pods


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("seed", range(3))
def test_every_pod_is_placed_or_refused_and_no_node_is_overfull(policy: str, seed: int) -> None:
    specs, pods = cluster(seed)
    result = place(specs, inflate(pods, specs, 150, seed), policy, seed)
    assert result.placed + result.refused == result.pods, f"seed {seed}"
    assert result.arrived_fraction >= 1.5
    assert all(0 <= share <= 1 for _, share in result.fill)
    assert all(0 <= share <= 1 for share in result.allocated)


@pytest.mark.parametrize("policy", BASELINES)
@pytest.mark.parametrize("seed", range(4))
def test_cached_scores_choose_same_node_as_full_scan(policy: str, seed: int) -> None:
    """For a policy that breaks ties randomly, the reference draws from the same candidates."""
    specs, pods = cluster(seed)
    arrivals = inflate(pods, specs, 150, seed)
    nodes = [Node(spec) for spec in specs]
    judge = BASELINES[policy](nodes, arrivals)
    ties = random.Random(f"ties {seed}")
    placed = 0
    for demand in arrivals:
        scored = [(judge.score(node, demand), -index) for index, node in enumerate(nodes) if node.fits(demand)]
        if not scored:
            continue
        best = max(scored)[0]
        equal = sorted(-index for score, index in scored if score == best)
        node = nodes[ties.choice(equal) if judge.random_ties else equal[0]]
        chosen = judge.devices(node, demand)
        assert len(set(chosen)) == demand.gpus
        node.take(demand, chosen)
        assert min([node.cpu_milli, node.memory_mib, *node.devices]) >= 0, f"seed {seed}"
        placed += 1
    result = place(specs, arrivals, policy, seed)
    assert result.placed == placed, f"seed {seed}"
    used = sum(node.cpu_milli for node in nodes) / sum(spec.cpu_milli for spec in specs)
    assert result.allocated.cpu == pytest.approx(1 - used), f"seed {seed}"


def test_same_seed_gives_same_arrivals_and_run() -> None:
    specs, pods = cluster(1)
    assert inflate(pods, specs, 130, 5) == inflate(pods, specs, 130, 5)
    assert inflate(pods, specs, 130, 5) != inflate(pods, specs, 130, 6)
    assert place(specs, inflate(pods, specs, 130, 5), "random", 5) == (
        place(specs, inflate(pods, specs, 130, 5), "random", 5)
    )


def test_cluster_without_gpus_is_measured_by_cpu() -> None:
    specs = [NodeSpec("a", 4000, 100), NodeSpec("b", 4000, 100)]
    result = place(specs, inflate([Demand(1000, 10)], specs, 75, 1), "best-fit")
    assert (result.placed, result.allocated_fraction, result.nodes_used) == (6, 0.75, 2)


def test_spread_uses_all_nodes_and_best_fit_uses_few() -> None:
    specs = [NodeSpec(str(index), 8000, 1000, 4, "T4") for index in range(10)]
    pods = [Demand(1000, 10, 1, 500)] * 10
    used = {policy: place(specs, pods, policy).nodes_used for policy in ("spread", "best-fit")}
    assert used == {"spread": 10, "best-fit": 2}


def test_clustering_separates_task_kinds_while_idle_nodes_remain() -> None:
    specs = [NodeSpec(str(index), 64_000, 1000, 4, "T4") for index in range(3)]
    share = Demand(1000, 10, 1, 500)
    whole = Demand(1000, 10, 1, 1000)
    tasks = place(
        specs, [share, whole, share, whole, Demand(1000, 10, 4, 1000), whole], "clustering", landed=True
    ).tasks
    assert [task.node for task in tasks] == ["0", "1", "0", "1", "2", "1"]
    shut = place(specs[:2], [share, whole, Demand(1000, 10, 2, 1000)], "clustering", landed=True).tasks
    assert [task.node for task in shut] == ["0", "1", "1"]


def test_packing_uses_new_device_or_node_only_when_necessary() -> None:
    specs = [NodeSpec("large", 64_000, 1000, 8, "T4"), NodeSpec("small", 64_000, 1000, 2, "T4")]
    arrivals = [Demand(1000, 10, 1, milli) for milli in (600, 600, 400, 1000)]
    tasks = place(specs, arrivals, "packing", landed=True).tasks
    assert [task.node for task in tasks] == ["small", "small", "small", "large"]


def test_pod_is_placed_only_on_its_gpu_model() -> None:
    specs = [NodeSpec("a", 8000, 1000, 1, "T4"), NodeSpec("b", 8000, 1000, 1, "G2")]
    result = place(specs, [Demand(1000, 10, 1, 1000, ("G2", "G3"))] * 2, "best-fit")
    assert result.fill == [("a", 0.0), ("b", 1.0)]


def test_gpu_share_comes_from_one_device() -> None:
    specs = [NodeSpec("a", 8000, 1000, 2, "T4")]
    pods = [Demand(100, 10, 1, 600)] * 3
    assert place(specs, pods, "best-fit").placed == 2


@pytest.mark.parametrize("policy", ["best-fit", "spread"])
def test_indexed_placement_matches_full_scan(policy: str) -> None:
    rng = random.Random(3)
    specs = [NodeSpec(str(index), *rng.choice(((8000, 4096), (16_000, 32_768)))) for index in range(30)]
    fleet = make_fleet(specs, [], policy, 0)
    nodes = [Node(spec) for spec in specs]
    held: list[tuple[Demand, tuple[int, list[int]]]] = []
    for _ in range(600):
        if held and rng.random() < 0.4:
            demand, placement = held.pop(rng.randrange(len(held)))
            fleet.release(demand, placement)
            nodes[placement[0]].release(demand, placement[1])
            continue
        demand = Demand(rng.choice((250, 1000, 3000)), rng.choice((128, 1024, 5000)))

        def left(index: int, demand: Demand = demand) -> float:
            node = nodes[index]
            cpu = (node.cpu_milli - demand.cpu_milli) / node.spec.cpu_milli
            return cpu + (node.memory_mib - demand.memory_mib) / node.spec.memory_mib

        fits = [index for index, node in enumerate(nodes) if node.fits(demand)]
        placement = fleet.place(demand)
        assert (placement is None) == (not fits)
        if placement is not None:
            best = (min if policy == "best-fit" else max)(map(left, fits))
            assert left(placement[0]) == pytest.approx(best)
            nodes[placement[0]].take(demand, placement[1])
            held.append((demand, placement))
    assert [(node.cpu_milli, node.memory_mib) for node in fleet.nodes()] == [
        (node.cpu_milli, node.memory_mib) for node in nodes
    ]


@pytest.mark.parametrize("policy", POLICIES)
def test_departures_free_capacity_and_all_arrivals_are_counted(policy: str) -> None:
    specs, pods = cluster(4)
    rng = random.Random(4)
    visits = [Visit(at, at + rng.randrange(1, 40), rng.choice(pods)) for at in range(300)]
    result = visit(specs, visits, policy, 4)
    assert result.placed + result.refused == result.pods == 300
    assert result.complete
    assert 0 < result.allocated_fraction <= result.peak_fraction <= 1
    assert all(0 <= share <= 1 for share in result.allocated)
    assert visit(specs, visits, policy, 4) == result


def test_departure_precedes_simultaneous_arrival() -> None:
    specs = [NodeSpec("a", 1000, 100)]
    visits = [Visit(at, at + 10, Demand(1000, 100)) for at in (0, 10, 20, 25)]
    result = visit(specs, visits, "best-fit")
    assert (result.placed, result.refused) == (3, 1)
    assert result.allocated_fraction == 1


def test_tasks_are_read_with_arrival_and_departure_times(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    head = "cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,creation_time,deletion_time\n"
    path.write_text(head + "1000,64,0,0,,9,12.5\n1000,64,,,,3,\n1,1,0,0,,9,8\n1,1,0,0,,soon,8\n1,1\n")
    visits, bad = read_visits(path)
    assert visits == [Visit(3, inf, Demand(1000, 64)), Visit(9, 12.5, Demand(1000, 64))]
    assert [line for line, _ in bad.first] == [4, 5, 6]


def test_node_replay_can_be_stopped_early() -> None:
    specs, pods = cluster(1)
    result = place(specs, inflate(pods, specs, 500, 1), "best-fit", watch=lambda _done, _now: False)
    assert (result.complete, result.pods) == (False, 64)


def test_invalid_parameters_are_reported_by_name() -> None:
    specs, pods = cluster(1)
    with pytest.raises(BadValue, match=r"policy: tightest is not valid\. Use one of best-fit, spread"):
        place(specs, pods, "tightest")
    with pytest.raises(BadValue, match="arrivals: -5 is not valid"):
        inflate(pods, specs, -5, 1)
    with pytest.raises(BadValue, match=r"pods: no demand is not valid\. At least one pod must request GPUs"):
        inflate([Demand(1000, 10)], specs, 130, 1)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "no column 'sn' in the first line"),
        ("sn,cpu_milli,gpu\n", "no column 'memory_mib'"),
        ("sn,cpu_milli,memory_mib,gpu,model\n", "no valid rows found .0 bad lines"),
        ("sn,cpu_milli,memory_mib,gpu,model\nn1,some,5,0,\n", "no valid rows found .1 bad lines"),
    ],
)
def test_invalid_node_list_is_rejected(tmp_path: Path, text: str, why: str) -> None:
    path = tmp_path / "nodes.csv"
    path.write_text(text)
    with pytest.raises(BadTrace, match=why):
        read_nodes(path)


def test_gpu_columns_are_optional(tmp_path: Path) -> None:
    nodes = tmp_path / "nodes.csv"
    pods = tmp_path / "pods.csv"
    nodes.write_text("sn,cpu_milli,memory_mib\nn1,8000,1024\n")
    pods.write_text("cpu_milli,memory_mib\n1000,64\n")
    assert read_nodes(nodes)[0] == [NodeSpec("n1", 8000, 1024)]
    assert read_pods(pods)[0] == [Demand(1000, 64)]


def test_bad_rows_are_counted_or_fatal_in_strict_mode(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_text(
        "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\na,1000,64,1,500,T4|G2\nb,1,1,1,2000,\nc,-1,1,,,\n"
    )
    pods, bad = read_pods(path)
    assert pods == [Demand(1000, 64, 1, 500, ("T4", "G2"))]
    assert bad.first == [
        (3, "gpu_milli: 2000 is not between 1 and 1000"),
        (4, "cpu_milli: -1 is not between 0 and 1125899906842624"),
    ]
    with pytest.raises(BadTrace, match=r"pods\.csv:3: gpu_milli"):
        read_pods(path, strict=True)


@pytest.mark.parametrize("gpus", [0, 2])
def test_fragmentation_is_free_capacity_unusable_by_random_arrival(gpus: int) -> None:
    rng = random.Random(gpus)
    specs = [NodeSpec(f"n{at}", 8000, 16_384, gpus) for at in range(6)]
    shares = ((1, 300), (1, 1000), (2, 1000)) if gpus else ((0, 0),)
    demands = [
        Demand(rng.choice((500, 3000)), rng.choice((512, 6000)) if not gpus else 0, *rng.choice(shares))
        for _ in range(30)
    ]
    run = place(specs, demands, "random", 1, landed=True)
    fleet = make_fleet(specs, demands, "random", 1)
    for demand in demands:
        fleet.place(demand)
    nodes = {node.spec.name: node for node in fleet.nodes()}
    lost = free = 0.0
    for node in nodes.values():
        for demand in demands:
            if gpus:
                fit = node.fits(demand)
                usable = sum(left for left in node.devices if left >= demand.gpu_milli) if fit else 0
                lost += sum(node.devices) - usable
                free += sum(node.devices)
            else:
                lost += 0 if node.fits(demand) else node.cpu_milli
                free += node.cpu_milli
    assert run.fragmented_fraction == pytest.approx(lost / free)


def test_every_arrival_is_written_with_its_node(tmp_path: Path) -> None:
    visits = [Visit(0.0, 5.0, Demand(1000, 1)), Visit(1.0, inf, Demand(1000, 1)), Visit(6.0, 9.0, Demand(1000, 1))]
    run = visit([NodeSpec("n1", 1000, 10)], visits, "best-fit", landed=True)
    with (tmp_path / "out.csv").open("w") as out:
        write_csv(out, run)
    rows = (tmp_path / "out.csv").read_text().splitlines()[1:]
    assert rows == ["1,0.0,5.0,n1,1000,1,0,0", "2,1.0,,,1000,1,0,0", "3,6.0,9.0,n1,1000,1,0,0"]


def test_node_name_is_quoted_and_escaped_against_csv_formulas() -> None:
    out = io.StringIO()
    write_csv(
        out, visit([NodeSpec('=1+1, "x"', 1000, 10)], [Visit(0.0, 5.0, Demand(1000, 1))], "best-fit", landed=True)
    )
    assert [row[3] for row in csv.reader(out.getvalue().splitlines())] == ["node", '\'=1+1, "x"']
