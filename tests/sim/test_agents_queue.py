"""Used as a planner, the agents' queue starts the same jobs as a real cluster with the same settings."""

import json
import random
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from pathlib import Path

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.run import run
from fofoca_cli.sim.size import size
from fofoca_cli.sim.sweep import sweep
from scheduler.core.clock import WallClock
from scheduler.home.usage import UsageCounters, UsageKey, UsageTotals
from scheduler.home.usage_days import OpenDay
from scheduler.model.job import Constraint
from scheduler.model.settings import (
    Account,
    AnySetting,
    Partition,
    Preemption,
    PreemptMode,
    Ranking,
    Reservation,
    User,
)
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.releases import ReleaseEstimates
from scheduler.settings.store import ClusterSettings
from sim.agents.many_homes import ManyHomesConfig, replay_homes
from sim.replay import agents_queue
from sim.replay.agents_queue import AgentsQueue
from sim.replay.job_resolver import Rules
from sim.replay.job_shapes import Host
from sim.replay.jobs import replay_jobs
from sim.replay.outages import Outage
from sim.replay.share_meter import ShareMeter
from sim.replay.shortcuts import DirectPass
from sim.replay.workload import Details, Job, Workload, lublin, peak_processors

pytestmark = pytest.mark.slow

SMALL = Path(__file__).with_name("lublin-400.swf")
EIGHT = [Host(f"n{number}", 1) for number in range(1, 9)]


def workload(jobs: Iterable[tuple[float, float, int]]) -> Workload:
    """Build a workload from (submission time, run time, processors) tuples."""
    work = Workload("by hand")
    for number, (submit_s, run_s, need) in enumerate(jobs, 1):
        work.append(Job(number, submit_s, run_s, run_s, need, number))
    return work


def starts(
    work: Workload,
    details: Sequence[Details],
    *settings: tuple[str, AnySetting],
    hosts: Sequence[Host] = EIGHT,
    begin_unix_s: float = 0.0,
) -> list[float | None]:
    queue = AgentsQueue(hosts, Rules(details.__getitem__, settings, begin_unix_s=begin_unix_s))
    processors = sum(host.processors for host in hosts)
    return replay_jobs(work, processors, "fofoca", planner=queue).starts_s


@pytest.mark.parametrize("seed", range(2))
def test_single_user_on_one_processor_nodes_matches_easy_backfilling(seed: int) -> None:
    """`test_replay_homes.py` shows the same for the schedule of complete agents."""
    work = lublin(jobs=1_000, processors=16, seed=seed, load=0.8)
    hosts = [Host(f"n{number}", 1) for number in range(1, 17)]
    starts_s = starts(work, [Details("ana")] * len(work), hosts=hosts)
    assert starts_s == replay_jobs(work, 16, "easy").starts_s
    assert starts_s != work.submit_s


def test_user_with_less_usage_starts_first() -> None:
    """Ana's first job fills the cluster for an hour. Her other jobs were submitted before Ben's."""
    work = workload([(0, 3600, 8), (1, 3600, 8), (2, 3600, 8), (3, 3600, 8)])
    ana = Details("ana")
    ben = Details("ben")
    assert starts(work, [ana] * 4) == [0, 3600, 7200, 10_800]
    assert starts(work, [ana, ana, ana, ben]) == [0, 7200, 10_800, 3600]


def test_user_limit_is_enforced_and_does_not_block_others() -> None:
    work = workload([(0, 100, 1)] * 10 + [(1, 100, 6)])
    details = [Details("ana")] * 10 + [Details("ben")]
    limit = ("user/ana", User(resources_max={"cpu": 2}))
    starts_s = starts(work, details, limit)
    assert starts_s[10] == 1
    assert peak_processors((at_s, at_s + 100, 1) for at_s in starts_s[:10] if at_s is not None) == 2


def test_partition_restricts_nodes_and_accounts() -> None:
    hosts = [Host("n1", 4), Host("n2", 4, (("gpu", "a100"),))]
    settings: tuple[tuple[str, AnySetting], ...] = (
        ("account/physics", Account(users=("ana",))),
        ("partition/gpu", Partition(constraints=(Constraint("gpu"),), accounts=("physics",))),
    )
    gpu = Details("ana", "physics", "gpu")
    work = workload([(0, 100, 4), (0, 100, 4), (0, 100, 4)])
    assert starts(work, [gpu, gpu, Details("ben")], *settings, hosts=hosts) == [0, 100, 0]
    queue = AgentsQueue(hosts, Rules(lambda _job: Details("ben", "", "gpu"), settings))
    assert replay_jobs(work, 8, "fofoca", planner=queue).starts_s == [None] * 3
    assert queue.refusals(work).total() == 3
    assert "Neither you nor your account may use this partition" in next(iter(queue.refusals(work)))


def test_reserved_nodes_are_vacated_in_time_and_reused() -> None:
    begin = 1_800_000_000.0
    reservation = Reservation(
        nodes=tuple(host.name for host in EIGHT), start_unix_s=begin + 100, end_unix_s=begin + 200, users=("root",)
    )
    work = workload([(0, 90, 8), (10, 60, 8), (20, 5, 8)])
    details = [Details("ana")] * 3
    starts_s = starts(work, details, ("reservation/maintenance", reservation), begin_unix_s=begin)
    assert starts_s == [0, 200, 90]


def test_wide_job_is_planned_for_the_end_of_a_reservation() -> None:
    begin = 1_800_000_000.0
    reservation = Reservation(nodes=("n1",), start_unix_s=begin, end_unix_s=begin + 60, users=("root",))
    work = workload([(1, 100, 8), (2, 3600, 1), (3, 10, 1)])
    assert starts(work, [Details("ana")] * 3, ("reservation/repair", reservation), begin_unix_s=begin) == [60, 160, 3]


def shares(charges: Mapping[tuple[str, str], float]) -> dict[tuple[str, str], float]:
    total = sum(charges.values())
    return {owner: charge / total for owner, charge in charges.items()}


def test_simulated_fair_share_usage_is_proportional_to_usage_reported_by_home_nodes() -> None:
    rng = random.Random(7)
    begin = 1_800_000_123.0
    clock = WallClock()
    clock.sync(0.0, begin)
    counters = UsageCounters(clock, ClusterSettings())
    charges = ShareMeter(7 * 86_400.0, begin)
    reported: dict[tuple[str, str], float] = {}
    now = 0.0
    for _ in range(200):
        now += rng.expovariate(1 / 20_000)
        owner = ("", rng.choice(["ana", "ben", "eve"]))
        core_s = rng.randrange(1, 10_000)
        charges.start(now, owner, core_s)
        now += 1
        charges.stop(now, owner, core_s)
        key = UsageKey(int((begin + now) // 86_400), *owner)
        totals = counters.days.setdefault(key.day, OpenDay({})).totals
        totals[key.encode()] = totals.get(key.encode(), UsageTotals()) + UsageTotals(charged_ms=core_s * 1000)
        reported |= {(account, user): charge for account, user, charge in charges.changed(now)}
        homes = counters.charges_s(now)
        assert shares(reported) == pytest.approx(shares(homes))


# --- Comparison with complete agents

MIXED = (Host("n1", 8, (), 65_536), Host("n2", 16, (), 262_144), Host("g1", 4, (("gpu", "a100"),), 131_072, 4))
TIERS: tuple[tuple[str, AnySetting], ...] = (
    ("ranking/default", Ranking(share_s=0.0)),
    ("partition/batch", Partition(default=True)),
    ("partition/urgent", Partition(tier=2)),
    ("partition/gpu", Partition(constraints=(Constraint("gpu"),))),
    ("preemption/default", Preemption(mode=PreemptMode.REQUEUE)),
)


def mixed(jobs: int, seed: int) -> tuple[Workload, list[Details]]:
    """Return jobs for three partitions, with memory and GPUs.

    No two events are simultaneous, because agents do not guarantee the order of such events.
    """
    work = lublin(jobs, processors=16, seed=seed, load=1.2)
    rng = random.Random(seed)
    work.submit_s = [submit_s + index * 0.3719 % 1 for index, submit_s in enumerate(work.submit_s)]
    work.sort()
    details = []
    for index, need in enumerate(work.needs):
        partition = rng.choices(("batch", "urgent", "gpu"), (8, 1, 2))[0]
        need = work.needs[index] = min(need, 4) if partition == "gpu" else need
        gpus = need if partition == "gpu" else 0
        details.append(Details("ana", "", partition, need * rng.choice((1024, 4096, 16_384)), gpus))
    return work, details


@pytest.mark.parametrize(
    ("jobs", "settings", "outages"),
    [
        (2_000, TIERS[:4], ()),
        (300, TIERS, ()),
        (300, TIERS, (Outage(1, 40_000.0, 50_000.0), Outage(2, 60_000.0, 61_000.0), Outage(1, 90_000.0, 95_000.0))),
    ],
    ids=["partitions", "preemption", "failures"],
)
def test_schedule_matches_complete_agents_on_mixed_nodes(
    jobs: int, settings: tuple[tuple[str, AnySetting], ...], outages: tuple[Outage, ...]
) -> None:
    work, details = mixed(jobs, seed=1)
    config = ManyHomesConfig(
        homes=1, home_first=1, cluster=MIXED, settings=settings, details=details.__getitem__, outages=outages
    )
    queue = AgentsQueue(MIXED, Rules(details.__getitem__, settings, outages=outages))
    planned = replay_jobs(work, 28, "fofoca", planner=queue).starts_s
    assert sum(at_s is not None and at_s > submit_s for at_s, submit_s in zip(planned, work.submit_s, strict=True)) > 50
    assert (queue.preempted.total() > 3, queue.failures) == (len(settings) > 4, len(outages))
    assert replay_homes(work, 28, config).starts_s == pytest.approx(planned, abs=5)


def test_incremental_reservations_match_recomputed_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    work, details = mixed(400, seed=2)
    hosts = [host._replace(name=f"{host.name}{copy}") for host in MIXED for copy in "ab"]
    work.submit_s = [submit_s / 3 for submit_s in work.submit_s]

    def conservative() -> list[float | None]:
        rules = Rules(details.__getitem__, TIERS[1:], "conservative", outages=[Outage(1, 20_000.0, 30_000.0)])
        return replay_jobs(work, 56, "fofoca", planner=AgentsQueue(hosts, rules)).starts_s

    incremental = conservative()
    update_times = BackfillPlan._update_times

    def update_all_times(plan, now, reservation):
        reservation.reset(reservation.scope)
        update_times(plan, now, reservation)

    monkeypatch.setattr(BackfillPlan, "_update_times", update_all_times)
    assert conservative() == incremental


@pytest.mark.parametrize("seed", range(2))
def test_shortcuts_change_no_start(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    work = lublin(jobs=400, processors=64, seed=seed, load=0.9)
    details = [Details(f"u{user}") for user in work.users]
    hosts = [Host(f"n{number}", 8) for number in range(8)]
    with_shortcuts = starts(work, details, hosts=hosts)
    monkeypatch.setattr(DirectPass, "place_new", lambda *_: ({}, False))
    monkeypatch.setattr(agents_queue, "CachedReleases", ReleaseEstimates)
    assert starts(work, details, hosts=hosts) == with_shortcuts


def test_job_on_failed_node_is_requeued_at_its_old_position() -> None:
    """As in `test_replay_outages.py`, jobs 1 and 2 fill the machine, and n4 fails while it runs job 2."""
    work = workload([(0, 500, 2), (10, 500, 2), (20, 500, 2)])
    queue = AgentsQueue(EIGHT[:4], Rules(lambda _job: Details("ana"), outages=(Outage(3, 100.0, 400.0),)))
    schedule = replay_jobs(work, 4, "fofoca", planner=queue)
    assert schedule.starts_s == [0, 400, 500]
    assert schedule.policy == "fofoca, 1 failure"


def test_job_that_never_fits_again_has_no_start_time() -> None:
    work = workload([(0, 500, 4), (600, 10, 4), (700, 10, 3)])
    queue = AgentsQueue(EIGHT[:4], Rules(lambda _job: Details("ana"), outages=(Outage(0, 100.0, inf),)))
    assert replay_jobs(work, 4, "fofoca", planner=queue).starts_s == [None, None, 700]


def test_higher_tier_preempts_youngest_job_after_minimum_run_time() -> None:
    """Both nodes are full. The urgent job arrives when the younger job has run for 20 seconds."""
    work = workload([(0, 5000, 8), (100, 5000, 8), (120, 50, 8)])
    details = [Details("ana"), Details("ana"), Details("ben", "", "urgent")]
    hosts = [Host("n1", 8), Host("n2", 8)]
    queue = AgentsQueue(hosts, Rules(details.__getitem__, TIERS[:3] + TIERS[4:]))
    schedule = replay_jobs(work, 16, "fofoca", planner=queue)
    assert schedule.starts_s == [170, 100, 120]
    assert schedule.policy == "fofoca, 1 preempted"


def test_backfill_does_not_delay_a_job_that_will_preempt() -> None:
    work = workload([(0, 9000, 8), (1, 600, 4), (10, 50, 16), (20, 3000, 4)])
    details = [Details("ana"), *[Details("ben", "", "urgent")] * 3]
    queue = AgentsQueue([Host("n1", 8), Host("n2", 8)], Rules(details.__getitem__, TIERS[:3] + TIERS[4:]))
    assert replay_jobs(work, 16, "fofoca", planner=queue).starts_s[2:] == [601, 651]


def test_processor_pool_is_planned_like_one_processor_nodes() -> None:
    work = lublin(jobs=400, processors=16, seed=4, load=0.9)
    details = [Details(f"u{user}") for user in work.users]
    nodes = [Host(f"n{number}", 1) for number in range(1, 17)]
    pool = AgentsQueue([Host("machine", 16)], Rules(details.__getitem__), pool=True)
    assert replay_jobs(work, 16, "fofoca", planner=pool).starts_s == starts(work, details, hosts=nodes)


# --- Command line


def test_trace_is_replayed_on_cluster_nodes_with_settings(tmp_path: Path) -> None:
    cluster = tmp_path / "cluster.toml"
    settings = tmp_path / "settings.json"
    cluster.write_text('[[node]]\nname = "big"\ncount = 8\ncpu = 8\nmemory = "64G"\n')
    settings.write_text(json.dumps([{"kind": "user", "name": "u3", "tasks_max": 1}]))
    words = [
        str(SMALL),
        "--cluster",
        str(cluster),
        "--policy",
        "easy",
        "--policy",
        "fofoca",
        "--settings",
        str(settings),
    ]
    done = CliRunner().invoke(run, [*words, "--json"])
    report = json.loads(done.stdout)
    assert [run["policy"] for run in report["runs"]] == ["easy", "fofoca"]
    assert report["runs"][1]["processors"] == 64
    assert report["left_out"] == {
        "rejected by the settings: the job requests 2 tasks, but the limit of user u3 is 1": 3,
        "rejected by the settings: the job requests 4 tasks, but the limit of user u3 is 1": 2,
    }
    assert "the trace has no user names" in done.stderr


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{}", "must contain a JSON list"),
        ("[{", "must contain a JSON list"),
        ('[{"kind": "partitions", "name": "a"}]', "entry 1: kind: 'partitions' is not valid. Use one of partition,"),
        ('[{"kind": "user"}]', "entry 1: The user setting has no name"),
        ('[{"kind": "user", "name": "ana", "tasks": 1}]', "user/ana: tasks: "),
    ],
)
def test_invalid_settings_are_reported_by_name(tmp_path: Path, text: str, message: str) -> None:
    settings = tmp_path / "settings.json"
    settings.write_text(text)
    done = CliRunner().invoke(run, [str(SMALL), "--policy", "fofoca", "--settings", str(settings)])
    assert done.exception is not None
    assert message in str(done.exception) + done.stderr


def test_settings_select_fofoca_policy_by_default(tmp_path: Path) -> None:
    settings = tmp_path / "settings.json"
    settings.write_text("[]")
    done = CliRunner().invoke(run, [str(SMALL), "--settings", str(settings)])
    assert done.exception is None
    assert "fofoca" in done.stdout
    assert "easy" not in done.stdout


def test_sacct_trace_provides_users_accounts_and_partitions(tmp_path: Path) -> None:
    dump = tmp_path / "dump.txt"
    settings = tmp_path / "settings.json"
    lines = ["JobID|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocCPUS"]
    for number in range(1, 5):
        lines.append(f"{number}|ana|physics|gpu|2026-03-02T10:00:0{number}|2026-03-02T10:00:0{number}|60|2|2")
    dump.write_text("\n".join(lines) + "\n")
    settings.write_text('[{"kind": "partition", "name": "gpu", "users": ["ben"]}]')
    done = CliRunner().invoke(run, [str(dump), "--policy", "fofoca", "--settings", str(settings), "--json"])
    report = json.loads(done.stdout)
    assert (report["jobs"], report["jobs_unfinished"]) == (0, 4)


def four_at_once(directory: Path, tres: str, *settings: Mapping[str, object]) -> list[str]:
    """Return the arguments that simulate four simultaneous one-hour jobs under these settings."""
    rows = (f"{job}|ana|batch|0|3600|60|cpu=2,{tres}" for job in range(1, 5))
    (directory / "dump").write_text("\n".join(("JobID|User|Partition|Submit|ElapsedRaw|TimelimitRaw|AllocTRES", *rows)))
    (directory / "settings.json").write_text(json.dumps(settings))
    return [str(directory / "dump"), "--policy", "fofoca", "--settings", str(directory / "settings.json"), "--json"]


def test_jobs_wait_for_licences(tmp_path: Path) -> None:
    words = four_at_once(tmp_path, "license/matlab=1", {"kind": "licence", "name": "matlab", "count": 2})
    assert json.loads(CliRunner().invoke(run, [*words, "--processors", "8"]).stdout)["mean_wait_s"] == 1800


def test_sizing_respects_settings_and_node_resources(tmp_path: Path) -> None:
    partition = {"kind": "partition", "name": "batch", "constraints": ["node=old"]}
    more = ["--target", "max_wait<=1h", "--resamples", "0", "--node-type", "n:cpu=8,memory=16G"]
    words = four_at_once(tmp_path, "mem=12G", partition)
    report = json.loads(CliRunner().invoke(size, [*words, *more]).stdout)
    assert report["nodes"] == {"n": 2}, "by processors alone one would do"
    assert "partitions contain all nodes" in report["assumed"][0]
    words = four_at_once(tmp_path, "mem=12G", {"kind": "user", "name": "ana", "tasks_max": 1})
    more[1] = "makespan<=4h"
    assert json.loads(CliRunner().invoke(size, [*words, *more]).stdout)["figures"]["max_wait_s"] == 3 * 3600


def test_sweep_adds_extra_nodes_to_their_types_partitions(tmp_path: Path) -> None:
    words = four_at_once(tmp_path, "mem=12G", {"kind": "partition", "name": "batch", "constraints": ["node=a"]})
    cluster = tmp_path / "cluster.toml"
    cluster.write_text('[[node]]\nname = "a"\nnames = ["a"]\ncpu = 8\nmemory = "16G"\n')
    more = ["--cluster", str(cluster), "--nodes", "100%,200%", "--out", str(tmp_path / "out"), "--processes", "1"]
    report = json.loads(CliRunner().invoke(sweep, [*words, *more]).stdout)
    assert [row["figures"]["max_wait_s"] for row in report] == [3 * 3600, 3600]
