"""The worst partition or GPU model decides a verdict, however few jobs it has."""

import json
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from typing import Any

import pytest

Fofoca = Callable[..., Any]
BEGIN_S = 1_793_577_600
HOUR_S = 3600
DAY_S = 86_400
HEADER = "JobIDRaw|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|TotalCPU|TRESUsageInTot"
NODES = "NodeName=c1 CPUs=32 RealMemory=256000\nNodeName=g1 CPUs=32 RealMemory=256000 Gres=gpu:4\n"
PARTITIONS = "PartitionName=cpu Nodes=c1 Default=YES\nPartitionName=gpu Nodes=g1\n"
OFFERS = "--node-type gpu:cpu=32,memory=256G,gpus=4,price=60 --node-type cpu:cpu=32,memory=256G,price=9"
PLAN = f"plan dump --slurm-conf slurm.conf {OFFERS} --confidence 0"
SIZE = "size dump slurm.conf --resamples 0"
COMPARE = "compare dump slurm.conf --runs 2"


@pytest.fixture(autouse=True)
def _site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("slurm.conf").write_text(NODES + PARTITIONS)


def job(
    partition: str,
    at_s: int,
    wait_s: int | None,
    run_s: int,
    tres: str,
    *,
    core_s: float = 0,
    usage: str = "",
    limit: float = 2,
) -> str:
    start = "" if wait_s is None else BEGIN_S + at_s + wait_s
    owner = f"{partition}_user|{partition}_lab|{partition}"
    times = f"{BEGIN_S + at_s}|{start}|{run_s}|{round(limit * run_s / 60)}"
    return f"{owner}|{times}|{tres},mem=1G,node=1|{core_s or ''}|{usage}"


def write(*parts: Iterable[str]) -> None:
    rows = (row for part in parts for row in part)
    Path("dump").write_text("\n".join([HEADER, *(f"{number}|{row}" for number, row in enumerate(rows, 1))]))


def quiet_cpu_jobs(partition: str = "cpu") -> list[str]:
    return [job(partition, at_s, 0, 1800, "cpu=16") for at_s in range(0, 3 * DAY_S, 1800)]


def gpu_queue(partition: str = "gpu", count: int = 4, run_s: int = 8 * HOUR_S) -> list[str]:
    """Return jobs that arrive together, and that run one after the other on the GPU node."""
    return [job(partition, 0, rank * run_s, run_s, "cpu=1,gres/gpu=4") for rank in range(count)]


def run(fofoca: Fofoca, command: str) -> tuple[int, Any]:
    done = fofoca("sim", *command.split(), "--json")
    assert done.out, done.err
    return done.code, json.loads(done.out)


# --- Targets


def test_target_without_a_partition_holds_in_each_one(fofoca: Fofoca) -> None:
    write(quiet_cpu_jobs(), gpu_queue())
    code, plan = run(fofoca, f"{PLAN} --target p95_wait<4h")
    assert (code, plan["recommendation"]["add"]) == (0, {"gpu": 3})
    assert plan["today"]["waits"] == {"p95_wait_s": 0, "cpu:p95_wait_s": 0, "gpu:p95_wait_s": DAY_S}
    assert run(fofoca, f"{PLAN} --target cpu:p95_wait<4h")[1]["verdict"] == "buy_nothing"
    text = " ".join(fofoca("sim", *f"{PLAN} --target p95_wait<4h".split()).out.split())
    assert "With today's load, the 95th percentile wait in partition gpu is 24 h." in text
    assert "95th percentile wait in partition gpu 24 h 24 h 0 s" in text


@pytest.mark.parametrize(("partition", "key"), [("", "gpu"), ("all", "all:gpu")])
def test_gpu_jobs_are_a_group_without_a_partition_of_their_own(fofoca: Fofoca, partition: str, key: str) -> None:
    Path("slurm.conf").write_text(f"{NODES}PartitionName=all Nodes=ALL Default=YES")
    write(quiet_cpu_jobs(partition), gpu_queue(partition))
    _, plan = run(fofoca, f"{PLAN} --target p95_wait<4h")
    assert (plan["recommendation"]["add"], plan["today"]["waits"][f"{key}:p95_wait_s"]) == ({"gpu": 3}, DAY_S)


@pytest.mark.parametrize("command", [PLAN, "size dump --node-type gpu:cpu=32,memory=256G,gpus=4"])
def test_few_short_jobs_that_miss_a_target_need_nodes(fofoca: Fofoca, command: str) -> None:
    write(quiet_cpu_jobs() * 2, gpu_queue(count=6, run_s=HOUR_S))
    code, result = run(fofoca, f"{command} --target p95_wait<30m")
    assert code == 0
    assert result["recommendation"]["add"] == {"gpu": 5} if command == PLAN else result["nodes"] == {"gpu": 7}


@pytest.mark.parametrize("wait_s", [5 * HOUR_S, 3 * DAY_S])
def test_few_unexplained_waits_above_a_target_prevent_advice(fofoca: Fofoca, wait_s: int) -> None:
    write(quiet_cpu_jobs() * 2, [job("gpu", day * DAY_S, wait_s, 600, "cpu=1,gres/gpu=1") for day in range(3)])
    code, plan = run(fofoca, f"{PLAN} --target p95_wait<4h")
    assert (code, plan["today"]["waits"]["p95_wait_s"]) == (2, 0)


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (f"{COMPARE} --add 1xg1", 2),
        (f"{COMPARE} --add 1xc1", 0),
        (f"{SIZE} --node-type g:cpu=32,memory=256G,gpus=4 --target p95_wait<1h", 2),
        (f"{SIZE} --node-type g:cpu=32,memory=256G,gpus=4 --target p95_wait<2h", 0),
        (f"{PLAN} --target p95_wait<2h --growth 1%", 0),
    ],
)
def test_long_waits_of_few_jobs_matter_where_they_are_in_question(fofoca: Fofoca, command: str, code: int) -> None:
    write(quiet_cpu_jobs() * 2, [job("gpu", day * DAY_S, 4200, 600, "cpu=1,gres/gpu=1") for day in range(3)])
    assert run(fofoca, command)[0] == code


def test_job_keeps_its_gpu_model_when_the_last_such_node_leaves(fofoca: Fofoca) -> None:
    nodes = "NodeName=a1 CPUs=32 Gres=gpu:a100:4\nNodeName=v1 CPUs=32 Gres=gpu:v100:4\n"
    Path("slurm.conf").write_text(f"{nodes}PartitionName=gpu Nodes=ALL Default=YES")
    models = ["a100", "v100"] * 3
    rows = (job("gpu", 0, 0, HOUR_S, f"cpu=1,gres/gpu=1,gres/gpu:{model}=1") for model in models)
    write(f"{row}|{row.split('|')[7]}" for row in rows)
    Path("dump").write_text(Path("dump").read_text().replace(HEADER, f"{HEADER}|ReqTRES"))
    a, v = (f"--node-type {name}:cpu=32,memory=256G,gpus=4,model={name}100,price=1" for name in "av")
    plan = "plan dump slurm.conf --target p95_wait<1h --remove v1"
    assert run(fofoca, f"{plan} {a} {v}")[1]["recommendation"]["add"] == {"v": 1}
    assert run(fofoca, f"{plan} {a.replace(',model=a100', '')}")[1]["recommendation"]["add"] == {"a": 1}
    assert run(fofoca, f"{plan} {a}")[0] == 2
    assert len(run(fofoca, f"{COMPARE} --remove v1")[1]["newly_rejected"]) == 3
    Path("after.conf").write_text(Path("slurm.conf").read_text().replace("v100", "a100"))
    assert len(run(fofoca, "compare dump slurm.conf after.conf --runs 2")[1]["newly_rejected"]) == 3
    assert run(fofoca, f"{SIZE} --target p95_wait<1h {a} {v}")[1]["nodes"] == {"a": 1, "v": 1}
    assert fofoca("sim", *f"{SIZE} --target p95_wait<1h {a}".split()).code == 2


@pytest.mark.parametrize(
    "few",
    [
        [job("gpu", rank * 12 * HOUR_S, 290, 300, "cpu=1,gres/gpu=1") for rank in range(4)],
        [job("gpu", 0, 0, 300, "cpu=1,gres/gpu=1"), job("gpu", 3 * DAY_S - 3000, None, 300, "cpu=1,gres/gpu=1")],
        [job("gpu", 3 * DAY_S - 60, rank * 300, 300, "cpu=1,gres/gpu=4") for rank in range(4)],
    ],
    ids=["unexplained", "pending", "queued at the end"],
)
def test_few_short_jobs_that_meet_a_target_do_not_prevent_advice(fofoca: Fofoca, few: list[str]) -> None:
    write(quiet_cpu_jobs(), few)
    code, plan = run(fofoca, f"{PLAN} --target p95_wait<40m --growth 1%")
    assert (code, plan["verdict"]) == (0, "buy_nothing")


def test_forecasts_of_all_jobs_groups_and_alternatives_agree(fofoca: Fofoca) -> None:
    rng = Random(1)
    rows = []
    for partition, rank in (("cpu", 0), ("gpu", -1)):  # Unlike the replay, one partition served its latest job first.
        jobs_s = sorted(rng.randrange(3 * DAY_S) for _ in range(50))
        now_s = 0
        while jobs_s:
            now_s = max(now_s, jobs_s[0])
            at_s = [at_s for at_s in jobs_s if at_s <= now_s][rank]
            jobs_s.remove(at_s)
            rows.append(job(partition, at_s, now_s - at_s, HOUR_S, "cpu=32"))
            now_s += HOUR_S
    Path("slurm.conf").write_text(NODES.replace(" Gres=gpu:4", "") + PARTITIONS)
    write(rows)
    code, plan = run(fofoca, f"{PLAN} --target p95_wait<2h --growth 30% --replays 12")
    assert code == 0, plan["headline"]
    for forecast in (plan["without_purchase"], *plan["alternatives"], *plan["frontier"]):
        whole_s, *groups_s = forecast["waits"].values()
        assert min(groups_s) <= whole_s <= max(groups_s)
    # Exact time limits change nothing if each job fills its partition.
    (exact,) = (change for change in plan["alternatives"] if "time limits" in change["change"])
    assert exact["waits"] == pytest.approx(plan["without_purchase"]["waits"])


# --- Load, lost work and validation


def test_load_is_that_of_each_gpu_model(fofoca: Fofoca) -> None:
    nodes = "NodeName=h1 CPUs=32 Gres=gpu:h100:2\nNodeName=v1 CPUs=32 Gres=gpu:v100:8\n"
    Path("slurm.conf").write_text(f"{nodes}PartitionName=gpu Nodes=ALL Default=YES")
    write(job("gpu", at_s, 0, 4 * HOUR_S, "cpu=1,gres/gpu=1,gres/gpu:h100=1") for at_s in range(0, 3 * DAY_S, 8000))
    assert "jobs need 13" in (headline := run(fofoca, f"{COMPARE} --growth 50%")[1]["headline"])
    assert "% of the h100 GPUs of partition gpu" in headline
    loads = run(fofoca, f"{PLAN} --target p95_wait<1h")[1]["load"]
    assert {load["model"]: round(load["today"], 1) for load in loads if load["resource"] == "gpus"} == {
        "": 0.2,
        "h100": 0.9,
    }


def test_lost_work_is_the_largest_share_of_any_resource(fofoca: Fofoca) -> None:
    write(quiet_cpu_jobs(), gpu_queue(count=1))
    code, plan = run(fofoca, f"{PLAN} --target p95_wait<4h --set partition/gpu time_limit_max=1h")
    assert (code, plan["verdict"], plan["lost_work"]["work_share"]) == (2, "targets_missed", 1)


def test_work_that_one_partition_loses_rules_out_a_change(fofoca: Fofoca) -> None:
    small = [job("gpu", rank * HOUR_S, 0, 120 if rank else 1200, "cpu=1,gres/gpu=1") for rank in range(20)]
    Path("slurm.conf").write_text(NODES.replace("256000\n", "256000 Gres=gpu:4\n") + PARTITIONS)
    write((row.replace("cpu=16", "cpu=16,gres/gpu=1") for row in quiet_cpu_jobs()), small)
    code, plan = run(fofoca, f"{PLAN} --target p95_wait<4h --set partition/gpu time_limit_max=10m")
    assert max(plan["lost_work"]["job_share"], plan["lost_work"]["work_share"]) < 0.01
    assert code == 2
    assert "For partition gpu, the loss is 34.5%." in plan["headline"]


def unexplained_gpu_waits() -> list[str]:
    """Return jobs that waited beside idle GPUs for irregular times."""
    return [job("gpu", rank * 3 * HOUR_S, 900 + rank * 37, 600, "cpu=1,gres/gpu=1") for rank in range(20)]


def busy_cpu_jobs() -> list[str]:
    return [job("cpu", day * DAY_S, rank * HOUR_S, HOUR_S, "cpu=32") for day in range(3) for rank in range(10)]


@pytest.mark.parametrize(("change", "code"), [("--add 1xg1", 2), ("--growth gpu_lab=50%", 2), ("--add 1xc1", 0)])
def test_failed_validation_prevents_an_answer_about_its_partition(fofoca: Fofoca, change: str, code: int) -> None:
    write(busy_cpu_jobs(), unexplained_gpu_waits())
    status, result = run(fofoca, f"{COMPARE} {change}")
    assert (status, result["validation"]["verdict"]) == (code, "unreliable")
    assert result["headline"].startswith("The result is unreliable for partition gpu") == bool(code)
    assert ("The mean wait" in result["headline"]) != bool(code)


@pytest.mark.parametrize(
    ("target", "verdict"),
    [("p95_wait<30m", "cannot_tell"), ("cpu:p95_wait<30m", "buy_nothing"), ("p95_wait<30d", "buy_nothing")],
)
def test_plan_needs_a_valid_replay_where_a_target_is_at_stake(fofoca: Fofoca, target: str, verdict: str) -> None:
    write(quiet_cpu_jobs(), [job("gpu", 0, 0, 8 * HOUR_S, "cpu=1,gres/gpu=4") for _ in range(4)])
    code, plan = run(fofoca, f"{PLAN} --target {target} --growth 1%")
    assert (code, plan["verdict"]) == (2 if verdict == "cannot_tell" else 0, verdict)


@pytest.mark.parametrize("tres", ["cpu=1,gres/mps=50", "cpu=1,gres/gpu=8"])
def test_no_model_overrides_ignored_demand(fofoca: Fofoca, tres: str) -> None:
    write(quiet_cpu_jobs(), [job("gpu", 0, None, 8 * HOUR_S, tres) for _ in range(4)])
    code, plan = run(fofoca, f"{PLAN} --target p95_wait<4h --model plain")
    assert (code, plan["verdict"]) == (2, "cannot_tell")


@pytest.mark.parametrize("command", [f"{PLAN} --target p95_wait<4h", f"{COMPARE} --add 1xc1"])
def test_user_can_declare_that_no_job_waits_for_a_resource(fofoca: Fofoca, command: str) -> None:
    tres = "cpu=1,gres/gpu=1,gres/tmpdisk=10G,gres/nic=1"
    write(quiet_cpu_jobs(), [job("gpu", 0, 0, HOUR_S, tres), job("gpu", 3 * DAY_S, None, HOUR_S, tres)])
    code, result = run(fofoca, f"{command} --ignore-resource gres/nic")
    assert code == 2
    assert "for gres/tmpdisk. If no job waits for that resource, name it with --ignore-resource." in result["headline"]
    assert run(fofoca, f"{command} --ignore-resource gres/nic --ignore-resource gres/tmpdisk")[0] == 0
    assert "Use one of gres/nic, gres/tmpdisk." in fofoca("sim", *command.split(), "--ignore-resource", "nic").err


def test_sweep_resumes_only_with_the_same_period(fofoca: Fofoca) -> None:
    write(row.replace("cpu=16", "cpu=16,gres/nic=1") for row in quiet_cpu_jobs())
    command = "sweep dump --cluster slurm.conf --out sweep.jsonl --processes 1 --ignore-resource gres/nic"
    results = [run(fofoca, f"{command} {period}") for period in ("", "--since 1d")]
    assert [(code, rows[0]["figures"]["jobs"] < 100) for code, rows in results] == [(0, False), (0, True)]


@pytest.mark.parametrize(
    ("gap_s", "share", "answer"),
    [
        (2 * HOUR_S, 0.3, "The capacity suffices on average"),
        (HOUR_S, 0.3, "Waste causes this shortage, because without it the load would be 30%."),
        (HOUR_S, 0.95, "That is a real shortage."),
        (HOUR_S, 0, "That is a shortage, but the history does not show whether waste causes it."),
    ],
)
def test_compare_tells_a_shortage_from_waste(fofoca: Fofoca, gap_s: int, share: float, answer: str) -> None:
    write(job("cpu", at_s, 0, HOUR_S, "cpu=32", core_s=share * 32 * HOUR_S) for at_s in range(0, 2 * DAY_S, gap_s))
    assert answer in run(fofoca, COMPARE)[1]["headline"]


# --- Overcommit


def idle_cpu_jobs(share: float = 0.1, limit: float = 4) -> list[str]:
    return [
        job("cpu", day * DAY_S, rank * HOUR_S, HOUR_S, "cpu=32", core_s=share * 32 * HOUR_S, limit=limit)
        for day in range(5)
        for rank in range(4)
    ]


def test_ratio_is_advised_for_each_partition(fofoca: Fofoca) -> None:
    busy = [job("gpu", 0, rank * 8 * HOUR_S, 8 * HOUR_S, "cpu=32", core_s=256 * HOUR_S, limit=1.1) for rank in range(4)]
    write(idle_cpu_jobs(), busy)
    code, result = run(fofoca, "overcommit dump slurm.conf --overcommit 2:1,4:1")
    assert (code, result["recommended"]["cpu"]) == (0, 1)
    advice = {tuple(pool["nodes"]): pool["cpu"] for pool in result["partitions"]}
    assert advice == {("c1",): 4, ("g1",): 1}
    assert "Partition cpu should use overcommit_cpu = 4 on c1, which shortens" in result["answer"]
    assert "Partition gpu should not overcommit" in result["answer"]


def test_ratio_that_delays_one_group_is_not_advised(fofoca: Fofoca) -> None:
    Path("slurm.conf").write_text("NodeName=g1 CPUs=32 RealMemory=256000 Gres=gpu:4\nPartitionName=cpu Nodes=g1")
    busy = [
        job("cpu", hour * HOUR_S, None, HOUR_S, "cpu=16,gres/gpu=4", core_s=16 * HOUR_S, limit=9)
        for hour in range(0, 120, 6)
    ]
    queued = [
        job("cpu", hour * HOUR_S + 1, None, HOUR_S, "cpu=16", core_s=10 * HOUR_S, limit=9) for hour in range(0, 120, 6)
    ]
    write(busy, queued * 3)
    _, result = run(fofoca, "overcommit dump slurm.conf --overcommit 2:1")
    assert result["ratios"][1]["remark"] == "jobs finish later for GPU jobs in partition cpu"


def test_partition_without_usage_fails_the_advice_but_leaves_that_of_others(fofoca: Fofoca) -> None:
    write(idle_cpu_jobs(), gpu_queue())
    code, result = run(fofoca, "overcommit dump slurm.conf --overcommit 4:1")
    assert (code, result["verdict"]) == (2, "cannot_tell")
    assert "Partition cpu should use" in result["answer"]


@pytest.mark.parametrize("command", [f"{PLAN} --target p95_wait<90m", COMPARE])
def test_ratio_that_fails_the_pessimistic_replay_prevents_advice(fofoca: Fofoca, command: str) -> None:
    write(idle_cpu_jobs(0.5, limit=1.15))
    code, result = run(fofoca, f"{command} --overcommit 2:1")
    assert (code, result["objections"][0]["missing"]) == (2, ["lower_ratio"])
    assert "Buy" not in result["headline"]


# --- Alternatives to buying


def test_plan_shows_that_sharing_needs_fewer_nodes(fofoca: Fofoca) -> None:
    def burst(usage: str) -> list[str]:
        return [
            job("gpu", day * DAY_S, None, 2 * HOUR_S, "cpu=1,gres/gpu=1", usage=usage)
            for day in range(3)
            for _ in range(8)
        ]

    write(burst("gres/gpumem=4G,gres/gpuutil=20"), burst("gres/gpumem=40G,gres/gpuutil=95"))
    command = f"{PLAN} --target max_wait<1h"
    _, plan = run(fofoca, command)
    sharing = next(other for other in plan["alternatives"] if other["change"] == "Share GPUs between users")
    assert (plan["recommendation"]["add"], sharing["purchase"]["add"]) == ({"gpu": 3}, {"gpu": 2})
    assert sharing["purchase"]["meets_targets"]
    assert sharing["pessimistic"]["waits"]
    text = " ".join(fofoca("sim", *command.split()).out.split())
    assert text.index("Of their allocations, jobs used") < text.index(
        "With fewer nodes: Share GPUs between users, and buy 2 gpu nodes for 120."
    )
    assert "In a pessimistic replay, the longest wait is" in text
    _, shared = run(fofoca, f"{command} --share-gpus all")
    assert shared["recommendation"]["add"] == {"gpu": 2}
    assert "In a pessimistic replay, where jobs on one GPU" in shared["headline"]


def test_queue_of_another_partition_hides_no_saving(fofoca: Fofoca) -> None:
    write(idle_cpu_jobs(), gpu_queue())
    _, plan = run(fofoca, f"{PLAN} --target max_wait<1m")
    smaller = next(other for other in plan["alternatives"] if other["change"].startswith("Have users request what"))
    assert (plan["recommendation"]["add"], smaller["purchase"]["add"]) == ({"cpu": 3, "gpu": 3}, {"gpu": 3})
    assert "bursts" in smaller["assumed"][0]


def test_plan_lists_overcommit_and_smaller_requests(fofoca: Fofoca) -> None:
    write(idle_cpu_jobs())
    _, plan = run(fofoca, f"{PLAN} --target max_wait<1m")
    still_needed = {other["change"]: other["purchase"] and other["purchase"]["add"] for other in plan["alternatives"]}
    assert plan["recommendation"]["add"] == {"cpu": 3}
    assert (still_needed["Have users request what they use"], still_needed["Overcommit CPU by 2"]) == ({}, {"cpu": 1})


def test_plan_tries_the_ratio_that_overcommit_advises(fofoca: Fofoca) -> None:
    write(row.replace("cpu=32", "cpu=16") for row in idle_cpu_jobs(share=0.275))
    Path("slurm.conf").write_text(NODES.replace("CPUs=32", "CPUs=22") + PARTITIONS)
    _, plan = run(fofoca, f"{PLAN} --target max_wait<1m")
    assert "Overcommit CPU by 1.5" in [other["change"] for other in plan["alternatives"]]


def test_plan_replays_fewer_draws_with_the_slow_queue(fofoca: Fofoca) -> None:
    write(idle_cpu_jobs())
    command = f"plan dump slurm.conf {OFFERS} --target max_wait<9h --growth 10% --replays 1"
    plans = [run(fofoca, f"{command} {change}")[1] for change in ("", "--overcommit 1.25:1")]
    fast, slow = (plan["recommendation"]["confidence"]["drawn"]["tried"] for plan in plans)
    assert fast == 3 * slow > 0


# --- An unrelated partition


def random_site(rng: Random) -> tuple[str, list[str]]:
    """Return up to three partitions with their own nodes, and their jobs."""
    conf = ""
    jobs = []
    for name in ("cpu", "gpu", "long")[: rng.randint(1, 3)]:
        count = rng.randint(1, 3)
        gres = "Gres=gpu:4" if name == "gpu" else ""
        conf += f"NodeName={name}[1-{count}] CPUs=32 RealMemory=256000 {gres}\n"
        conf += f"PartitionName={name} Nodes={name}[1-{count}]\n"
        for _ in range(rng.randint(25, 25 * count)):
            tres = f"cpu={rng.choice((4, 8, 16, 32))}" + (f",gres/gpu={rng.choice((1, 2, 4))}" if gres else "")
            jobs.append(job(name, rng.randrange(2 * DAY_S), None, rng.randrange(600, 4 * HOUR_S), tres))
    return conf, jobs


@pytest.mark.parametrize("seed", range(6))
def test_unrelated_idle_partition_changes_no_verdict(fofoca: Fofoca, seed: int) -> None:
    rng = Random(seed)
    conf, jobs = random_site(rng)
    target = f"--target {rng.choice(('p95', 'mean'))}_wait<{rng.choice((1, 3, 8))}h"
    offer = "--node-type any:cpu=32,memory=256G,gpus=4,price=1,partitions=cpu"
    commands = f"plan dump --slurm-conf slurm.conf {offer} {target}", f"{COMPARE} --set partition/cpu time_limit_max=7h"

    def verdicts(idle_conf: str, idle_jobs: list[str]) -> tuple[object, ...]:
        Path("slurm.conf").write_text(idle_conf + conf)
        write(jobs, idle_jobs)
        (plan_code, plan), (code, compared) = (run(fofoca, command) for command in commands)
        waits_s = {group["name"]: group["mean_wait_s"] for group in compared["partitions"] if group["name"] != "idle"}
        return (
            plan_code,
            plan["verdict"],
            plan["recommendation"]["add"],
            code,
            compared["verdict"],
            compared["lost_work"]["is_material"],
            waits_s,
        )

    idle = "NodeName=a[1-2] CPUs=64 RealMemory=512000 Gres=gpu:8\nPartitionName=idle Nodes=a[1-2]\n"
    alone = verdicts("", [])
    assert verdicts(idle, []) == alone, f"seed {seed}"
    diluted = verdicts(idle, [job("idle", at_s, None, 60, "cpu=1,gres/gpu=1") for at_s in range(HOUR_S, DAY_S, 400)])
    assert diluted[:-1] == alone[:-1], f"seed {seed}"
