"""`fofoca sim plan` starts from demand and capacity, and declines if its inputs do not explain the history."""

import json
from pathlib import Path

import pytest

BEGIN = 1_793_000_000
HOUR = 3600
DAY = 86_400
HEADER = "JobID|User|Partition|Submit|Eligible|Start|End|ElapsedRaw|TimelimitRaw|AllocTRES|ReqTRES\n"
NODE = "new:cpu=16,memory=64G,price=1"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("slurm.conf").write_text("NodeName=c[1-2] CPUs=16 RealMemory=65536\nPartitionName=p Nodes=ALL Default=YES\n")


def ran(job, submit_s, wait_s, run_s, cores=16):
    submit = BEGIN + submit_s
    resources = f"cpu={cores},mem=1G,node=1"
    start = submit + wait_s
    return f"{job}|ana|p|{submit}|{submit}|{start}|{start + run_s}|{run_s}|{run_s // 60}|{resources}|{resources}\n"


def never_started(job, end="Unknown", eligible=BEGIN):
    return f"{job}|ana|p|{BEGIN}|{eligible}|None|{end}|0|60||cpu=16,mem=1G,node=1\n"


def plan(fofoca, rows, *words):
    Path("dump").write_text(HEADER + "".join(rows))
    done = fofoca("sim", "plan", "dump", "--slurm-conf", "slurm.conf", "--node-type", NODE, "--json", *words)
    assert done.out, done.err
    return json.loads(done.out)


def test_overloaded_cluster_misses_even_a_generous_target(fofoca):
    rows = [ran(job, job * 10 * HOUR, 0, 18 * HOUR) for job in range(12)]
    result = plan(fofoca, rows, "--growth", "20%", "--target", "p95_wait<100h", "--confidence", "0")
    load = next(load for load in result["load"] if load["resource"] == "cpu")
    assert (load["today"], load["without_purchase"], load["with_purchase"]) == pytest.approx((0.9, 1.08, 0.72))
    assert result["without_purchase"]["unstable"]
    assert result["recommendation"]["cost_range"] == [1, 1]
    assert (result["verdict"], result["recommendation"]["add"]) == ("buy", {"new": 1})


@pytest.mark.parametrize(
    ("row", "count"),
    [
        (never_started(9), 1),
        (never_started("9_[1-9:2,20]"), 6),
        (never_started("9_[1-9:2,20%4]"), 4),
        (never_started(9, end=BEGIN + 600), 1),
        (never_started(9, end=BEGIN + 60), 0),
        (never_started(9, eligible="Unknown"), 0),
    ],
    ids=["pending", "pending array", "throttled array", "cancelled late", "cancelled at once", "held"],
)
def test_jobs_that_waited_in_vain_are_demand(fofoca, row, count):
    result = plan(fofoca, [ran(1, 0, 0, HOUR), ran(2, 0, 0, HOUR), row], "--target", "max_wait<1m")
    assert result["basis"]["jobs_unserved"] == count
    assert result["recommendation"]["add"].get("new", 0) == count


def test_hidden_limit_gives_no_recommendation_until_it_is_described(fofoca):
    rows = [ran(job, 0, job * HOUR, HOUR, cores=4) for job in range(12)]
    result = plan(fofoca, rows, "--target", "p95_wait<1h")
    assert (result["verdict"], result["recommendation"]["meets_targets"]) == ("cannot_tell", False)
    assert result["doubts"][0]["missing"][0] == "limits"
    assert result["causes"]["unexplained"] > 0.8

    Path("limit.json").write_text('[{"kind": "user", "name": "*", "running_jobs_max": 1}]')
    result = plan(fofoca, rows, "--target", "p95_wait<1h", "--settings", "limit.json")
    assert (result["verdict"], result["main_cause"]) == ("targets_missed", "limits")


def test_gpu_partition_without_gpu_requests_names_the_missing_setting(fofoca):
    Path("slurm.conf").write_text("NodeName=g1 CPUs=16 RealMemory=65536 Gres=gpu:1\nPartitionName=p Nodes=g1\n")
    assert plan(fofoca, [ran(1, 0, 0, HOUR, cores=2)], "--target", "max_wait<1h")["verdict"] == "cannot_tell"
    words = ("sim", "plan", "dump", "--slurm-conf", "slurm.conf", "--node-type", NODE, "--target", "max_wait<1h")
    assert "AccountingStorageTRES" in fofoca(*words).out
    assert "Buy nothing" in fofoca(*words, "--model", "plain").out


def test_purchase_is_sized_for_the_busy_week(fofoca):
    rows = [ran(day * 10 + job, day * DAY, 0, HOUR) for day in range(21) for job in range(2)]
    rows += [ran(1000 + day, day * DAY, HOUR, HOUR) for day in (8, 9)]
    target = ("--target", "p95_wait<30m")
    assert plan(fofoca, rows, *target, "--confidence", "0")["verdict"] == "buy_nothing"
    result = plan(fofoca, rows, *target)
    assert [period["add"] for period in result["periods"]] == [{}, {"new": 1}, {}]
    assert result["recommendation"]["add"]["new"] >= 1
    assert result["recommendation"]["cost_range"][0] == 0
    assert not any(alternative["meets_targets"] for alternative in result["alternatives"])


@pytest.mark.parametrize(("nodes", "add"), [("c1", 1), ("c[1-2]", 2)])
def test_retired_nodes_are_replaced(fofoca, nodes, add):
    result = plan(fofoca, [ran(1, 0, 0, HOUR), ran(2, 0, 0, HOUR)], "--target", "max_wait<1m", "--retire", nodes)
    assert result["recommendation"]["add"] == {"new": add}
    assert result["first_miss_month"] == 12


def test_report_without_chances_plots_the_replayed_purchases(fofoca):
    rows = [ran(job, 0, job // 2 * HOUR, HOUR) for job in range(8)]
    plan(fofoca, rows, "--target", "max_wait<90m", "--report", "plan.html")
    page = json.loads(Path("plan.html").read_text().split('id="data">')[1].split("</script>")[0])
    [chart] = page["parts"][1]["parts"]
    assert chart["series"][0]["points"][:3] == [[0, 3 * HOUR], [1, 2 * HOUR], [2, HOUR]]


def test_record_and_options_precede_the_appendix(fofoca):
    Path("dump").write_text(HEADER + "".join(ran(job, 0, job // 2 * HOUR, HOUR) for job in range(8)))
    words = ("--slurm-conf", "slurm.conf", "--node-type", NODE, "--target", "max_wait<90m", "--report", "plan.html")
    first_screen = " ".join(fofoca("sim", "plan", "dump", *words).out.split("Appendix")[0].split())
    assert "longest wait 90 min 3.0 h *" in first_screen
    assert "cheaper 1 new node 1 100% 2.0 h recommended 2 new nodes 2 0% 60 min safer 3" in first_screen
    assert "states no chance of success, because the history is shorter than" in first_screen
    page = json.loads(Path("plan.html").read_text().split('id="data">')[1].split("</script>")[0])
    titles = [part["title"] for part in page["parts"] if part["kind"] in ("table", "divider")]
    assert titles[:4] == ["Options", "Recorded waits", "Nodes to order", "Appendix"]


def test_all_nodes_of_a_partition_can_be_retired(fofoca):
    Path("slurm.conf").write_text("NodeName=c[1-2] CPUs=16\nPartitionName=p Nodes=c1\nPartitionName=q Nodes=c2\n")
    rows = [ran(1, 0, 0, HOUR), ran(2, DAY, 0, HOUR).replace("|p|", "|q|")]
    result = plan(fofoca, rows, "--target", "max_wait<1m", "--retire", "c1", "--confidence", "0")
    assert result["recommendation"]["add"] == {"new": 1}
    (load,) = (load for load in result["load"] if load["partition"] == "q")
    assert load["today"] == load["without_purchase"]


def test_jobs_that_gave_up_beside_idle_nodes_prevent_an_answer(fofoca):
    rows = [ran(1, 0, 0, HOUR), never_started(2, end=BEGIN + 2 * DAY)]
    assert plan(fofoca, rows, "--target", "max_wait<1h")["verdict"] == "cannot_tell"


@pytest.mark.parametrize("failures", [(), ("--failures", "every=365d,repair=1h")])
def test_poor_packing_makes_a_queue_unstable(fofoca, failures):
    rows = [ran(job, job * 4 * HOUR, job // 2 * 2 * HOUR, 10 * HOUR, cores=9) for job in range(24)]
    result = plan(fofoca, rows, "--target", "max_wait<30d", "--confidence", "0", *failures)
    assert (result["without_purchase"]["unstable"], result["recommendation"]["add"]) == (True, {"new": 1})


def test_waiting_for_the_only_large_node_is_a_shortage_of_memory(fofoca):
    Path("slurm.conf").write_text(
        "SelectTypeParameters=CR_Core_Memory\nNodeName=c1 CPUs=16 RealMemory=500\nNodeName=m1 CPUs=16 RealMemory=9000\n"
        "PartitionName=p Nodes=ALL\n"
    )
    rows = [ran(job, 0, job * HOUR, HOUR) for job in range(3)]
    assert plan(fofoca, rows, "--target", "max_wait<1m")["main_cause"] == "memory"


def test_partition_with_only_pending_jobs_can_have_a_target(fofoca):
    Path("slurm.conf").write_text(
        "NodeName=c1 CPUs=16\nNodeName=c2\nPartitionName=p Nodes=c1\nPartitionName=new Nodes=c2\n"
    )
    rows = [ran(1, 0, 0, HOUR), never_started(2).replace("|p|", "|new|")]
    assert plan(fofoca, rows, "--target", "new:max_wait<1m")["recommendation"]["add"] == {"new": 1}


def test_overload_at_the_end_of_the_history_is_todays_load(fofoca):
    rows = [ran(day, day * DAY, 0, HOUR) for day in range(14)]
    rows += [ran(100 + job, (14 + job // 3) * DAY, job // 3 * 2 * HOUR, 18 * HOUR) for job in range(21)]
    result = plan(fofoca, rows, "--target", "max_wait<30d", "--confidence", "0", "--model", "plain")
    assert (result["load"][0]["today"], result["recommendation"]["add"]) == (pytest.approx(1.125), {"new": 1})


def test_target_is_not_met_by_a_partition_in_which_nothing_can_run(fofoca):
    Path("slurm.conf").write_text("NodeName=c[1-2] CPUs=16\nPartitionName=p Nodes=c1\nPartitionName=big Nodes=c2\n")
    rows = [ran(1, 0, 0, HOUR), never_started(2).replace("|p|", "|big|").replace("cpu=16", "cpu=1,gres/gpu=1")]
    assert plan(fofoca, rows, "--target", "big:max_wait<1h")["doubts"][0]["missing"] == ["offers"]


def test_days_before_the_exported_period_do_not_dilute_the_load(fofoca):
    rows = [ran(job, job * 36 * HOUR, HOUR, 3 * DAY) for job in range(40)]
    result = plan(fofoca, rows, "--target", "max_wait<30d", "--confidence", "0", "--model", "plain")
    assert "precede the exported period" in str(result["assumed"])


def test_jobs_that_ran_but_do_not_fit_the_described_nodes_prevent_an_answer(fofoca):
    result = plan(fofoca, [ran(1, 0, 0, HOUR), ran(2, 0, 0, HOUR, cores=32)], "--target", "max_wait<1h")
    assert (result["verdict"], result["doubts"][0]["missing"]) == ("cannot_tell", ["cluster"])


def test_history_of_a_larger_cluster_prevents_an_answer(fofoca):
    rows = [ran(job, job // 3 * 2 * HOUR, 0, HOUR) for job in range(60)]
    assert plan(fofoca, rows, "--target", "max_wait<2h", "--confidence", "0")["doubts"][0]["missing"] == [
        "former_nodes"
    ]


def test_poor_packing_in_the_last_period_makes_a_queue_unstable(fofoca):
    rows = [ran(day, day * DAY, 0, HOUR) for day in range(14)]
    rows += [ran(100 + job, (14 + job // 3) * DAY, job * 3 * HOUR, 20 * HOUR, cores=9) for job in range(21)]
    result = plan(fofoca, rows, "--target", "max_wait<30d", "--confidence", "0", "--model", "plain")
    assert result["recommendation"]["add"] == {"new": 1}


def test_unexplained_tail_prevents_an_answer_although_most_waiting_is_explained(fofoca):
    rows = [ran(job, 0, job // 2 * HOUR, HOUR) for job in range(8)] + [ran(9, DAY, 6 * HOUR, HOUR, cores=1)]
    assert plan(fofoca, rows, "--target", "max_wait<4h")["verdict"] == "cannot_tell"
    assert plan(fofoca, rows, "--target", "mean_wait<90m")["verdict"] != "cannot_tell"


def test_queue_of_another_partition_does_not_hide_jobs_that_gave_up(fofoca):
    Path("slurm.conf").write_text("NodeName=c[1-2] CPUs=16\nPartitionName=p Nodes=c1\nPartitionName=q Nodes=c2\n")
    rows = [ran(job, 0, job * HOUR, HOUR) for job in range(12)]
    rows.append(never_started(20, end=BEGIN + 5 * HOUR).replace("|p|", "|q|"))
    assert plan(fofoca, rows, "--target", "q:max_wait<1h")["verdict"] == "cannot_tell"


def test_batch_that_was_cancelled_early_does_not_decide_a_purchase(fofoca):
    rows = [ran(job, job * HOUR, 0, HOUR) for job in range(24)]
    rows += [never_started(100 + job, end=BEGIN + 600) for job in range(50)]
    result = plan(fofoca, rows, "--target", "p95_wait<2h")
    assert (result["verdict"], result["doubts"][0]["missing"]) == ("cannot_tell", ["real_demand"])


def test_daily_burst_is_not_doubled_if_the_first_one_was_late(fofoca):
    submits = [(day * DAY + 150 * (day == 0), job) for day in range(6) for job in range(4)]
    rows = [ran(at_s + job, at_s + job, job // 2 * HOUR, HOUR) for at_s, job in submits]
    assert plan(fofoca, rows, "--target", "p95_wait<30m")["recommendation"]["add"] == {"new": 2}


def test_load_of_every_resource_grows_by_the_same_factor(fofoca):
    Path("slurm.conf").write_text("SelectTypeParameters=CR_Core_Memory\n" + Path("slurm.conf").read_text())
    rows = [ran(job, job * 10 * HOUR, 0, 5 * HOUR) for job in range(12)]
    loads = plan(fofoca, rows, "--growth", "100%", "--target", "p95_wait<100h", "--confidence", "0")["load"]
    assert {load["resource"]: round(load["without_purchase"] / load["today"], 1) for load in loads} == {
        "cpu": 2,
        "memory": 2,
    }


@pytest.mark.parametrize("source", ["slurm.conf", "history"])
def test_plan_declines_larger_nodes_if_jobs_receive_whole_nodes(fofoca, source):
    rows = [ran(job, job * 10 * HOUR, 0, 18 * HOUR) for job in range(12)]
    if source == "history":
        rows = [row.replace("|cpu=16,mem=1G,node=1\n", "|cpu=2,mem=1G,node=1\n") for row in rows]
    else:
        Path(source).write_text(Path(source).read_text().replace("Default=YES", "Default=YES OverSubscribe=EXCLUSIVE"))
    words = ("--growth", "20%", "--target", "p95_wait<100h", "--confidence", "0")
    assert plan(fofoca, rows, *words)["verdict"] == "buy"
    result = plan(fofoca, rows, *words, "--node-type", "big:cpu=64,memory=256G,price=0.5")
    assert (result["verdict"], result["doubts"][0]["missing"]) == ("cannot_tell", ["node_size"])


def test_plan_declines_if_a_minor_hidden_limit_would_outlast_the_purchase(fofoca):
    # Each day, ana's second job waits an hour for her first on an idle cluster. Others wait much longer for nodes.
    own = [ran(2 * day + turn, day * DAY, turn * HOUR, HOUR, 4) for day in range(6) for turn in range(2)]
    others = [
        ran(100 + 6 * day + turn, day * DAY + 3 * HOUR, turn // 2 * 5 * HOUR, 5 * HOUR).replace("|ana|", f"|u{turn}|")
        for day in range(6)
        for turn in range(6)
    ]
    result = plan(fofoca, own + others, "--target", "p99_wait<30m", "--confidence", "0")
    assert result["verdict"] == "cannot_tell"
    assert "user ana never ran more than 1 jobs" in result["doubts"][-1]["reason"]
    assert plan(fofoca, own + others, "--target", "p99_wait<2h", "--confidence", "0")["verdict"] == "buy"


def test_growth_without_memory_requests_has_a_caution(fofoca):
    Path("dump").write_text(
        HEADER + "".join(ran(job, job * 10 * HOUR, 0, HOUR) for job in range(12)).replace(",mem=1G", "")
    )
    words = ("sim", "plan", "dump", "--slurm-conf", "slurm.conf", "--node-type", NODE, "--target", "p95_wait<1h")
    assert "Caution: this result ignores memory" in fofoca(*words, "--growth", "100%").out
    assert "ignores memory" not in fofoca(*words).out
