"""What-if analysis runs a live cluster's snapshot through the agents' state machines, with and without changes."""

import json
from math import inf
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from fofoca_cli.commands.sim import sim as command_of_sim
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import NodeError
from scheduler.model.events import SetAccepting
from scheduler.model.job import ArrayRange, JobKind, JobSpec, OnLost
from scheduler.model.job_id import NODE_NUMBER_MAX
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from sim.errors import BadTrace, BadValue, SimulationError
from sim.planning.cluster import parse_node_type, read_cluster, to_cluster
from sim.planning.live_snapshot import Live, encode_live, read_live, write_live
from sim.planning.what_if import Addition, Changes, Wait, list_assumptions, what_if
from tests.sim.planning.live_cluster import GIB, UNIX_S, Cluster


def by_name(waits: list[Wait]) -> dict[str, Wait]:
    return {wait.name: wait for wait in waits}


@pytest.fixture
def full() -> Cluster:
    """Return two nodes, each filled by a service and a batch job that runs for half of its 1000 s limit.

    Three jobs are pending.
    """
    cluster = Cluster(2)
    for number in range(2):
        cluster.submit(f"web{number}", cores=1, kind=JobKind.SERVICE)
        cluster.submit(f"batch{number}", home="n2", cores=3, time_limit_s=1000.0)
    cluster.submit("first", cores=3, time_limit_s=600.0)
    cluster.submit("second", home="n2", cores=3, time_limit_s=600.0)
    cluster.submit("third", cores=3, time_limit_s=600.0)
    return cluster


def test_both_forecasts_cover_same_period_and_horizon_is_respected(full: Cluster) -> None:
    """With two more nodes the queue empties quickly, but the means still cover the same period as without them."""
    live = full.snapshot()
    new = JobSpec(name="new", argv=("x",), request=Resources(1000, GIB))
    more = Changes(add=(Addition(2, parse_node_type("big:cpu=8,memory=16G")),), jobs=(new,))
    comparison = what_if(live, more)
    assert comparison.now.until_s == comparison.then.until_s > 900
    assert [assumption.partition(":")[0] for assumption in list_assumptions(live, more)] == [
        "batch tasks run until their time limits; 1 of 6 jobs have no limit and run for the nodes' default estimate",
        "the new jobs belong to 'what-if', a new user who ranks ahead of users with past usage",
    ]
    soon = what_if(live, Changes(owner="ann"), horizon_s=300.0).now
    assert soon.until_s == 300
    assert by_name(soon.waits)["first"].first_s is None


def test_interrupted_forecasts_cover_same_period(full: Cluster) -> None:
    live = full.snapshot()
    changes = Changes(remove=["n2"])
    responses = iter([True])
    interrupted = what_if(live, changes, watch=lambda _now_s, _horizon_s: next(responses, False))
    assert not interrupted.then.complete
    assert interrupted.now.until_s == interrupted.then.until_s
    assert interrupted.now.loads == what_if(live, changes, horizon_s=interrupted.then.until_s).now.loads


def test_pending_jobs_start_in_queue_order_as_time_limits_expire(full: Cluster) -> None:
    now = what_if(full.snapshot(), Changes()).now
    waits = by_name(now.waits)
    assert list(waits) == ["first", "second", "third"]
    assert 900 < (waits["first"].first_s or 0) <= (waits["second"].first_s or 0) < 1000
    assert 1500 < (waits["third"].first_s or 0) < 1600
    assert not now.moved


def test_added_nodes_start_pending_jobs_immediately(full: Cluster) -> None:
    both = what_if(full.snapshot(), Changes(add=[Addition(2, parse_node_type("big:cpu=4,memory=8G"))]))
    then = by_name(both.then.waits)
    assert (then["first"].first_s or inf) < 60
    assert (then["second"].first_s or inf) < 60
    assert {*then["first"].nodes, *then["second"].nodes} == {"big-new-1", "big-new-2"}
    assert (by_name(both.now.waits)["first"].first_s or 0) > 900


def test_removed_nodes_tasks_move_and_unplaced_ones_are_listed(full: Cluster) -> None:
    live = full.snapshot()
    then = what_if(live, Changes(remove=["n2"]), horizon_s=600).then
    gone = {move.name: move for move in then.moved}
    assert {move.was for move in gone.values()} == {"n2"}
    assert any(name.startswith("web") for name in gone)
    batch = next(move for name, move in gone.items() if name.startswith("batch"))
    assert (batch.now, batch.in_s, batch.lost) == ("", None, False)
    assert [load.node for load in then.loads] == ["n1"]


def test_task_without_requeue_is_lost_with_its_node() -> None:
    cluster = Cluster(2)
    cluster.submit("fragile", cores=4, time_limit_s=1000.0, on_lost=OnLost.FAIL)
    live = cluster.snapshot()
    node = next(held.node for held in live.nodes if held.held)
    [moved] = what_if(live, Changes(remove=[node])).then.moved
    assert (moved.was, moved.now, moved.lost) == (node, "", True)


def test_drain_moves_services_and_lets_batch_tasks_finish(full: Cluster) -> None:
    added = [Addition(1, parse_node_type("big:cpu=16,memory=32G"))]
    then = what_if(full.snapshot(), Changes(drain={"n1": None}, add=added)).then
    assert [(move.name[:3], move.was, move.now) for move in then.moved] == [("web", "n1", "big-new-1")]


def test_overcommit_ratio_admits_more_jobs(full: Cluster) -> None:
    then = by_name(what_if(full.snapshot(), Changes(cpu_ratio=2.0)).then.waits)
    assert (then["first"].first_s or inf) < 60
    assert (then["second"].first_s or inf) < 60


def test_new_jobs_get_start_times_and_invalid_ones_are_refused(full: Cluster) -> None:
    jobs = [
        JobSpec("small", ("run",), Resources(500, GIB)),
        JobSpec("gang", ("run",), Resources(1000, GIB), gang=Gang(nodes=2), time_limit_s=60.0),
        JobSpec("bad", ("run",), Resources(-1, GIB)),
    ]
    then = what_if(full.snapshot(), Changes(jobs=jobs)).then
    waits = by_name(then.new_jobs)
    assert set(waits) == {"small", "gang"}
    assert len(waits["gang"].nodes) == 2
    [refusal] = then.refused
    assert refusal.startswith("bad: ")


def test_snapshot_includes_finished_array_tasks() -> None:
    cluster = Cluster(1)
    cluster.submit("array", cores=2, time_limit_s=100.0, array=ArrayRange(0, 9))
    cluster.kernel.run_until(cluster.kernel.now + 70.0)
    live = cluster.snapshot()
    [(_, job)] = live.jobs()
    assert sum(last - first + 1 for _, first, last in job.ended) == 2
    [wait] = what_if(live, Changes()).now.waits
    assert (wait.waiting, wait.started) == (6, 6)


def test_cordoned_node_stays_cordoned() -> None:
    cluster = Cluster(2)
    cluster.post(cluster.hosts["n2"], SetAccepting(False))
    cluster.kernel.run_until(cluster.kernel.now + 5.0)
    new = [JobSpec(f"j{number}", ("run",), Resources(2000, GIB)) for number in range(3)]
    then = what_if(cluster.snapshot(), Changes(jobs=new), horizon_s=600).then
    assert {name for wait in then.new_jobs for name in wait.nodes} == {"n1"}


def test_snapshot_is_identical_when_paginated_and_after_round_trip(full: Cluster, tmp_path: Path) -> None:
    whole = full.snapshot()
    paged = full.snapshot(count=1)
    assert encode_live(whole) == encode_live(paged)
    write_live(tmp_path / "live.json", whole)
    assert read_live(tmp_path / "live.json") == whole
    assert b"secret" not in encode_live(whole)
    assert to_cluster(whole).processors == read_cluster(tmp_path / "live.json").processors == 8
    assert {spec.name for spec in to_cluster(whole).specs} == {node.node for node in whole.nodes}
    assert whole.counts["pending_tasks"] == 3


def test_same_snapshot_gives_same_forecast(full: Cluster) -> None:
    live = full.snapshot()
    assert what_if(live, Changes(cpu_ratio=1.5)) == what_if(live, Changes(cpu_ratio=1.5))


INVALID_CHANGES: list[tuple[Changes, str]] = [
    (Changes(drain={"n9": None}), "drain: n9 is not valid. Use one of n1"),
    (Changes(remove=["x"]), "remove: x is not valid"),
    (Changes(drain={"n1": None}, remove=["n1"]), "drain: n1"),
    (Changes(memory_ratio=0.0), "memory ratio: 0.0"),
    (
        Changes(add=[Addition(NODE_NUMBER_MAX, parse_node_type("a:cpu=1,memory=1G"))]),
        f"at most {NODE_NUMBER_MAX} nodes",
    ),
    (Changes(remove=["n1"], jobs=[JobSpec("j", ("run",), Resources(1, 1))]), "At least one node must remain"),
]


@pytest.mark.parametrize(("changes", "message"), INVALID_CHANGES)
def test_invalid_changes_are_rejected_by_name(changes: Changes, message: str) -> None:
    live = Cluster(1).snapshot()
    with pytest.raises(BadValue, match=message):
        what_if(live, changes)


def test_empty_cluster_and_unrelated_file_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(BadValue, match="at least one reachable node"):
        what_if(Live(taken_unix_s=0.0, states={}), Changes())
    file = tmp_path / "x.json"
    file.write_text("[]")
    with pytest.raises(BadTrace, match="not written by `fofoca sim snapshot`"):
        read_live(file)


def command(*words: object) -> Result:
    return CliRunner().invoke(command_of_sim, ["what-if", *map(str, words)])


def test_command_prints_both_forecasts_as_json_and_tables(full: Cluster, tmp_path: Path) -> None:
    copy = tmp_path / "live.json"
    jobs = tmp_path / "jobs.json"
    write_live(copy, full.snapshot())
    jobs.write_text('[{"argv": ["x"], "name": "extra", "cpu_milli": 1000, "time_limit_s": 60}]')
    words = ("--snapshot", copy, "--remove", "n2", "--add", "2xn1", "--job", jobs, "--overcommit", "1:2")
    report = json.loads(command(*words, "--json").stdout)
    assert {job["name"] for job in report["then"]["jobs"]} == {"first", "second", "third"}
    assert [job["name"] for job in report["then"]["new_jobs"]] == ["extra"]
    assert {move["now"] for move in report["then"]["moved"]} <= {"n1", "n1-new-1", "n1-new-2"}
    assert {node["node"] for node in report["then"]["nodes"]} == {"n1", "n1-new-1", "n1-new-2"}
    text = command(*words).output
    for word in (
        "running tasks are displaced",
        "Start times of pending jobs",
        "The new jobs would start",
        "MEMORY MEAN",
    ):
        assert word in text


def replay_history(cluster: Cluster, directory: Path, jobs: list[tuple[int, int]], *words: str) -> Result:
    """Run the command with a history of jobs that use one core for 600 s, given as (submission, wait)."""
    rows = (f"{job}|ann|{int(UNIX_S) + at_s}|{int(UNIX_S) + at_s + wait_s}|600|10|cpu=1,mem=1G,node=1\n"
            for job, (at_s, wait_s) in enumerate(jobs, 1))  # fmt: skip
    (directory / "dump").write_text("JobID|User|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES\n" + "".join(rows))
    write_live(directory / "live.json", cluster.snapshot())
    return command("--snapshot", directory / "live.json", "--history", directory / "dump", *words)


@pytest.mark.parametrize(
    ("words", "mean_wait_s", "not_started"),
    [
        (("--add", "2xn1"), 0, 0),
        (("--overcommit", "2:1"), 0, 0),
        (("--drain", "n2"), 900, 0),
        (("--remove", "n1", "--remove", "n2", "--add", "1xb", "--node-type", "b:cpu=7,memory=8G"), 900, 0),
        (("--remove", "n1", "--remove", "n2", "--add", "1xb", "--node-type", "b:cpu=7,memory=6200M"), 0, 4),
    ],
)
def test_history_is_validated_and_replayed_with_the_changes(
    tmp_path: Path, words: tuple[str, ...], mean_wait_s: float, not_started: int
) -> None:
    cluster = Cluster(2)
    for node in ("n1", "n2"):
        cluster.submit(f"web-{node}", cores=3, kind=JobKind.SERVICE)
    done = replay_history(cluster, tmp_path, [(0, 0), (0, 0), (0, 600), (0, 600)], *words, "--json")
    history = json.loads(done.stdout)["history"]
    assert (history["validation"]["verdict"], history["validation"]["replayed_mean_wait_s"]) == ("good", 300)
    then = history["models"]["plain"]["then"]
    assert (then["mean_wait_s"], then["not_started"]) == (mean_wait_s, not_started)
    assert any("cannot run" in warning for warning in history["warnings"]) == bool(not_started)


def test_history_with_unexplained_waits_gives_each_model_and_a_warning(tmp_path: Path) -> None:
    done = replay_history(Cluster(2), tmp_path, [(job * 1000, 900) for job in range(210)], "--add", "1xn1")
    assert "validation: unreliable" in done.stderr
    assert "calibrated" in done.stdout
    assert "New nodes may not reduce it" in done.stdout


def test_history_needs_a_core_for_batch_jobs(tmp_path: Path) -> None:
    done = replay_history(Cluster(1), tmp_path, [(0, 0)], "--overcommit", "0.1:1")
    assert "no node has a whole core" in str(done.exception)


def test_ignored_keys_of_a_node_type_are_reported() -> None:
    changes = Changes(add=[Addition(1, parse_node_type("a:cpu=1,memory=1G,speed=2"))])
    assert "speed" in next(list_assumptions(Cluster(1).snapshot(), changes))


INVALID_OPTIONS = [
    (("--drain", "n9"), "drain: n9 is not valid. Use one of n1, n2"),
    (("--drain", "n1:soon"), "--drain: 'soon' is not valid. Use a duration"),
    (("--add", "4xbig"), "--add: Unknown node type 'big'. Use one of n1, n2, or define it with --node-type big:cpu="),
    (("--add", "big"), "--add: 'big' is not valid. Use COUNTxTYPE"),
    (("--job", "/nowhere.json"), "--job: Cannot read /nowhere.json: No such file"),
    (("--node-type", "x:cpu=no", "--add", "1xx"), "--node-type"),
    (("--node-type", "x:cpu=1,memory=1G"), "--node-type has no effect without --add"),
    (("--horizon", "1s"), "horizon: 1.0 is not valid"),
]


@pytest.mark.parametrize(("words", "message"), INVALID_OPTIONS)
def test_command_rejects_invalid_options(full: Cluster, tmp_path: Path, words: tuple[str, ...], message: str) -> None:
    write_live(tmp_path / "live.json", full.snapshot())
    refused = command("--snapshot", tmp_path / "live.json", *words)
    assert isinstance(refused.exception, CommandError | NodeError | SimulationError)
    assert message in str(refused.exception)


def test_invalid_job_is_reported_with_its_field(full: Cluster, tmp_path: Path) -> None:
    write_live(tmp_path / "live.json", full.snapshot())
    (tmp_path / "job.json").write_text('{"argv": ["x"], "cpus": 3}')
    refused = command("--snapshot", tmp_path / "live.json", "--job", tmp_path / "job.json")
    assert "cpus" in str(refused.exception)
