"""The commands that advise take a cluster in one way, and judge each partition."""

import json
import re
import runpy
from pathlib import Path
from random import Random

import pytest

from tests.fofoca_cli.test_sim_verdict import HOUR_S, Fofoca, document, job, text, write
from tests.sim.results.test_report_page import data_of

ROOT = Path(__file__).parents[2]
CONF = """\
NodeName=n[1-2] CPUs=8 RealMemory=8000
NodeName=g1 CPUs=8 RealMemory=8000 Gres=gpu:1
PartitionName=batch Nodes=n[1-2] Default=YES
PartitionName=gpu Nodes=g1
"""
ON_GPU = {"owner": "vera|vision|gpu", "tres": "cpu=4,gres/gpu=1,mem=1000M,node=1"}
GPU_NODE = "g:cpu=8,memory=8G,gpus=1,price=5"


@pytest.fixture(autouse=True)
def _site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write two days of CPU jobs that never wait, and three long GPU jobs that queue for one GPU."""
    monkeypatch.chdir(tmp_path)
    Path("slurm.conf").write_text(CONF)
    on_gpu = [job(0, rank * 10 * HOUR_S, run_s=10 * HOUR_S, limit_min=601, **ON_GPU) for rank in range(3)]
    write([*on_gpu, *(job(step * 1800, 0, run_s=600, cpu=0.25) for step in range(96))])


@pytest.mark.parametrize(
    "command",
    [
        "compare --runs 2",
        "overcommit --overcommit 2:1",
        "sweep --out runs",
        "run",
        f"size --node-type {GPU_NODE} --target max_wait<999h --resamples 0",
        f"plan --node-type {GPU_NODE} --target max_wait<999h --confidence 0",
    ],
    ids=lambda command: command.split()[0],
)
def test_every_spelling_of_a_cluster_gives_the_same_result(fofoca: Fofoca, command: str) -> None:
    Path("assoc").write_text("Account|User|Share\nlab||1\nlab|ana|1\nvision||1\nvision|vera|1\n")
    spellings = "slurm.conf,assoc", "--cluster slurm.conf --assoc assoc", "--slurm-conf slurm.conf,assoc"
    first, *others = (document(fofoca, f"{command} dump {cluster}") for cluster in spellings)
    assert others == [first, first]
    assert '"verdict": "good"' in json.dumps(first)
    assert "have no limits" not in json.dumps(first)


def test_size_refuses_to_count_only_the_processors_of_gpu_jobs(fofoca: Fofoca) -> None:
    for options in ("", f"--node-type {GPU_NODE} --policy easy"):
        done = fofoca("sim", *f"size dump --target p95_wait<1h {options}".split())
        assert (done.code, done.out) == (2, "")
        assert "ignores the requests of 3 jobs for GPUs" in done.err


def test_size_meets_a_target_in_every_partition(fofoca: Fofoca) -> None:
    result = document(fofoca, f"size dump --node-type {GPU_NODE} --target p95_wait<1h --resamples 0")
    assert (result["nodes"], result["validation"]["verdict"]) == ({"g": 3}, "unknown")
    one_node = next(trial["figures"] for trial in result["trials"] if trial["nodes"] == [1])
    assert one_node["p95_wait_s"] < HOUR_S < one_node["worst_p95_wait_s"]


def test_size_recommends_nothing_if_the_cluster_fails_the_validation(fofoca: Fofoca) -> None:
    write(job(hour * HOUR_S, 5 * HOUR_S) for hour in range(6))
    done = fofoca("sim", *f"size dump slurm.conf --node-type {GPU_NODE} --target p95_wait<1h".split())
    assert (done.code, "enough" in done.out, "unreliable" in done.out) == (2, False, True)


def test_sweep_fails_if_it_ignores_gpus(fofoca: Fofoca) -> None:
    done = fofoca("sim", "sweep", "dump", "--processors", "16", "--out", "runs", "--json")
    assert (done.code, json.loads(done.out)[0]["verdict"]) == (2, "cannot_tell")


def test_sweep_marks_a_ratio_that_fails_the_pessimistic_replay(fofoca: Fofoca) -> None:
    write(job(0, rank // 4 * HOUR_S, cpu=0.5) for rank in range(8))
    plain, doubled = (run["figures"] for run in document(fofoca, "sweep dump slurm.conf --overcommit 1,2:1 --out runs"))
    assert (plain["objection"], doubled["overruns"]) == ("", 0)
    assert "pessimistic replay" in doubled["objection"]
    assert "pessimistic replay" in text(fofoca, "sweep dump slurm.conf --overcommit 1,2:1 --out runs")


def test_compare_shows_the_waits_and_load_of_each_partition(fofoca: Fofoca) -> None:
    result = text(fofoca, "compare dump slurm.conf --add 2xg1 --runs 2 --report page.html")
    assert "partition gpu, 95th percentile 20 h 0 s" in result
    assert "GPUs in partition gpu 62% 21%" in result
    assert "GPUs allocated" in result
    titles = {part.get("title") for part in data_of(Path("page.html").read_text())["parts"]}
    assert {"Waits", "Load", "Allocated and used"} <= titles


def test_compare_without_a_change_describes_the_cluster(fofoca: Fofoca) -> None:
    result = document(fofoca, "compare dump slurm.conf --runs 2")
    assert result["headline"].startswith("The highest load is 62% (GPUs in partition gpu).")
    assert result["waste"]["partitions"]["batch"]["cpu"]["utilisation"] == pytest.approx(0.25)
    assert result["groups"]["gpu"]["mean_wait_s"]["before"] == 10 * HOUR_S


def test_compare_states_physical_sizes_under_overcommit(fofoca: Fofoca) -> None:
    assert "overcommit 1.5 (nodes: 3, cores: 24, memory: 23 GiB" in text(
        fofoca, "compare dump slurm.conf --overcommit 1.5 --runs 2"
    )


def test_site_names_no_loser_by_chance(fofoca: Fofoca) -> None:
    """Another CPU node changes the fair-share order, and with it the waits of each GPU account in any one replay."""
    fair_share = "PriorityType=priority/multifactor\nPriorityWeightFairshare=10000\nPriorityWeightAge=1000\n"
    Path("slurm.conf").write_text(fair_share + CONF.replace("gpu:1", "gpu:2").replace("n[1-2]", "n[1-3]"))
    rng = Random(1)
    rows = []
    for at_s in sorted(rng.sample(range(90_000), 100)):
        user, partition = rng.randrange(4), "gpu" if rng.random() < 0.4 else "batch"
        run_s = rng.randrange(300, 6000)
        size = f"cpu=2,gres/gpu={rng.choice((1, 2))}" if partition == "gpu" else f"cpu={rng.choice((2, 8, 8))}"
        owner = f"{partition}{user}|{partition}{user}|{partition}"
        rows.append(job(at_s, run_s=run_s, limit_min=120, owner=owner, tres=f"{size},mem=100M,node=1"))
    write(rows)
    answers = document(fofoca, "site slurm.conf --sacct dump")["answers"]
    assert "rises" not in answers["What if there were one more node like n1?"]
    (answer,) = document(fofoca, "site slurm.conf --sacct dump --add 1xn1")["answers"].values()
    assert answer == document(fofoca, "compare dump slurm.conf --add 1xn1")["headline"]


def test_ranking_recommends_a_policy_only_if_it_clearly_gains(fofoca: Fofoca) -> None:
    small, large = ({"tres": f"cpu={cores},mem=1000M,node=1"} for cores in (4, 8))
    write(job(day * 24 * HOUR_S, **size) for day in range(3) for size in (small, small, large))
    Path("c.toml").write_text(
        '[[node]]\nname = "n"\ncount = 2\ncpu = 8\nmemory = "8G"\n[scheduler]\npolicy = "spread"\n'
    )
    result = document(fofoca, "compare dump c.toml --placement spread,norm,best-fit --runs 2")
    assert result["headline"].startswith("Use norm instead of spread. The mean wait falls from 20 min to 0 s.")
    assert "Its lead over best-fit is within the noise." in result["headline"]
    assert [row["policy"] for row in result["ranking"]] == ["norm", "best-fit", "spread"]
    Path("c.toml").write_text(Path("c.toml").read_text().replace("spread", "best-fit"))
    assert "? Keep best-fit." in text(fofoca, "compare dump c.toml --placement all --runs 2")


def test_placement_means_the_agents_policy_for_pods_too(fofoca: Fofoca) -> None:
    Path("pods.csv").write_text("cpu_milli,memory_mib,num_gpu,gpu_milli\n1000,100,1,1000\n")
    result = document(fofoca, "run --cluster slurm.conf --pods pods.csv --policy best-fit --placement best-fit")
    assert [run["policy"] for run in result["runs"]] == ["best-fit", "fofoca-best-fit"]


@pytest.mark.slow
def test_compare_and_plan_agree_on_the_example_site(fofoca: Fofoca) -> None:
    example = runpy.run_path(str(ROOT / "examples/capacity-plan/gpu_site.py"))
    example["main"]()
    guide = (ROOT / "docs/guides/capacity-planning.md").read_text()
    waste = fofoca("sim", "compare", "jobs.txt", "slurm.conf", "--runs", "2").out
    assert re.findall(r"(?m)^account course .*", waste) == re.findall(r"(?m)^account course .*", guide) != []
    offer = "gpu:cpu=32,memory=256G,gpus=4,price=1"
    common = f"jobs.txt slurm.conf --since 14d --growth 30% --node-type {offer}"
    plan = document(fofoca, f"plan {common} --target gpu:p95_wait<4h --confidence 0")["recommendation"]
    compared = document(fofoca, f"compare {common} --add {plan['add']['gpu']}xgpu")
    wait = compared["groups"]["gpu"]["p95_wait_s"]
    assert compared["validation"]["verdict"] == "good"
    assert plan["waits"]["gpu:p95_wait_s"] == pytest.approx(wait["after"], abs=wait["noise"])


def test_plan_draws_the_weeks_of_the_history_against_both_capacities(fofoca: Fofoca) -> None:
    write(job(step * 12 * HOUR_S, run_s=10 * HOUR_S, limit_min=601, **ON_GPU) for step in range(45))
    options = f"--growth 100% --node-type {GPU_NODE} --target p95_wait<99h --confidence 0 --report page.html"
    added = document(fofoca, f"plan dump slurm.conf {options}")["recommendation"]["add"]["g"]
    (row,) = (part for part in data_of(Path("page.html").read_text())["parts"] if part["kind"] == "row")
    series = {line["name"]: line["points"] for line in row["parts"][-1]["series"]}
    assert series["capacity today"] == [[1, 1], [3, 1]]
    assert series["planned capacity"] == [[1, 1 + added], [3, 1 + added]]
    assert series["with growth"][0] == pytest.approx([1, 2 * 10 / 12])


def test_ranking_rejects_a_policy_that_harms_a_partition(fofoca: Fofoca) -> None:
    """On the emptiest node, a long job leaves s1 to the three jobs of `small`, but blocks the large job."""
    nodes = "NodeName=n1 CPUs=8 RealMemory=8000\nNodeName=s1 CPUs=4 RealMemory=4000\n"
    Path("slurm.conf").write_text(f"{nodes}PartitionName=batch Nodes=n1,s1 Default=YES\nPartitionName=small Nodes=s1\n")
    large = job(60, run_s=60, tres="cpu=8,mem=100M,node=1")
    write([job(0, run_s=10 * HOUR_S, limit_min=601), large, *[job(120, run_s=60, owner="ana|lab|small")] * 3])
    Path("emptiest.py").write_text("def score(request, node):\n    return node.free.cpu_milli\n")
    result = text(fofoca, "compare dump slurm.conf --placement emptiest:score,best-fit")
    assert "? Keep best-fit." in result
    assert "lower small batch best-fit" in result
