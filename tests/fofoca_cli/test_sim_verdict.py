"""All `sim` commands give one verdict, which begins with the facts that could reverse the rest."""

import json
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from sim.planning.live_snapshot import write_live
from sim.results.measures import format_wait
from tests.sim.planning.live_cluster import Cluster
from tests.sim.results.test_report_page import data_of

Fofoca = Callable[..., Any]
BEGIN_S = 1_767_571_200
HOUR_S = 3600
HEADER = "JobIDRaw|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|TotalCPU|MaxRSS"
CONF = "NodeName=n[1-4] CPUs=4 RealMemory=8000\nPartitionName=batch Nodes=n[1-4] Default=YES\n"
NODE = "n:cpu=4,memory=8000M,price=1"
COMPARE = "compare dump slurm.conf --runs 2"
SITE = "site slurm.conf --sacct dump"
WHAT_IF = "what-if --snapshot live.json --history dump"
PLAN = f"plan dump --slurm-conf slurm.conf --node-type {NODE} --target p95_wait<10m"


@pytest.fixture(autouse=True)
def _site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("slurm.conf").write_text(CONF)
    write_live("live.json", Cluster(4).snapshot())


def job(
    submit_s: int,
    wait_s: int | None = None,
    *,
    run_s: int = HOUR_S,
    limit_min: int = 70,
    cpu: float = 1.0,
    owner: str = "ana|lab|batch",
    tres: str = "cpu=4,mem=1000M,node=1",
) -> str:
    start = "" if wait_s is None else BEGIN_S + submit_s + wait_s
    return f"{owner}|{BEGIN_S + submit_s}|{start}|{run_s}|{limit_min}|{tres}|{round(4 * run_s * cpu)}|500M"


def write(jobs: Iterable[str], path: str = "dump") -> None:
    Path(path).write_text("\n".join([HEADER, *(f"{number}|{row}" for number, row in enumerate(jobs, 1))]))


def bursts(size: int, count: int = 4, **options: Any) -> list[str]:
    """Return bursts of jobs that are eight hours apart, with the waits that four nodes give."""
    return [job(burst * 8 * HOUR_S, rank // 4 * HOUR_S, **options) for burst in range(count) for rank in range(size)]


def document(fofoca: Fofoca, command: str) -> Any:
    done = fofoca("sim", *command.split(), "--json")
    assert done.out, done.err
    return json.loads(done.out)


def text(fofoca: Fofoca, command: str) -> str:
    return " ".join(fofoca("sim", *command.split()).out.split())


# --- The order of a headline


@pytest.mark.parametrize("command", [COMPARE, SITE, WHAT_IF])
def test_overload_comes_first(fofoca: Fofoca, command: str) -> None:
    write(job(half_hour * 1800, 0) for half_hour in range(96))
    assert "cannot keep up" not in text(fofoca, f"{command} --growth 90%")
    assert "? The cluster cannot keep up, because jobs need 128% of the cores" in text(
        fofoca, f"{command} --growth 156%"
    )


@pytest.mark.parametrize(("cpu", "is_overloaded"), [(1.0, True), (0.2, False)])
def test_overcommit_adds_no_capacity_for_busy_jobs(fofoca: Fofoca, cpu: float, is_overloaded: bool) -> None:
    write(job(step * 700, cpu=cpu, limit_min=999) for step in range(130))
    headline = document(fofoca, f"{COMPARE} --overcommit 2:1")["headline"]
    assert headline.startswith("The cluster cannot keep up") == is_overloaded


@pytest.mark.parametrize(
    "command",
    [f"{COMPARE} --add 1xn1", "overcommit dump slurm.conf --overcommit 2:1", f"{SITE} --add 1xn1", WHAT_IF],
)
def test_failed_validation_comes_first(fofoca: Fofoca, command: str) -> None:
    write(job(hour * HOUR_S, 5 * HOUR_S) for hour in range(6))
    assert re.search(r"(^|\? )The result is unreliable, because the replay does not", text(fofoca, command))


@pytest.mark.parametrize("command", [COMPARE, SITE])
def test_first_sentence_names_the_groups_that_lose_and_gain_most(fofoca: Fofoca, command: str) -> None:
    partitions = "PartitionName=batch Nodes=n[1-2] Default=YES\nPartitionName=accel Nodes=n[3-4]"
    Path("slurm.conf").write_text(f"{CONF.splitlines()[0]}\n{partitions}")
    write([*(job(0) for _ in range(3)), *(job(0, owner="vera|vision|accel") for _ in range(2))])
    change = "--set partition/accel constraints=node=n4 --set partition/batch constraints=node!=n4"
    assert (
        "? For partition accel, the mean wait rises from 0 s to 30 min, and for partition batch, the mean wait falls "
        "from 20 min to 0 s. The mean wait does not change clearly"
    ) in text(fofoca, f"{command} {change}")


def test_headline_counts_the_jobs_that_would_no_longer_run(fofoca: Fofoca) -> None:
    write([job(0), job(0, tres="cpu=16,mem=4000M,node=4")])
    assert ", and 1 job would no longer run." in text(fofoca, f"{COMPARE} --remove n4")
    assert "no longer run" not in text(fofoca, f"{COMPARE} --add 1xn1")


def test_sleep_is_reported_only_if_hosts_can_sleep(fofoca: Fofoca) -> None:
    write([job(0), job(8 * HOUR_S)])
    assert "Hosts sleep for" in text(fofoca, f"{COMPARE} --sleep-after 10m")
    assert "Hosts sleep for" not in text(fofoca, f"{COMPARE} --add 1xn1")


def test_lost_work_separates_long_requests_from_long_runs(fofoca: Fofoca) -> None:
    write([job(0, limit_min=600), job(0, run_s=3 * HOUR_S, limit_min=600), job(0, run_s=HOUR_S)])
    headline = document(fofoca, f"{COMPARE} --set partition/batch time_limit_max=2h")["headline"]
    assert "80.0% of the work" in headline
    assert "reason: the requested time limit is too long" in headline
    assert "If users request only the time that they need, it loses 60.0% of the work." in headline


# --- A backlog at the start


def write_overload(first_hour: int = 0) -> None:
    """Write five days at 150% load, without the jobs that ended before an hour."""
    starts_s = [rank // 4 * HOUR_S + rank % 4 * 600 for rank in range(720)]
    write(job(rank * 600, at_s - rank * 600) for rank, at_s in enumerate(starts_s) if at_s >= first_hour * HOUR_S)


def test_backlog_is_no_part_of_the_load(fofoca: Fofoca) -> None:
    write_overload()
    assert "cannot keep up" not in text(fofoca, f"{COMPARE} --since 1d --add 4xn1")
    assert "cannot keep up" in text(fofoca, f"{COMPARE} --since 1d --add 1xn1")


@pytest.mark.parametrize(("first_hour", "period"), [(0, ""), (0, "--since 2d"), (78, "")])
def test_backlog_does_not_inflate_the_purchase(fofoca: Fofoca, first_hour: int, period: str) -> None:
    write_overload(first_hour)
    assert document(fofoca, f"{PLAN} {period}")["recommendation"]["add"] == {"n": 3}


def test_backlog_depends_on_the_load_of_its_own_partition(fofoca: Fofoca) -> None:
    Path("slurm.conf").write_text(f"{CONF}NodeName=g1 CPUs=4 RealMemory=8000\nPartitionName=accel Nodes=g1\n")
    write_overload()
    batch = [line.partition("|")[2] for line in Path("dump").read_text().splitlines()[1:]]
    write([*batch, *(job(rank * 1200, rank * 2400, owner="vera|vision|accel") for rank in range(360))])
    plan = f"plan dump --slurm-conf slurm.conf --node-type {NODE},partitions=batch --target batch:p95_wait<10m"
    assert document(fofoca, f"{plan} --since 2d")["recommendation"]["add"] == {"n": 3}


# --- Overcommit


def test_ratio_that_bursts_would_break_is_not_recommended(fofoca: Fofoca) -> None:
    write(bursts(8, cpu=0.5))
    result = document(fofoca, "overcommit dump slurm.conf --overcommit 2:1 --report ratios.html")
    assert result["recommended"]["cpu"] == 1
    assert result["ratios"][1]["remark"] == "jobs exceed their time limits in the pessimistic replay"
    assert all(part in result["answer"] for part in ("from 90 min to 60 min", "to finish is 90 min", "lose 100.0%"))
    assert data_of(Path("ratios.html").read_text())["parts"][0]["title"] == result["answer"]


def test_ratio_that_bursts_would_make_slower_is_not_recommended(fofoca: Fofoca) -> None:
    write(job(0, cpu=0.5, limit_min=999, tres="cpu=4,mem=1000M,node=2") for _ in range(8))
    result = document(fofoca, "overcommit dump slurm.conf --overcommit 2:1")
    assert result["ratios"][1]["remark"] == "jobs finish later in the pessimistic replay"
    assert "It gives 8 jobs with incomplete usage their full requests. To narrow this, start" in result["answer"]


def test_recommendation_has_both_results(fofoca: Fofoca) -> None:
    write(bursts(8, cpu=0.1))
    result = document(fofoca, "overcommit dump slurm.conf --overcommit 2:1")
    finishes_s = [result[name]["mean_turnaround_s"] for name in ("recommended", "pessimistic")]
    assert finishes_s == pytest.approx([3600, 3960])


def test_report_does_not_overwrite_the_history(fofoca: Fofoca) -> None:
    write(bursts(1))
    assert "would overwrite" in fofoca("sim", "overcommit", "dump", "slurm.conf", "--report", "dump").err
    write(bursts(1), "group")
    assert "would overwrite" in fofoca("sim", *f"{COMPARE} --add-jobs group --report group".split()).err


@pytest.mark.parametrize(("cpu", "is_offered"), [(1.0, False), (0.5, False), (0.05, True)])
def test_plan_offers_only_a_ratio_that_overcommit_recommends(fofoca: Fofoca, cpu: float, is_offered: bool) -> None:
    Path("slurm.conf").write_text("NodeName=n1 CPUs=16 RealMemory=64000\nPartitionName=batch Nodes=n1 Default=YES")
    write(bursts(5, cpu=cpu, limit_min=65))
    assert ("Without new hardware: Overcommit CPU by " in text(fofoca, PLAN)) == is_offered
    assert ("should use" in text(fofoca, "overcommit dump slurm.conf --overcommit 1.25:1")) == is_offered


@pytest.mark.parametrize(
    "command",
    [
        "run dump --cluster slurm.conf --policy sjbf",
        "run dump --cluster slurm.conf --homes 1",
        "sweep dump --cluster slurm.conf --out runs --policy sjbf",
        f"{COMPARE} --engine agents",
    ],
)
def test_engine_that_cannot_slow_jobs_refuses_a_new_ratio(fofoca: Fofoca, command: str) -> None:
    write(bursts(8))
    done = fofoca("sim", *command.split(), "--overcommit", "2")
    assert done.code == 2
    assert "Cannot simulate overcommitted nodes" in done.err


def test_planner_on_an_overcommitted_cluster_is_refused(fofoca: Fofoca) -> None:
    write(bursts(8))
    Path("c.toml").write_text('[[node]]\nname = "n"\ncpu = 16\nmemory = "8G"\n[scheduler]\novercommit_cpu = 2\n')
    assert "Use --policy fofoca" in fofoca("sim", "run", "dump", "--cluster", "c.toml", "--policy", "sjbf").err


@pytest.mark.parametrize(
    ("change", "is_stated"), [("--growth 9%", False), ("--overcommit 1", False), ("--overcommit 3", True)]
)
def test_only_a_new_ratio_gets_the_pessimistic_replay(fofoca: Fofoca, change: str, is_stated: bool) -> None:
    write(bursts(8, cpu=0.1, limit_min=999))
    Path("c.toml").write_text('[[node]]\nname = "n"\ncpu = 16\nmemory = "8G"\n[scheduler]\novercommit_cpu = 2\n')
    assert ("pessimistic replay" in document(fofoca, f"compare dump c.toml --runs 2 {change}")["headline"]) == is_stated


# --- The planners' questions


def test_jobs_of_a_new_group_repeat_until_the_history_ends(fofoca: Fofoca) -> None:
    write(bursts(4, count=7))
    write([job(0, owner="neo|new|batch"), job(60, owner="neo|new|missing")], "group")
    headline = document(fofoca, f"{SITE} --add-jobs group")["answers"]["What would change with the jobs of group?"]
    assert headline.startswith("2 of the 5 jobs that the change adds cannot run.")
    assert "The change adds 3 jobs with a mean wait of" in headline
    assert document(fofoca, PLAN)["verdict"] == "buy_nothing"
    write([job(0, owner="neo|new|batch")], "group")
    assert document(fofoca, f"{PLAN} --add-jobs group")["recommendation"]["add"] == {"n": 1}


@pytest.mark.parametrize(
    ("options", "effect"),
    [
        ("--add 1xn1 --node-hour-price 0.5", "costs 12.00 more, because running all nodes costs 60.00"),
        ("--remove n[3-4] --energy-price 0.25 200", "saves 2.40, because running all nodes costs 2.40 instead of 4.80"),
        ("--sleep-after 1h --node-hour-price 1", "saves 2"),
    ],
)
def test_prices_give_the_cost_or_the_saving(fofoca: Fofoca, options: str, effect: str) -> None:
    write(bursts(1))
    assert f"In 24 h, the change {effect}" in document(fofoca, f"{COMPARE} {options}")["headline"]


def test_second_history_may_begin_at_any_time(fofoca: Fofoca) -> None:
    write(bursts(1))
    Path("late.swf").write_text(f"1 900000 0 60 1 -1 -1 1 60 -1 1 1{' -1' * 6}")
    assert "adds 2 jobs with a mean wait of 0 s" in text(fofoca, f"{SITE} --add-jobs late.swf")


def test_size_states_an_overload_and_a_slowdown_before_its_answer(fofoca: Fofoca) -> None:
    write(job(half_hour * 1800, limit_min=999) for half_hour in range(60))
    size = f"size dump --node-type {NODE} --resamples 0 --target p95_wait<100h"
    assert "The cluster cannot keep up, because jobs need 200% of the cores" in text(fofoca, size)
    write(bursts(8, limit_min=999))
    slowed = text(fofoca, f"{size.replace('100h', '1m')} --overcommit 2:1")
    assert "rises from 90 min to 2.0 h" in slowed
    assert "enough" not in slowed


@pytest.mark.parametrize(
    "options", [{"owner": "neo|new|missing"}, {"tres": "cpu=4,gres/gpu=1,node=1"}, {"tres": "cpu=4,mem=99G,node=1"}]
)
def test_added_jobs_that_cannot_run_are_lost_work(fofoca: Fofoca, options: dict[str, Any]) -> None:
    write(bursts(4, count=3))
    write([job(0, **options)], "group")
    done = fofoca("sim", *PLAN.split(), "--add-jobs", "group", "--json")
    lost = json.loads(done.out)["lost_work"]
    assert (done.code != 0, lost["jobs"], lost["is_material"]) == (True, 1, True)
    assert document(fofoca, f"{COMPARE} --add-jobs group")["figures"]["jobs_rejected"]["after"] == 1
    for command in (PLAN, COMPARE, SITE):
        assert "Most frequent reason: " in text(fofoca, f"{command} --add-jobs group")


def test_small_group_that_cannot_run_fails_a_plan(fofoca: Fofoca) -> None:
    write(job(rank * 600, 0, run_s=60) for rank in range(120))
    write([job(0, run_s=60, owner="neo|new|missing")], "group")
    assert document(fofoca, f"{PLAN} --add-jobs group")["lost_work"]["is_material"]


@pytest.mark.parametrize("command", [COMPARE, SITE, WHAT_IF])
def test_headline_has_the_mean_wait_of_all_jobs(fofoca: Fofoca, command: str) -> None:
    write(bursts(8))
    assert "With the added jobs, the mean wait rises from 30 min to " in text(fofoca, f"{command} --add-jobs dump")


def test_added_jobs_do_not_lose_every_tie(fofoca: Fofoca) -> None:
    write(bursts(8))
    result = text(fofoca, f"{SITE} --add-jobs dump")
    assert "all 32 30 min 30 min 90 min (64 jobs)" in result


def test_run_and_sweep_show_evictions(fofoca: Fofoca) -> None:
    write(row.replace("|500M", "|7900M") for row in bursts(8, tres="cpu=1,mem=8000M,node=1"))
    options = "dump --cluster slurm.conf --overcommit 1:2"
    assert "The number of evictions rises from 0 to 16." in text(fofoca, f"run {options}")
    assert document(fofoca, f"run {options}")["evictions"] == 16
    assert "evictions lost_core_hours" in text(fofoca, f"sweep {options} --out runs")
    assert document(fofoca, f"sweep {options} --out runs")[0]["figures"]["evictions"] == 16


def test_utilisation_of_the_physical_cores_does_not_depend_on_the_ratio(fofoca: Fofoca) -> None:
    write(bursts(4, count=1, cpu=0.1))
    runs = document(fofoca, "sweep dump --cluster slurm.conf --overcommit 1,2:1 --out runs")
    assert [run["figures"]["physical_utilisation"] for run in runs] == [1, 1]
    assert "Jobs request 100.0% of the physical cores" in text(fofoca, "run dump --cluster slurm.conf --overcommit 2:1")


def test_compare_states_the_prices_of_a_node_type(fofoca: Fofoca) -> None:
    write(bursts(1))
    options = "--add 2xbox --node-type box:cpu=4,memory=8G,price=900,running=70"
    assert "the new nodes cost 1,800 to buy and 140 a year to run." in text(fofoca, f"{COMPARE} {options}")


def test_load_of_today_excludes_the_added_jobs(fofoca: Fofoca) -> None:
    write(bursts(8, count=6))
    assert "partition batch, cores 25% 50%" in text(fofoca, f"{PLAN} --add-jobs dump")


# --- Jobs that arrive together


def test_size_begins_its_search_near_the_answer(fofoca: Fofoca) -> None:
    write(job(0, run_s=60) for _ in range(30))
    result = document(fofoca, f"size dump --node-type {NODE} --target max_wait<2m")
    assert result["nodes"] == {"n": 15}
    assert max(trial["nodes"][0] for trial in result["trials"]) == 30


def test_utilisation_does_not_come_from_the_artificial_delays(fofoca: Fofoca) -> None:
    write(job(0, owner=f"u{user}|lab|batch") for user in range(6))
    result = document(fofoca, f"{COMPARE} --add 4xn1 --node-hour-price 1")
    assert "The running costs are unknown" in result["headline"]
    figures = result["figures"]
    assert figures["utilisation"]["before"] == pytest.approx(6 / 8, abs=0.01)
    assert figures["memory_utilisation"]["after"] == pytest.approx(6000 / 64000, abs=0.01)


# --- One history and one change for every command


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_commands_agree_on_the_effect_of_a_change(fofoca: Fofoca, seed: int) -> None:
    rng = Random(seed)
    submits_s = sorted(rng.sample(range(0, 8 * HOUR_S, 300), 40))
    write(
        job(at_s, run_s=rng.randrange(600, 7200), limit_min=rng.choice((125, 999)), cpu=rng.choice((0.1, 0.6, 1.0)))
        for at_s in submits_s
    )
    change = ("--overcommit 2:1", "--set user/ana running_jobs_max=3", "--growth 50%", "--overcommit 3:1")[seed]
    compared = document(fofoca, f"compare dump slurm.conf --runs 3 {change}")
    site = document(fofoca, f"{SITE} {change}")
    what_if = document(fofoca, f"{WHAT_IF} {change}")["history"]
    waits_s = {
        "site": site["waits"]["changed"]["all"]["mean_s"],
        "what-if": what_if["models"]["plain"]["then"]["mean_wait_s"],
    }
    target = "--target mean_wait<999h --confidence 0 --model plain"
    planned = document(fofoca, f"plan dump --slurm-conf slurm.conf --node-type {NODE} {target} {change}")
    losses = [planned["lost_work"]["jobs"]]
    if "growth" not in change:  # A plan draws other copies, and a comparison omits their waits.
        waits_s["plan"] = planned["without_purchase"]["waits"]["mean_wait_s"]
        wait = compared["figures"]["mean_wait_s"]
        assert waits_s["site"] == pytest.approx(wait["after"], abs=wait["noise"])
    if "overcommit" in change:
        run = document(fofoca, f"run dump --cluster slurm.conf {change}")
        _, ratio = document(fofoca, f"overcommit dump slurm.conf {change}")["ratios"]
        (swept,) = document(fofoca, f"sweep dump --cluster slurm.conf --out runs {change}")
        waits_s |= {
            "run": run["mean_wait_s"],
            "overcommit": ratio["mean_wait_s"],
            "sweep": swept["figures"]["mean_wait_s"],
        }
        losses += [run.get("lost_work", {"jobs": 0})["jobs"], ratio["lost_work"]["jobs"], swept["figures"]["overruns"]]
        assert (
            run["mean_turnaround_s"]
            == swept["figures"]["mean_turnaround_s"]
            == pytest.approx(ratio["mean_turnaround_s"])
        )
    assert waits_s == pytest.approx(dict.fromkeys(waits_s, waits_s["site"])), f"seed {seed}"
    assert set(losses) == {compared["lost_work"]["jobs"]}, f"seed {seed}"


# --- Facts that a mean would hide


def test_longer_second_history_adds_its_busiest_period(fofoca: Fofoca) -> None:
    write(bursts(1))
    quiet = [job(day * 24 * HOUR_S) for day in range(3)]
    write([*quiet, *(job(72 * HOUR_S + rank * 60) for rank in range(30))], "group")
    done = fofoca("sim", *f"{COMPARE} --add-jobs group".split())
    assert "only the busiest period of that length is added (30 of 33 jobs)" in done.err
    assert "The change adds 30 jobs" in " ".join(done.out.split())


def test_mean_wait_of_all_jobs_lies_between_its_parts(fofoca: Fofoca) -> None:
    write(job(rank // 2 * HOUR_S, 0) for rank in range(48))
    result = document(fofoca, f"{COMPARE} --add-jobs dump")
    recorded_s, all_s = (result["figures"][name]["after"] for name in ("mean_wait_s", "mean_wait_of_all_s"))
    assert all_s > recorded_s / 2
    assert f"adds 48 jobs with a mean wait of {format_wait(2 * all_s - recorded_s)}." in result["headline"]


def test_failed_nodes_count_as_removed_ones(fofoca: Fofoca) -> None:
    write(job(half_hour * 1800, 0) for half_hour in range(96))
    Path("down.csv").write_text("node,down_s,up_s\nn2,0,\nn2,100,200\nn3,0,\nn4,0,\n")
    for change in ("--remove n[2-4]", "--failures down.csv"):
        headline = document(fofoca, f"{COMPARE} {change} --node-hour-price 1")["headline"]
        assert "jobs need 200% of the cores" in headline
        assert "costs 47.50 instead of 190.00" in headline


def test_overcommit_cannot_tell_without_the_usage_of_the_scarce_memory(fofoca: Fofoca) -> None:
    write(row.removesuffix("500M") for row in bursts(8, tres="cpu=1,mem=8000M,node=1"))
    assert "Cannot tell whether this site should overcommit" in text(fofoca, "overcommit dump slurm.conf")


def test_sweep_counts_the_jobs_that_do_not_run(fofoca: Fofoca) -> None:
    write([*bursts(1), job(25 * HOUR_S, 0, tres="cpu=4,mem=32000M,node=4")])
    table = text(fofoca, "sweep dump --cluster slurm.conf --nodes 75%,100% --out runs")
    assert re.search(r"NODE_COUNT JOBS_UNFINISHED .* 3 1 16 .* 4 0$", table)


def test_plan_names_the_purchase_with_which_work_is_lost(fofoca: Fofoca) -> None:
    write(bursts(10))
    assert "These figures include the purchase of " in text(fofoca, f"{PLAN} --overcommit 2:1")
