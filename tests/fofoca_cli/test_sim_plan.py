"""`fofoca sim plan` recommends the cheapest addition, and the simulator's commands agree about their inputs."""

import json
import re
from collections import Counter
from collections.abc import Callable
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest

import sim
from fofoca_cli.sim.scenario_files import read_scenario
from fofoca_cli.slurm.site_import.slurm_conf import read_slurm_conf
from node.base.errors import InvalidValue
from sim.planning.trials import worst_waits
from sim.purchase.growth import grow
from sim.purchase.summary import summary
from sim.traces.batch import read_batch

Fofoca = Callable[..., Any]
CONF = """\
SelectTypeParameters=CR_Core_Memory
NodeName=c[1-2] CPUs=16 RealMemory=65536
NodeName=g1 CPUs=16 RealMemory=131072 Gres=gpu:a100:2
PartitionName=batch Nodes=c[1-2] Default=YES
PartitionName=gpu Nodes=g1
"""
HEADER = "JobID|User|Account|Partition|Submit|Eligible|Start|ElapsedRaw|TimelimitRaw|AllocTRES\n"
BEGIN = 1_793_000_000
CPU = "cpu:cpu=16,memory=64G,price=9"
GPU = "gpu:cpu=16,memory=128G,gpus=2,price=60"
PLAN = ("sim", "plan", "dump", "--slurm-conf", "slurm.conf", "--node-type", CPU, "--node-type", GPU)
TARGET = ("--target", "max_wait<1m")


def write_dump(*jobs: tuple[str, str], eligible_s: int = 0, wait_s: int | None = None) -> None:
    """Write elements of one array that run for an hour. Each is given as (partition, resources)."""
    rows = (
        f"7_{index}|ana|lab|{partition}|{BEGIN}|{BEGIN + index * eligible_s}|"
        f"{'' if wait_s is None else BEGIN + index * eligible_s + wait_s}|3600|60|{resources},node=1\n"
        for index, (partition, resources) in enumerate(jobs)
    )
    Path("dump").write_text(HEADER + "".join(rows))


WHOLE = ("batch", "cpu=16,mem=8G")
ON_GPU = ("gpu", "cpu=2,mem=8G,gres/gpu:a100=2")


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("slurm.conf").write_text(CONF)
    write_dump(*[WHOLE] * 6, *[ON_GPU] * 2)


def planned(fofoca: Fofoca, *words: str) -> Any:
    done = fofoca(*PLAN, *words, "--json")
    assert done.out, done.err
    return json.loads(done.out)


def test_plan_adds_each_type_to_its_partition_and_writes_a_report(fofoca: Fofoca) -> None:
    write_dump(*[WHOLE] * 6, *[ON_GPU] * 2, wait_s=0)
    refused = fofoca(*PLAN, *TARGET)
    assert (refused.code, "Buy " in refused.out, "--model" in refused.out) == (2, False, True)
    plan = planned(fofoca, *TARGET, "--report", "plan.html", "--model", "plain")
    assert (plan["recommendation"]["add"], plan["recommendation"]["cost"]) == ({"cpu": 4, "gpu": 1}, 96)
    validation = plan["validation"]
    assert (validation["recorded_mean_wait_s"], validation["replayed_mean_wait_s"]) == (0, 3150)
    assert validation["verdict"] == "unreliable"
    assert plan["causes"]["gpus"] == pytest.approx(1 / 7, abs=0.01)
    page = json.loads(Path("plan.html").read_text().split('id="data">')[1].split("</script>")[0])
    assert page["parts"][0]["title"] == "Buy 4 cpu nodes and 1 gpu node for 96."


@pytest.mark.parametrize(
    ("words", "add"),
    [
        (("--target", "gpu:max_wait<1m"), {"gpu": 1}),
        ((*TARGET, "--growth", "lab=100%"), {"cpu": 10, "gpu": 3}),
        ((*TARGET, "--spare", "1"), {"cpu": 5, "gpu": 2}),
        (("--budget", "20"), {"cpu": 2}),
        (("--target", "max_wait<3h"), {}),
        ((*TARGET, "--node-type", "hot:cpu=16,memory=64G,price=5,running=1"), {"cpu": 4, "gpu": 1}),
        ((*TARGET, "--node-type", "hot:cpu=16,memory=64G,price=5,running=1", "--years", "2"), {"hot": 4, "gpu": 1}),
        (("--target", "batch:max_wait<31m", "--node-type", "fast:cpu=16,memory=64G,price=10,speed=8"), {"fast": 1}),
    ],
)
def test_plan_options_change_the_recommendation(fofoca: Fofoca, words: tuple[str, ...], add: dict[str, int]) -> None:
    assert planned(fofoca, *words)["recommendation"]["add"] == add


def test_python_gives_the_same_plan_as_the_command(fofoca: Fofoca) -> None:
    request = sim.PurchaseRequest(list(map(sim.parse_offer, (CPU, GPU))), [sim.parse_wait_target("max_wait<1m")])
    document = sim.plan_purchase(read_scenario("dump", slurm_conf="slurm.conf"), request).document()
    del document["assumed"]  # The command appends the assumptions about its input files.
    printed = planned(fofoca, *TARGET)
    assert json.loads(json.dumps(document)) == {key: printed[key] for key in document}


def test_options_have_a_column_for_each_target(fofoca: Fofoca) -> None:
    out = fofoca(*PLAN, "--target", "batch:max_wait<90m", "--target", "gpu:mean_wait<1m").out
    assert "longest wait in partition batch  mean wait in partition gpu" in out


def test_plan_finds_the_month_of_the_first_miss(fofoca: Fofoca) -> None:
    write_dump(WHOLE)
    assert planned(fofoca, *TARGET, "--growth", "300%")["first_miss_month"] == 8  # 4 ** (8 / 12) rounds to 3 jobs.


def test_plan_blames_limits_that_no_purchase_overcomes(fofoca: Fofoca) -> None:
    write_dump(*[("batch", "cpu=1,mem=1G")] * 4)
    Path("limit.json").write_text('[{"kind": "user", "name": "*", "cpu_milli_max": 1000}]')
    done = fofoca(*PLAN, *TARGET, "--settings", "limit.json")
    assert done.code == 2
    assert "100%: limits on users" in done.out
    assert "Remove the limits on users, accounts and licences. Then the longest wait is 0 s" in done.out


def test_plan_attributes_waiting_to_memory_and_offers_no_overcommit_without_usage(fofoca: Fofoca) -> None:
    write_dump(*[("batch", "cpu=1,mem=40G")] * 4)
    plan = planned(fofoca, *TARGET, "--node-type", "tiny:cpu=16,memory=8G,price=1")
    assert plan["causes"]["memory"] == 1
    assert not any(alternative["change"].startswith("Overcommit") for alternative in plan["alternatives"])
    assert "tiny can run no job" in plan["warnings"][-1]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "Add --target"),
        (("--target", "gup:p95_wait<1h"), "Use one of batch, gpu."),
        (("--target", "p95_wait<1hour"), "There is no unit 'hour'"),
        ((*TARGET, "--growth", "30"), "Use a percentage"),
        ((*TARGET, "--growth", "lba=5%"), "Use one of lab."),
        ((*TARGET, "--node-type", "x:cpu=4,memory=4G"), "needs a price"),
        ((*TARGET, "--node-type", "x:cpu=4,memory=4G,price=1,partitions=no"), "Use one of batch, gpu."),
        ((*TARGET, "--model", "calibrated"), "Calibration needs"),
        ((*TARGET, "--node-type", "x:cpu=4,memory=4G,price=1,000"), "without commas"),
        (("--budget", "nan"), "at least 0"),
    ],
)
def test_invalid_plan_is_explained(fofoca: Fofoca, words: tuple[str, ...], message: str) -> None:
    done = fofoca(*PLAN, *words)
    assert done.code == 2
    assert message in done.err


def test_no_model_overrides_omitted_jobs(fofoca: Fofoca) -> None:
    write_dump(WHOLE, ("gpu", "cpu=2,mem=8G,gres/gpu=8"), wait_s=7200)
    recommendation = fofoca(*PLAN, *TARGET).out.split("\n\n")[0]
    assert "this result omits 1 of 2 jobs" in recommendation
    assert "Cannot tell" in recommendation
    assert fofoca(*PLAN, *TARGET, "--model", "plain").code == 2


def test_report_states_its_basis_spares_and_running_costs(fofoca: Fofoca) -> None:
    dear = ("--node-type", "dear:cpu=16,memory=64G,price=50,running=1")
    fofoca(*PLAN, *TARGET, *dear, "--spare", "1", "--report", "plan.html")
    page = Path("plan.html").read_text()
    assert "3 nodes with 48 cores and 2 GPUs" in page
    assert "less than two weeks" in page
    assert "includes 1 spare node of each type" in page
    assert "plus 5 years of running costs" in page


def test_insufficient_budget_is_not_reported_as_buy_nothing(fofoca: Fofoca) -> None:
    assert "No purchase within the budget meets" in fofoca(*PLAN, *TARGET, "--budget", "1").out


def test_cost_range_mentions_models_in_which_no_purchase_suffices() -> None:
    today = sim.Scenario(sim.read_batch("dump", 1000), sim.Cluster((sim.NodeType("old", 16, "64G", gpus=2),)))
    plan = sim.plan_purchase(today, sim.PurchaseRequest([sim.parse_offer(GPU)], [sim.parse_wait_target("max_wait<2h")]))
    plan.models["calibrated"] = plan.models["plain"]._replace(cheapest=None, searched=True)
    assert "In 1 of the 2 models of waiting, no purchase meets" in dict(summary(plan))["Uncertainty"]
    assert "Caution: the targets are met in only 4 of 10" in summary(plan._replace(variations=(4, 10)))[0][1]


def test_plan_matches_exhaustive_search_on_a_mixed_site() -> None:
    rng = Random(1)
    shapes = ["cpu=8,mem=16G", "cpu=2,mem=60G", "cpu=16,mem=32G", "cpu=4,mem=16G,gres/gpu=1"]
    rows = (f"{job}|u{job % 5}|||{BEGIN + job * 300}|||{rng.randint(600, 7000)}|120|{rng.choice(shapes)},node=1\n"
            for job in range(80))  # fmt: skip
    Path("dump").write_text(HEADER + "".join(rows))
    offers = [sim.parse_offer(offer) for offer in (CPU, "fat:cpu=16,memory=256G,price=14", GPU.replace("60", "20"))]
    today = sim.Scenario(sim.read_batch("dump", 1000), sim.Cluster((sim.NodeType("old", 16, "64G", 2),)))
    plan = sim.plan_purchase(today, sim.PurchaseRequest(offers, [sim.parse_wait_target("p95_wait<20m")]))

    def meets(counts: tuple[int, ...]) -> bool:
        added = (offer.node.with_count(count) for offer, count in zip(offers, counts, strict=True))
        schedule = today.with_size(sim.Cluster((sim.NodeType("old", 16, "64G", 2), *added))).replay()
        return sim.summarise(schedule).jobs == 80 and worst_waits(schedule)["worst_p95_wait_s"] < 1200

    fleets = sorted((9 * a + 14 * b + 20 * c, (a, b, c)) for a, b, c in product(range(12), range(8), range(1, 6)))
    assert plan.recommendation.cost == next(cost for cost, counts in fleets if meets(counts))


# --- Inputs that all commands share


@pytest.mark.parametrize(
    "words",
    [
        (*PLAN, *TARGET, "--report", "./dump"),
        (*PLAN, *TARGET, "--report", "slurm.conf"),
        ("sim", "site", "slurm.conf", "--sacct", "dump", "--report", "dump"),
        ("sim", "sweep", "dump", "--out", "dump"),
        ("sim", "run", "dump", "--csv", "log-easy"),
        ("sim", "run", "dump", "--csv", "out", "--report", "out"),
        ("sim", "run", "log-easy", "--processors", "64", "--policy", "easy", "--policy", "fcfs", "--csv", "log"),
    ],
)
def test_output_never_overwrites_another_argument(fofoca: Fofoca, words: tuple[str, ...]) -> None:
    Path("log-easy").symlink_to("dump")
    before = Path("dump").read_text()
    assert "would overwrite the file of" in fofoca(*words).err
    assert (Path("dump").read_text(), Path("slurm.conf").read_text()) == (before, CONF)


@pytest.mark.parametrize("words", [(*PLAN, *TARGET), ("sim", "site", "slurm.conf", "--sacct", "dump")])
def test_ignored_memory_is_attributed_to_slurm_conf(fofoca: Fofoca, words: tuple[str, ...]) -> None:
    Path("slurm.conf").write_text(CONF.replace("CR_Core_Memory", "CR_Core"))
    notes = fofoca(*words).err
    assert "SelectTypeParameters does not include memory" in notes
    assert "no memory data" not in notes


def test_slurm_conf_uses_slurm_defaults_and_reports_limits_of_one() -> None:
    site = read_slurm_conf("SelectType=select/cons_tres\nNodeName=a Weight=1\nPartitionName=p MaxNodes=1\n")
    assert site.counts_memory
    assert site.not_taken == ["partition p: maxnodes=1 (maximum nodes per job)"]


def test_run_uses_edited_node_counts_that_site_does_not_overwrite(fofoca: Fofoca) -> None:
    write_dump(*[WHOLE] * 6, *[ON_GPU] * 25, wait_s=0)
    fofoca("sim", "site", "slurm.conf")
    Path("cluster.toml").write_text(Path("cluster.toml").read_text().replace("count = 2", "count = 6"))
    assert "cluster-2.toml" in fofoca("sim", "site", "slurm.conf").err
    done = fofoca("sim", "run", "dump", "--cluster", "cluster.toml", "--settings", "settings.json", "--json")
    assert json.loads(done.out)["validation"]["partitions"]["batch"]["replayed_mean_wait_s"] == 0
    assert "validation: partition gpu: unreliable (recorded 0 s, replayed 12.0 h)" in done.err


def test_sweep_json_includes_the_validation(fofoca: Fofoca) -> None:
    write_dump(*[WHOLE] * 6, *[ON_GPU] * 2, wait_s=0)
    done = fofoca("sim", "sweep", "dump", "slurm.conf", "--processes", "1", "--out", "out.jsonl", "--json")
    assert json.loads(done.out)[0]["validation"]["jobs"] == 8


def test_waits_count_from_the_eligible_time(fofoca: Fofoca) -> None:
    write_dump(*[WHOLE] * 6, eligible_s=3600, wait_s=5)
    validation = planned(fofoca, *TARGET)["validation"]
    assert (validation["recorded_mean_wait_s"], validation["replayed_mean_wait_s"]) == (5, 0)


def test_jobs_keep_their_gpu_model(fofoca: Fofoca) -> None:
    cheap = "t4:cpu=16,memory=128G,gpus=2,model=T4,price=1"
    assert planned(fofoca, "--target", "gpu:max_wait<1m", "--node-type", cheap)["recommendation"]["add"] == {"gpu": 1}


def test_dump_of_a_period_starts_warm() -> None:
    old = f"1|ana|||{BEGIN - 900_000}||{BEGIN - 900_000}|{900_000 + 7200}||cpu=4\n"
    rows = (f"{job}|ana|||{BEGIN + job * 100}||{BEGIN + job * 100}|50||cpu=1\n" for job in range(2, 40))
    Path("dump").write_text(HEADER + old + "".join(rows))
    work = sim.read_batch("dump").workload
    assert work.submit_s[-1] < 4000
    assert work.run_s[work.ids.index(1)] == pytest.approx(7000, abs=100)


def test_size_mixes_types_that_are_each_insufficient(fofoca: Fofoca) -> None:
    write_dump(("", "cpu=8,mem=100G"), ON_GPU)
    types = ("--node-type", "g:cpu=16,memory=64G,gpus=2,price=9", "--node-type", "c:cpu=32,memory=128G,price=6")
    done = fofoca("sim", "size", "dump", "--target", "max_wait<1min", "--resamples", "0", *types)
    assert "1 g + 1 c, 15 in total" in done.out


def test_mapping_without_user_keeps_memory_and_fractional_cores(fofoca: Fofoca) -> None:
    Path("jobs.csv").write_text("at,run,cores,gb\n" + "0,60,0.25,2\n" * 8)
    columns = {"submit": "at", "run": "run", "processors": "cores", "cpu": "cores"}
    keys = "".join(f'{key} = {{column = "{column}"}}\n' for key, column in columns.items())
    Path("map.toml").write_text(keys + 'memory = {column = "gb", unit = "GiB"}\n')
    words = ("jobs.csv", "--mapping", "map.toml", *TARGET, "--resamples", "0", "--node-type", "n:cpu=2,memory=8G")
    assert json.loads(fofoca("sim", "size", *words, "--json").out)["nodes"] == {"n": 2}
    assert re.search(r"utilisation +0\.5\b", fofoca("sim", "size", *words).out)


def test_slurm_conf_follows_slurm_syntax_and_reports_other_keys() -> None:
    site = read_slurm_conf(
        "NodeName=a[1-2] Gres=gpu\nNodeName=b1 State=FUTURE\nNodeName=c1\nDownNodes=c1\nSlurmdPort=6818\n"
        "PartitionName=p PriorityTier=2000 DefaultTime=60 MaxTime=30 MaxNodes=4 Nodes=a1,\\\na2\n"
    )
    assert [(node.names, node.gpus) for node in site.nodes] == [(("a1", "a2"), 1)]
    partition = site.settings[0]
    assert (partition["constraints"], partition["time_limit_default_s"]) == (["node in (a1, a2)"], 1800)
    assert partition["tier"] == 0
    assert [note.split(" (")[0] for note in site.not_taken] == ["partition p: maxnodes=4", "2 nodes such as b1"]


def test_long_trace_uses_the_fast_queue_and_finds_the_same_purchase(
    fofoca: Fofoca, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sim.purchase.study.FAST_JOBS_MIN", 8)
    fast = planned(fofoca, *TARGET)
    exact = planned(fofoca, *TARGET, "--exact")
    assert fast["recommendation"] == exact["recommendation"]
    assert ["--exact" in str(result["assumed"]) for result in (fast, exact)] == [True, False]


def test_plan_states_the_failure_rate(fofoca: Fofoca) -> None:
    assert "each node fails every 30" in fofoca(*PLAN, *TARGET, "--failures", "every=30d,repair=4h").out


def test_replay_applies_the_limits_of_each_jobs_qos(fofoca: Fofoca) -> None:
    rows = (f"{job}|ana|lab|batch|{BEGIN}|{BEGIN}|{BEGIN}|3600|60|cpu=1|{qos}\n" for job, qos in enumerate("aabb"))
    Path("dump").write_text(HEADER.replace("\n", "|QOS\n") + "".join(rows))
    Path("qos").write_text("Name|GrpJobs\na|1\nb|\n")
    Path("assoc").write_text("Account|User|Share|QOS\nlab||1|a,b\nlab|ana|1|a,b\n")
    plan = planned(fofoca, "--budget", "0", "--assoc", "assoc", "--qos", "qos")
    assert (plan["validation"]["jobs"], plan["validation"]["replayed_mean_wait_s"]) == (4, 900)


def test_partition_admits_the_sub_accounts_of_its_accounts(fofoca: Fofoca) -> None:
    write_dump(*[WHOLE] * 6, *[ON_GPU] * 2, wait_s=0)
    Path("slurm.conf").write_text(CONF.replace("Default=YES", "Default=YES AllowAccounts=science"))
    Path("assoc").write_text("Account|User|Share|ParentName\nscience||1|root\nlab||1|science\nlab|ana|1|\n")
    assert planned(fofoca, *TARGET, "--assoc", "assoc")["validation"]["jobs"] == 8


def test_jobs_of_closed_partitions_are_reported_and_jobs_with_unequal_shares_run(fofoca: Fofoca) -> None:
    conf = CONF.replace("c[1-2] CPUs=16", "c1 CPUs=32 RealMemory=65536\nNodeName=c2 CPUs=16")
    Path("slurm.conf").write_text(conf.replace("Nodes=g1", "Nodes=g1 State=DOWN"))
    write_dump(("batch", "cpu=48,mem=8G,node=2"), WHOLE, ON_GPU)
    notes = fofoca("sim", "site", "slurm.conf", "--sacct", "dump").err
    assert "partition gpu is closed" in notes
    assert "exceeds the capacity" not in notes


def test_preempted_run_is_not_repeated_beside_its_recorded_next_run(fofoca: Fofoca) -> None:
    Path("slurm.conf").write_text(
        "PreemptType=preempt/partition_prio\nPreemptMode=REQUEUE\nNodeName=c1 CPUs=16\n"
        "PartitionName=low Nodes=c1 Default=YES\nPartitionName=high Nodes=c1 PriorityTier=2\n"
    )
    runs = ((1, "low", 0, 1010), (2, "high", 1000, 1000), (1, "low", 2000, 3000))
    rows = (f"{job}|ana||{to}|{BEGIN + at}|{BEGIN + at}|{BEGIN + at}|{run}|60|cpu=16\n" for job, to, at, run in runs)
    Path("dump").write_text(HEADER + "".join(rows))
    assert planned(fofoca, *TARGET)["validation"]["replayed_mean_wait_s"] == 0


def test_unused_columns_and_resources_of_a_dump_are_reported() -> None:
    row = f"1|ana|lab|batch|{BEGIN}|{BEGIN}|{BEGIN}|60|60|cpu=1,gres/fpga=1|x|y|1K\n"
    Path("dump").write_text(HEADER.replace("\n", "|JobName|NewColumn|MaxRSS\n") + row)
    assert read_batch("dump", 4).bad.assumed == [
        "these columns may affect scheduling but are not simulated: NewColumn",
        "the resource gres/fpga of jobs is ignored",
    ]


def test_slurm_conf_reports_stray_text_and_values_that_it_cannot_import() -> None:
    text = "NodeName=a1 Gres=gpu:a100:1,gpu:t4:1,mps:8\nPartitionName=p Nodes=a1, a2\nJobRequeue=0\n"
    site = read_slurm_conf(text + "SelectTypeParameters=CR_Core,CR_LLN\nLicenses=foo*4\n")
    for expected in ("gres=mps:8", "'a2' in the line", "jobrequeue=0", "=CR_LLN"):
        assert expected in "\n".join(site.not_taken)
    assert site.settings[-1] == {"kind": "licence", "name": "foo", "count": 4}
    with pytest.raises(InvalidValue, match="Define each node only once"):
        read_slurm_conf("NodeName=a[1-2]\nNodeName=a2\n")


def test_small_budget_buys_only_nodes_that_help_a_target(fofoca: Fofoca) -> None:
    targets = ("--target", "batch:max_wait<90m", "--target", "gpu:max_wait<1m")
    out = " ".join(fofoca(*PLAN, *targets, "--budget", "50").out.split())
    assert "The closest is to buy 1 cpu node for 9." in out
    assert "meets the target of a longest wait in partition batch below 90 min." in out
    assert "misses the target of a longest wait in partition gpu below" in out
    assert "A budget of 69 would meet all targets, with 1 cpu node and 1 gpu node." in out


def test_budget_without_target_mentions_a_cheaper_purchase_with_the_same_p95_wait(fofoca: Fofoca) -> None:
    out = " ".join(fofoca(*PLAN, "--budget", "20").out.split())
    assert "Buying 1 cpu node gives the same 95th percentile wait at a cost of 9." in out
    assert "lower the mean wait from 30 min to 22 min." in out


def daily_bursts(jobs_per_day: int, *hours: int) -> sim.Workload:
    """Return 15 equal days with bursts at the given hours. The last day has only its first burst."""
    times = [BEGIN + day * 86_400 + hour * 3600 for day in range(15) for hour in hours[: 1 if day == 14 else None]]
    rows = (
        f"{index}|ana|lab|batch|{at}|{at}|{at}|60|1|cpu=1,node=1\n"
        for index, at in enumerate(times * jobs_per_day, start=1)
    )
    Path("dump").write_text(HEADER + "".join(rows))
    return read_batch("dump", 100_000).workload


def test_resampling_equal_days_does_not_change_the_workload() -> None:
    work = daily_bursts(2, 0)
    for seed in range(10):
        assert sim.resample_jobs(work, seed).submit_s == work.submit_s


def test_growth_is_spread_evenly_if_the_last_day_is_incomplete() -> None:
    bursts = Counter(grow(daily_bursts(100, 0, 12), {"": 1.0}).submit_s)
    assert max(bursts.values()) < 250


def write_limit_of_one_job() -> None:
    Path("assoc").write_text("Account|User|Share|MaxJobs\nlab||1|\nlab|ana|1|1\n")


@pytest.mark.parametrize("types", [("--node-type", GPU), ("--node-type", GPU, "--node-type", CPU)])
def test_size_stops_when_a_limit_makes_more_nodes_useless(fofoca: Fofoca, types: tuple[str, ...]) -> None:
    write_dump(*[WHOLE] * 6, *[ON_GPU] * 2, eligible_s=1800)
    write_limit_of_one_job()
    fofoca("sim", "site", "slurm.conf", "--assoc", "assoc")
    done = fofoca("sim", "size", "dump", *TARGET, *types, "--settings", "settings.json", "--resamples", "0", "--json")
    assert "adding nodes no longer shortens any wait" in done.err
    assert max(sum(trial["nodes"]) for trial in json.loads(done.out)["trials"]) <= 16


def test_plan_reports_that_limits_prevent_the_targets(fofoca: Fofoca) -> None:
    write_limit_of_one_job()
    done = fofoca(*PLAN, *TARGET, "--assoc", "assoc")
    assert "The remaining waits are caused by limits" in done.out
    assert "have no limits" not in done.err
    assert "have no limits (add --assoc" in fofoca(*PLAN, *TARGET).err


def test_plan_reports_a_gpu_model_that_no_job_can_use(fofoca: Fofoca) -> None:
    warnings = planned(fofoca, *TARGET, "--node-type", "h:cpu=16,memory=128G,gpus=2,model=h100,price=1")["warnings"]
    assert "Node type h can run no job" in warnings[0]
    assert "GPU model a100" in warnings[0]


def test_order_table_includes_running_costs_and_totals(fofoca: Fofoca) -> None:
    planned(fofoca, *TARGET, "--node-type", "hot:cpu=16,memory=64G,price=2,running=1", "--report", "plan.html")
    page = json.loads(Path("plan.html").read_text().split('id="data">')[1].split("</script>")[0])
    rows = next(part["rows"] for part in page["parts"] if part.get("title") == "Nodes to order")
    costs = {row["name"]: row["values"][-3:] for row in rows}
    assert costs == {"gpu": ["60", "0", "60"], "hot": ["8", "4", "28"], "total": ["68", "4", "88"]}


def test_run_reports_added_nodes_that_belong_to_no_partition(fofoca: Fofoca) -> None:
    fofoca("sim", "site", "slurm.conf")
    run = ("sim", "run", "dump", "--cluster", "cluster.toml", "--settings", "settings.json")
    cluster = Path("cluster.toml")
    cluster.write_text(cluster.read_text().replace("count = 2", "count = 3"))
    assert "no partition contains" not in fofoca(*run).err
    cluster.write_text(cluster.read_text() + '\n[[node]]\nname = "big"\ncount = 2\ncpu = 64\nmemory = "256G"\n')
    assert re.search("no partition contains 2 of the nodes.*big-1, big-2", fofoca(*run).err)


def test_sweep_reports_nodes_that_belong_to_no_partition(fofoca: Fofoca) -> None:
    fofoca("sim", "site", "slurm.conf")
    files = ("--cluster", "cluster.toml", "--settings", "settings.json", "--out", "out.jsonl")
    sweep = ("sim", "sweep", "dump", *files, "--nodes", "100%,200%", "--processes", "1", "--json")
    assert "no partition contains" not in fofoca(*sweep).err
    cluster = Path("cluster.toml")
    cluster.write_text(cluster.read_text() + '\n[[node]]\nname = "big"\ncount = 2\ncpu = 64\nmemory = "256G"\n')
    done = fofoca(*sweep)
    assert len(re.findall("no partition contains 4 of the nodes.*big-1, big-2", done.err)) == 1
    assert "no partition contains 4 of the nodes" in done.out
