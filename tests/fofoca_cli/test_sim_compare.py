"""`fofoca sim compare`, and the description of a cluster that it shares with the other `sim` commands."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from fofoca_cli.sim import snapshot_client
from fofoca_cli.sim.what_if_history import read_history
from scheduler.model.job import JobKind, State
from scheduler.model.settings import User
from sim.planning import compare
from sim.planning.cluster import format_snapshot, read_cluster
from sim.planning.live_snapshot import Live, encode_live, write_live
from tests.sim.planning.live_cluster import Cluster

Fofoca = Callable[..., Any]
HEADER = "JobIDRaw|User|Account|Partition|Submit|ElapsedRaw|TimelimitRaw|AllocTRES\n"
CONF = """\
NodeName=n1 CPUs=2 RealMemory=8000
PartitionName=main Nodes=n1 Default=YES
PartitionName=fast Nodes=n1"""
SIZE = "size dump --target max_wait<1m --resamples 0 --node-type n:cpu=2,memory=8G"
ONE_JOB = '[{"kind": "user", "name": "ana", "running_jobs_max": 1}]'


def write_jobs(*jobs: tuple[str, int, int, int]) -> None:
    """Write the file `dump` from (user, submission time, run time in hours, cores). Ben uses the partition fast."""
    rows = []
    for number, (user, submit_s, hours, cores) in enumerate(jobs, 101):
        owner = "ben|biology|fast" if user == "ben" else f"{user}|physics|main"
        rows.append(f"{number}|{owner}|{1_800_000_000 + submit_s}|{hours * 3600}|{hours * 60}|cpu={cores},mem=64M\n")
    Path("dump").write_text(HEADER + "".join(rows))


@pytest.fixture(autouse=True)
def _site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_jobs(("ana", 0, 10, 1), ("ana", 1000, 10, 1), ("ben", 2000, 1, 1))
    Path("today.conf").write_text(CONF)
    Path("cluster.toml").write_text('[[node]]\nname = "n"\ncpu = 2\nmemory = "8G"\n')
    Path("limit.json").write_text(ONE_JOB)


def document(fofoca: Fofoca, command: str) -> Any:
    done = fofoca("sim", *command.split(), "--json")
    result = json.loads(done.out)
    is_blocked = isinstance(result, dict) and (result.get("doubts") or result.get("objections"))
    assert done.code == (2 if is_blocked else 0), done.err
    return result


def limited_snapshot() -> Live:
    live = Cluster(2, queue_policy="fcfs").snapshot()
    settings = (("user/ana", User(running_jobs_max=1)),)
    return replace(live, nodes=tuple(replace(node, settings=settings) for node in live.nodes))


def test_first_screen_and_report_name_who_gains_and_loses(fofoca: Fofoca) -> None:
    done = fofoca("sim", "compare", "dump", "cluster.toml", "limit.json", "--report", "change.html")
    _, _, tables = done.out.partition("LARGEST GAINS")
    gains, _, losses = tables.partition("LARGEST LOSSES")
    assert all(name in gains for name in ("user ben", "account biology", "partition fast"))
    assert all(name in losses for name in ("user ana", "account physics", "partition main"))
    assert "The mean wait does not change clearly" in done.out
    assert "user ben" in Path("change.html").read_text()


def test_utilisation_covers_the_time_until_the_last_submission(fofoca: Fofoca) -> None:
    write_jobs(("ana", 0, 100, 1), ("ana", 0, 10, 1), ("ben", 30_000, 1, 1))
    utilisation = document(fofoca, "compare dump cluster.toml limit.json")["figures"]["utilisation"]
    assert (utilisation["before"], utilisation["after"]) == pytest.approx((1, 0.5))


def test_rejected_jobs_are_listed_and_do_not_count_as_shorter_waits(fofoca: Fofoca) -> None:
    Path("proposed.conf").write_text(f"{CONF} MaxTime=10")
    result = document(fofoca, "compare dump today.conf proposed.conf")
    (job,) = result["newly_rejected"]
    assert (job["id"], job["user"]) == (103, "ben")
    assert "at most 600 seconds" in job["reason"]
    assert result["figures"]["mean_wait_s"]["before"] == 0


@pytest.mark.parametrize(
    ("preemption", "engine"),
    [("mode=requeue", "Fofoca queue"), ("mode=freeze --set preemption/default freeze_timed=true", "agent simulation")],
)
def test_preempted_jobs_are_listed(fofoca: Fofoca, preemption: str, engine: str) -> None:
    changes = f"--set partition/fast tier=9 --set preemption/default {preemption}"
    result = document(fofoca, f"compare dump today.conf --runs 2 {changes}")
    assert result["engine"] == engine
    assert [(job["id"], job["times"]) for job in result["preempted"]] == [(102, 1)]


def test_difference_that_depends_on_the_order_of_close_arrivals_is_noise(fofoca: Fofoca) -> None:
    write_jobs(("eve", 0, 1, 2), ("ana", 2000, 10, 2), ("ben", 2001, 10, 2))
    ben, *_ = document(fofoca, "compare dump today.conf --runs 10 --set partition/fast priority=9")["users"]
    assert ben["name"] == "ben"
    assert ben["mean_wait_s"]["before"] - ben["mean_wait_s"]["after"] > 3600
    assert ben["mean_wait_s"]["within_noise"]


def test_long_history_uses_the_fast_queue_only_if_it_honours_both_sides(
    fofoca: Fofoca, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compare, "FAST_JOBS_MIN", 3)
    assert document(fofoca, "compare dump cluster.toml limit.json")["engine"] == "fast queue"
    assert document(fofoca, "compare dump cluster.toml --set scheduler policy=spread")["engine"] == "Fofoca queue"


def test_live_cluster_is_compared_with_a_changed_copy(fofoca: Fofoca, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_client, "fetch_snapshot", limited_snapshot)
    wait = document(fofoca, "compare dump live --set user/ana running_jobs_max=")["figures"]["mean_wait_s"]
    assert (wait["before"] > 10_000, wait["after"], wait["within_noise"]) == (True, 0, False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--set user/ana cpu_max=1", "There is no cluster"),
        ("today.conf --cluster cluster.toml", "Both today.conf and cluster.toml"),
        ("limit.json cluster.toml", "describes no nodes"),
        ("today.conf,cluster.toml limit.json", "Remove one of them"),
        ("today.conf missing.conf", "missing.conf"),
        ("today.conf --set ana cpu_max=1", "KIND/NAME"),
        ("today.conf --set user/ana cpus=1", "no such field"),
        ("today.conf --set partition/main qos=none", "Create qos/none first"),
        ("today.conf --set scheduler queue_policy=sjbf", "Use fcfs, easy or conservative"),
        ("today.conf --set scheduler ratio=2", "overcommit_cpu"),
        ("cluster.toml,limit.json today.conf --report limit.json", "overwrite the file of CLUSTER"),
    ],
)
def test_mistakes_are_explained(fofoca: Fofoca, arguments: str, message: str) -> None:
    done = fofoca("sim", "compare", "dump", *arguments.split())
    assert done.code == 2
    assert message in done.err


def rejected_users(fofoca: Fofoca, sides: str) -> list[str]:
    return [job["user"] for job in document(fofoca, f"compare dump {sides}")["newly_rejected"]]


def test_enforcement_decides_about_limits_and_deleted_accounts(fofoca: Fofoca) -> None:
    Path("enforced.conf").write_text(f"{CONF}\nAccountingStorageEnforce=limits")
    physics = "Account|User|Share|MaxJobs\nphysics|ana|1|1\n"
    Path("physics").write_text(physics)
    Path("both").write_text(f"{physics}biology|ben|1|\n")
    _, ana = document(fofoca, "compare dump today.conf,both enforced.conf")["users"]
    assert ana["mean_wait_s"]["before"] == 0 < ana["mean_wait_s"]["after"]
    assert rejected_users(fofoca, "enforced.conf,both physics") == ["ben"]


@pytest.mark.parametrize("rule", ["AllowAccounts=physics", "DenyAccounts=biology"])
def test_account_rules_apply_without_associations(fofoca: Fofoca, rule: str) -> None:
    Path("proposed.conf").write_text(f"{CONF} {rule}\nAccountingStorageEnforce=limits")
    assert rejected_users(fofoca, "today.conf proposed.conf") == ["ben"]


def test_cluster_file_inherits_the_settings_of_slurm_conf(fofoca: Fofoca) -> None:
    Path("today.conf").write_text(f"{CONF} MaxTime=10")
    rejected = document(fofoca, "compare dump today.conf cluster.toml")["figures"]["jobs_rejected"]
    assert rejected["before"] == rejected["after"] == 1


def test_user_whose_job_is_killed_is_no_winner(fofoca: Fofoca) -> None:
    write_jobs(("ana", 0, 10, 2), ("ana", 1000, 10, 2), ("ben", 2000, 1, 2))
    Path("proposed.conf").write_text(f"{CONF} PriorityTier=5\nPreemptType=preempt/partition_prio\nPreemptMode=CANCEL")
    losses, _, gains = fofoca("sim", "compare", "dump", "today.conf", "proposed.conf").out.partition("LARGEST GAINS")
    assert "preemption would kill 1 job" in losses
    assert "not simulated" not in losses
    assert "user ana" in losses
    assert "user ana" not in gains


@pytest.mark.parametrize(
    ("change", "gap"),
    [
        ("proposed.conf", "partition fast: priorityjobfactor=9"),
        ("--set user/anna cpu_max=1", "user/anna (no job matches"),
        ("--set partition/fast time_limit_default_s=60", "time_limit_default_s of partition/fast"),
    ],
)
def test_headline_names_changes_that_were_not_simulated(fofoca: Fofoca, change: str, gap: str) -> None:
    Path("proposed.conf").write_text(f"{CONF} PriorityJobFactor=9")
    done = fofoca("sim", "compare", "dump", "today.conf", *change.split())
    assert f"The effect is unknown, because these changes were not simulated: {gap}" in done.out


# --- One description for all commands


def test_snapshot_gives_every_command_its_settings_and_queue_policy(fofoca: Fofoca) -> None:
    live = limited_snapshot()
    write_live("live.json", live)
    assert document(fofoca, "run dump --cluster live.json")["max_wait_s"] == 35_000
    (result,) = document(fofoca, "sweep dump --cluster live.json --out sweep.jsonl")
    assert result["figures"]["max_wait_s"] == 35_000
    assert read_history("dump", live).queue_policy == "fcfs"


def test_toml_snapshot_keeps_gpus() -> None:
    size = {"cpu_milli": 4000, "memory_bytes": 1 << 30, "extra": {"gpu": 2, "gpu/a100": 2}}
    text, _ = format_snapshot([{"name": "g1", "state": "alive", "allocatable": size, "labels": {}}])
    Path("live.toml").write_text(text)
    (node_type,) = read_cluster("live.toml").types
    assert (node_type.gpus, node_type.model) == (2, "a100")


def test_policy_keeps_the_settings_or_reports_them(fofoca: Fofoca) -> None:
    policies = "--policy fcfs --policy sjbf"
    result = document(fofoca, f"run dump --cluster cluster.toml --settings limit.json {policies}")
    runs = [(run["policy"], run["engine"], run["max_wait_s"]) for run in result["runs"]]
    assert runs == [("fcfs", "Fofoca queue", 35_000), ("sjbf", "planner", 34_000)]
    assert any("the planner ignores user.running_jobs_max" in note for note in result["assumed"])


def test_slurm_conf_has_the_rules_of_an_import(fofoca: Fofoca) -> None:
    Path("slurm.conf").write_text(f"{CONF} QOS=small AllowQos=normal\nJobRequeue=0\nAccountingStorageEnforce=limits\n")
    Path("qos").write_text("Name|MaxJobsPU\nsmall|1\n")
    assert "not imported" not in fofoca("sim", "site", "slurm.conf", "--qos", "qos").err
    (fast,) = (entry for entry in json.loads(Path("settings.json").read_text()) if entry["name"] == "fast")
    assert (fast["qos"], fast["allowed_qos"], fast["requeue"]) == ("small", ["normal"], False)
    without_tables = document(fofoca, "run dump --cluster slurm.conf")
    assert without_tables["jobs"] == 3
    assert any("the limits of QOS small (add --qos FILE" in note for note in without_tables["assumed"])


def test_overcommit_enlarges_the_nodes_of_a_batch_replay(fofoca: Fofoca) -> None:
    assert document(fofoca, "run dump --cluster cluster.toml --overcommit 1.5")["max_wait_s"] == 0
    with Path("cluster.toml").open("a") as file:
        file.write("[scheduler]\novercommit_cpu = 1.5\n")
    assert document(fofoca, "run dump --cluster cluster.toml")["max_wait_s"] == 0


def test_second_settings_file_is_refused(fofoca: Fofoca) -> None:
    done = fofoca("sim", "run", "dump", "--settings", "first.json", "--settings", "limit.json")
    assert "--settings can be given only once" in done.err


def test_agent_simulation_explains_rejected_jobs(fofoca: Fofoca) -> None:
    Path("limit.json").write_text(ONE_JOB.replace("running", "submitted"))
    (reason,) = document(fofoca, "run dump --cluster cluster.toml --settings limit.json --homes 1")["left_out"]
    assert "user ana is limited to 1 unfinished job" in reason


def test_mapping_reads_recorded_waits(fofoca: Fofoca) -> None:
    Path("jobs.csv").write_text("submit,wait,run,processors\n0,30,60,1\n10,50,60,1\n")
    keys = ("submit", "wait", "run", "processors")
    Path("mapping.toml").write_text("".join(f'{key} = {{column = "{key}"}}\n' for key in keys))
    assert document(fofoca, "run jobs.csv --mapping mapping.toml")["validation"]["recorded_mean_wait_s"] == 40


def test_sweep_runs_an_edited_policy_again_with_the_node_labels(fofoca: Fofoca) -> None:
    with Path("cluster.toml").open("a") as file:
        file.write('count = 2\nlabels = {rack = "r1"}\n')
    Path("pods.csv").write_text("name,cpu_milli,memory_mib,creation_time,deletion_time\na,1000,64,0,100\n")
    for name in ("first", "second"):
        body = f"return Path({name!r}).write_text(node.labels['rack'])"
        Path("edited.py").write_text(f"from pathlib import Path\ndef score(request, node): {body}")
        document(fofoca, "sweep --cluster cluster.toml --pods pods.csv --policy edited:score --out sweep.jsonl")
        assert Path(name).read_text() == "r1"


def test_sweep_runs_again_after_an_included_file_changes(fofoca: Fofoca) -> None:
    Path("outer.conf").write_text("Include today.conf")
    for rule, jobs in (("", 3), ("MaxTime=10", 2)):
        Path("today.conf").write_text(f"{CONF} {rule}")
        (result,) = document(fofoca, "sweep dump --cluster outer.conf --out sweep.jsonl")
        assert result["figures"]["jobs"] == jobs


def test_second_placement_policy_is_refused(fofoca: Fofoca) -> None:
    done = fofoca("sim", "run", "dump", "--cluster", "cluster.toml", "--placement", "spread", "--placement", "best-fit")
    assert "compare` with --placement spread,best-fit" in done.err


def test_plan_for_failed_hosts_needs_only_the_snapshot(fofoca: Fofoca, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FOFOCA_API", f"unix://{Path.cwd()}/absent.sock")
    write_live("live.json", Cluster(2).snapshot())
    done = fofoca("sim", "plan", "--cluster", "live.json", "--down", "1", "--node-type", "a:cpu=4,memory=8G,price=1")
    assert "no finished batch jobs and no services" in done.err


def test_headline_reports_a_settings_file_that_hides_the_change(fofoca: Fofoca) -> None:
    Path("proposed.conf").write_text(f"{CONF} MaxTime=10")
    result = document(fofoca, "compare dump today.conf,limit.json proposed.conf")
    assert result["not_simulated"] == ["the settings in proposed.conf (limit.json replaces them)"]


def write_snapshots(before: Live, after: Live) -> None:
    Path("before.json").write_bytes(encode_live(before))
    Path("after.json").write_bytes(encode_live(after))
    write_jobs(("ana", 0, 10, 4), ("ben", 2000, 1, 4))


@pytest.mark.parametrize("state", [State.PENDING, State.RUNNING])
def test_placed_service_keeps_its_cores(fofoca: Fofoca, state: State) -> None:
    cluster = Cluster(2)
    empty = cluster.snapshot()
    cluster.submit("web", cores=3, kind=JobKind.SERVICE)
    cluster.submit("waiting", cores=5, kind=JobKind.SERVICE)
    live = cluster.snapshot()
    home, other = live.nodes
    web, waiting = home.jobs
    web = replace(web, tasks=tuple((index, replace(task, state=state)) for index, task in web.tasks))
    write_snapshots(empty, replace(live, nodes=(replace(home, jobs=(web, waiting)), other)))
    done = fofoca("sim", "compare", "dump", "before.json", "after.json")
    assert "The mean wait rises" in done.out
    assert "same as before" not in done.err
    assert "1 service replicas are waiting" in done.err


def test_drained_node_is_left_out_of_a_comparison_and_reported_elsewhere(fofoca: Fofoca) -> None:
    live = Cluster(2).snapshot()
    first, second = live.nodes
    drained = replace(second, report=replace(second.report, draining=True, accepting=False))
    write_snapshots(live, replace(live, nodes=(first, drained)))
    done = fofoca("sim", "compare", "dump", "before.json", "after.json")
    assert "The mean wait rises" in done.out
    assert "1 of the 2 nodes are left out" in done.err
    assert "drained nodes run jobs" in fofoca("sim", "run", "dump", "--cluster", "after.json").err


def test_node_that_is_missing_from_a_snapshot_is_reported(fofoca: Fofoca) -> None:
    live = Cluster(2).snapshot()
    write_snapshots(live, replace(live, nodes=live.nodes[:1], missing=("n2",)))
    assert "1 of the 2 nodes are left out" in fofoca("sim", "run", "dump", "--cluster", "after.json").err


def test_utilisation_refers_to_physical_cores(fofoca: Fofoca) -> None:
    write_jobs(("ana", 0, 10, 1), ("ben", 30_000, 1, 1))
    figures = document(fofoca, "compare dump cluster.toml --set scheduler overcommit_cpu=2")["figures"]
    assert figures["utilisation"]["after"] == pytest.approx(0.5)


def test_builtin_scheduler_does_not_backfill(fofoca: Fofoca) -> None:
    write_jobs(("ana", 0, 10, 1), ("ana", 1000, 10, 2), ("ana", 2000, 1, 1))
    Path("builtin.conf").write_text(f"SchedulerType=sched/builtin\n{CONF}")
    done = fofoca("sim", "compare", "dump", "today.conf", "builtin.conf")
    assert "The mean wait rises" in done.out
    assert "not simulated" not in done.out
    assert "does not change" in fofoca("sim", "compare", "dump", "builtin.conf", "cluster.toml").out
    assert "falls" in fofoca("sim", "compare", "dump", "builtin.conf", "--set", "scheduler", "queue_policy=easy").out


def test_builtin_scheduler_does_not_block_a_separate_partition(fofoca: Fofoca) -> None:
    write_jobs(("ana", 0, 10, 2), ("ana", 1000, 10, 2), ("ben", 2000, 1, 1))
    conf = "NodeName=n[1-2] CPUs=2\nPartitionName=main Nodes=n1 Default=YES\nPartitionName=fast Nodes=n2"
    conf += "\nPriorityType=priority/basic"
    Path("today.conf").write_text(conf)
    Path("builtin.conf").write_text(f"SchedulerType=sched/builtin\n{conf}")
    wait_s = document(fofoca, "compare dump today.conf builtin.conf")["figures"]["mean_wait_s"]
    assert wait_s["before"] == wait_s["after"]


def test_size_applies_or_reports_the_speed_of_nodes(fofoca: Fofoca) -> None:
    Path("dump").write_text(Path("dump").read_text().replace(",mem=64M", ""))
    assert document(fofoca, f"{SIZE},speed=100")["nodes"] == {"n": 1}
    assert "ignores node.speed" in fofoca("sim", *f"{SIZE},speed=100 --policy easy".split()).err


def test_size_names_rejected_jobs_in_its_conclusion(fofoca: Fofoca) -> None:
    Path("limit.json").write_text('[{"kind": "user", "name": "ana", "cpu_milli_max": 500}]')
    done = fofoca("sim", *f"{SIZE} --settings limit.json --policy fcfs".split())
    assert (done.code, "2 of the 3 jobs do not run" in done.out) == (2, True)
    assert "counts only processors" not in done.err
    write_jobs(("ana", 0, 10, 1))
    assert "reject every job" in fofoca("sim", *f"{SIZE} --settings limit.json".split()).err


def test_size_reports_that_settings_do_not_apply_to_pods(fofoca: Fofoca) -> None:
    Path("pods.csv").write_text("name,cpu_milli,memory_mib,creation_time,deletion_time\nweb,1000,64,0,9\n")
    command = "size --pods pods.csv --target refused<1% --resamples 0 --node-type n:cpu=2,memory=8G"
    assert "--settings is ignored" in fofoca("sim", *command.split(), "--settings", "limit.json").err


def test_size_uses_the_placement_policy(fofoca: Fofoca) -> None:
    write_jobs(("ana", 0, 10, 1), ("ana", 1000, 10, 1), ("ben", 2000, 1, 2))
    Path("dump").write_text(Path("dump").read_text().replace("mem=64M", "node=1"))
    assert document(fofoca, f"{SIZE} --placement best-fit")["nodes"] == {"n": 2}
    assert document(fofoca, f"{SIZE} --placement spread")["nodes"] == {"n": 3}


def test_sleeping_hosts_show_the_saved_time_beside_the_added_wait(fofoca: Fofoca) -> None:
    Path("cluster.toml").write_text('[[node]]\nname = "n"\ncount = 5\ncpu = 2\nmemory = "8G"\n')
    write_jobs(("ana", 0, 1, 1), ("ana", 36_000, 1, 10))
    figures = document(fofoca, "compare dump cluster.toml --runs 2 --sleep-after 10m --boot-time 4m")["figures"]
    assert figures["mean_wait_s"]["after"] == pytest.approx(120)
    assert figures["host_hours_saved"]["after"] == pytest.approx(19.6, abs=0.3)
    assert "Add --sleep-after" in fofoca("sim", "compare", "dump", "cluster.toml", "--boot-time", "4m").err
