"""The charged usage equals what the containers held over time, and all reports agree."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from scheduler.executor.freezing import PreemptionFreezer
from scheduler.home import meters
from scheduler.home.history import ended_tasks
from scheduler.home.usage import interval_usage
from scheduler.model import codec
from scheduler.model.allocated import inferred_grant
from scheduler.model.events import CancelJob, HoldJob, MessagesReceived, RequeueJob, SetSetting, SuspendTask, UpdateJob
from scheduler.model.job import ArrayRange, Constraint, OnLost, Operator, State
from scheduler.model.messages import Ended
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition, Ranking, User
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.sizing import MemoryUnit, Sizing
from scheduler.model.task import Result
from sim.faults.runtime import Runtime
from tests.scheduler.cluster import MIB, Cluster
from tests.scheduler.home.submissions import request, sized

CHANGES = ("run", "_amend", "_freeze", "_resume", "end")


class Truth:
    """Integrates the CPU request of the simulated containers that run and are not frozen."""

    def __init__(self, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self._world = cluster.world
        self._until_s = 0.0
        self.core_s: Counter[int] = Counter()
        monkeypatch.setattr(meters, "INTERVAL_S", 10.0)
        monkeypatch.setattr(PreemptionFreezer, "_host_can_freeze", True)
        for name in CHANGES:
            monkeypatch.setattr(Runtime, name, self._observed(name, getattr(Runtime, name)))

    def _observed(self, name: str, change):
        def observe(runtime: Runtime, *arguments):
            host = runtime._host
            self.advance()
            if name == "end" and (container := host.containers.get(arguments[0])) is not None:
                times = {"started_unix_s": container.started_unix_s, "ended_unix_s": host.unix()}
                arguments = arguments[0], replace(arguments[1], **times)
            return change(runtime, *arguments)

        return observe

    def advance(self) -> None:
        length_s = self._world.kernel.now - self._until_s
        self._until_s = self._world.kernel.now
        for host in self._world.hosts.values():
            for id_, container in host.containers.items():
                if container.running and not container.frozen:
                    self.core_s[id_.job] += length_s * container.allocation.spec.request.cpu_milli / 1000


def set_suspended(cluster: Cluster, suspended: bool, chosen=lambda _: True) -> None:
    for name, host in cluster.world.hosts.items():
        for id_ in filter(chosen, list(host.containers)):
            request(cluster, name, SuspendTask(id_, suspended))


def act(cluster: Cluster, rng: random.Random, job: int) -> None:
    home = f"n{job % 1000}"
    match rng.choice(("resize", "resize", "resize one", "suspend", "resume", "crash", "crash", "requeue", "cancel")):
        case "resize" | "resize one" as action:
            spec = replace(cluster.agent(home).job(job).spec, request=Resources(rng.choice((10, 200, 400)), 64 * MIB))
            request(cluster, home, UpdateJob(job, spec, ((0, 0),) if action == "resize one" else ()))
        case "suspend" | "resume" as action:
            set_suspended(cluster, action == "suspend", lambda id_: id_.job == job)
        case "crash":
            host = cluster.world.hosts[rng.choice(sorted(cluster.world.hosts))]
            host.crash()
            cluster.run(rng.uniform(1, 25))
            host.start()
            cluster.run(5)
        case "requeue":
            request(cluster, home, RequeueJob(job))
        case "cancel":
            request(cluster, home, CancelJob(job, 0.0))


@pytest.mark.parametrize("seed", range(8))
def test_charges_equal_the_resources_held_over_time(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    cluster = Cluster(run_mean_s=120.0, usage_interval_s=5.0)
    truth = Truth(cluster, monkeypatch)
    shapes = ({}, {}, {"gang": Gang(2)}, {"array": ArrayRange(0, 1)})
    jobs = [cluster.submit(f"n{rng.randint(1, 3)}", sized(300, **shape)) for shape in shapes]
    for _ in range(14):
        cluster.run(rng.uniform(1, 8))
        act(cluster, rng, rng.choice(jobs))
    set_suspended(cluster, False)
    for job in jobs:
        request(cluster, f"n{job % 1000}", CancelJob(job, 0.0))
    cluster.run(10)
    homes = [cluster.agent(name)._parts.home for name in cluster.world.hosts]
    by_job = {job.job: job.used.core_ms / 1000 for home in homes for job in home.usage.of_jobs(home.jobs)}
    assert by_job == pytest.approx(dict(truth.core_s), abs=0.3)
    daily = sum(row.used.core_ms for home in homes for row in home.usage.rows()) / 1000
    assert daily == pytest.approx(sum(by_job.values()))
    assert not [key for host in cluster.world.hosts.values() for key in host.agent._parts.home.meters._stored]


def test_running_job_is_reported_and_its_result_has_its_mean_size(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(run_mean_s=1e6, usage_interval_s=1.0)
    Truth(cluster, monkeypatch)
    monkeypatch.setattr(meters, "INTERVAL_S", 1.0)
    job = cluster.submit("n1", sized(1000))
    cluster.run(20)
    (row,) = cluster.agent("n1").usage()
    assert row.used.core_ms == pytest.approx(20_000, abs=2500)
    request(cluster, "n1", UpdateJob(job, sized(10)))
    cluster.run(18)
    assert cluster.agent("n1").job(job).tasks[0].resize.offset_core_s == pytest.approx(19.8, abs=0.5)
    request(cluster, "n1", CancelJob(job, 0.0))
    (task,) = cluster.agent("n1").job(job).tasks
    assert task.result.mean_request[0] == pytest.approx(505, abs=15)


def test_update_of_a_requeued_job_does_not_change_its_earlier_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(run_mean_s=1e6)
    truth = Truth(cluster, monkeypatch)
    job = cluster.submit("n1", sized(1000))
    cluster.run(20)
    request(cluster, "n1", HoldJob(job))
    request(cluster, "n1", RequeueJob(job))
    for cpu_milli in (500, 10):
        spec = cluster.agent("n1").job(job).spec
        request(cluster, "n1", UpdateJob(job, replace(spec, request=sized(cpu_milli).request)))
    request(cluster, "n1", CancelJob(job, 0.0))
    jobs = cluster.agent("n1")._parts.home.jobs
    assert [term.request.cpu_milli for term in jobs[job].record.former_terms] == [1000]
    (row,), _ = ended_tasks(jobs, None, (0, 0), 1)
    assert row.cpu_milli / 1000 * row.held_s == pytest.approx(truth.core_s[job], abs=0.3)


def test_new_leader_holds_limited_jobs_until_the_usage_of_every_home_is_known() -> None:
    cluster = Cluster(run_mean_s=1e6)
    request(cluster, "n1", SetSetting("user/user", User(resources_max={"cpu": 1}), cluster.world.hosts["n1"].unix()))
    first = cluster.submit("n1", sized(1000, constraints=(Constraint("node", Operator.IN, ("n3",)),)))
    cluster.run(3)
    second = cluster.submit("n2", sized(1000))
    cluster.world.hosts["n1"].crash()
    cluster.run(60)
    assert cluster.agent("n2").job_state(second) is State.PENDING
    assert "is unknown until an unreachable node returns" in cluster.agent("n2").explain(second).summary
    cluster.world.hosts["n1"].start()
    cluster.run(15)
    request(cluster, "n1", CancelJob(first, 0.0))
    cluster.run(5)
    assert cluster.agent("n2").job_state(second) is State.RUNNING


def test_lost_home_without_running_tasks_holds_no_job() -> None:
    cluster = Cluster(run_mean_s=1e6)
    request(cluster, "n1", SetSetting("user/user", User(resources_max={"cpu": 1}), cluster.world.hosts["n1"].unix()))
    cluster.world.hosts["n1"].crash()
    cluster.run(30)
    job = cluster.submit("n2", sized(1000))
    cluster.run(5)
    assert cluster.agent("n2").job_state(job) is State.RUNNING


def test_task_that_is_lost_with_its_host_records_the_time_that_was_charged() -> None:
    cluster = Cluster(run_mean_s=1e6)
    job = cluster.submit(
        "n1", sized(1000, on_lost=OnLost.FAIL, constraints=(Constraint("node", Operator.IN, ("n3",)),))
    )
    cluster.run(20)
    cluster.world.hosts["n3"].lose_power()
    cluster.run(900)
    (usage,) = cluster.agent("n1").usage()
    task = cluster.agent("n1")._parts.home.jobs[job].tasks[0]
    assert task.state is State.LOST
    assert task.result.held_s == pytest.approx(usage.used.core_ms / 1000, abs=0.01)
    assert 20 < task.result.held_s < 900


def test_outage_of_a_host_is_not_charged() -> None:
    cluster = Cluster(run_mean_s=1e6)
    job = cluster.submit("n1", sized(1000, constraints=(Constraint("node", Operator.IN, ("n3",)),)))
    cluster.run(20)
    host = cluster.world.hosts["n3"]
    home = cluster.agent("n1")._parts.home
    ((id_, container),) = host.containers.items()
    host.lose_power()
    cluster.run(900)
    (before,) = cluster.agent("n1").usage()
    result = Result(started_unix_s=container.started_unix_s, ended_unix_s=host.unix(), error="restarted")
    cluster.world.hosts["n1"].post(MessagesReceived("n3", next(codec.encode([Ended(id_, result)]))))
    cluster.run(1)
    (after,) = cluster.agent("n1").usage()
    assert after.used.core_ms == pytest.approx(before.used.core_ms, abs=1)
    assert home.jobs[job].tasks[0].previous[0].result.run_s == pytest.approx(before.used.core_ms / 1000, abs=0.01)


@pytest.mark.parametrize(
    ("sizing", "amount"),
    [
        (Sizing(memory_per=MemoryUnit.ALL, only_memory=True), (1000, 4096 * MIB)),
        (Sizing(), (4000, 64 * MIB)),
        (None, (4000, 4096 * MIB)),
    ],
)
def test_exclusive_script_is_charged_for_what_limits_count(sizing: Sizing | None, amount: tuple[int, int]) -> None:
    spec = sized(1000, sizing=sizing, queueing=Queueing(exclusive=True))
    used = interval_usage({}, inferred_grant(spec, spec.request, (4000, 4096 * MIB)), 1.0, Result(), 1)
    assert (used.core_ms, used.memory_mib_s * MIB) == amount


def test_requeued_exclusive_gang_is_charged_for_all_its_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(run_mean_s=1e6)
    Truth(cluster, monkeypatch)
    monkeypatch.setattr(meters, "INTERVAL_S", 300.0)
    spec = sized(10, gang=Gang(2), queueing=Queueing(exclusive=True))
    job = cluster.submit("n1", spec)
    cluster.run(20)
    request(cluster, "n1", HoldJob(job))
    request(cluster, "n1", RequeueJob(job))
    request(cluster, "n1", CancelJob(job, 0.0))
    rows, _ = ended_tasks(cluster.agent("n1")._parts.home.jobs, None, (0, 0), 9)
    (charged,) = cluster.agent("n1").usage()
    assert min(row.cpu_milli for row in rows) >= 1000
    assert charged.used.core_ms == pytest.approx(sum(row.cpu_milli * row.held_s for row in rows), rel=0.02)


@pytest.mark.parametrize("is_requeued", [True, False])
def test_earlier_attempt_of_a_gang_keeps_a_member_that_was_silent_after_a_restart(monkeypatch, is_requeued) -> None:
    cluster = Cluster(run_mean_s=1e6)
    Truth(cluster, monkeypatch)
    job = cluster.submit("n1", sized(10, gang=Gang(2), constraints=(Constraint("node", Operator.IN, ("n1", "n2")),)))
    cluster.run(5)
    for name in ("n2", "n1"):
        cluster.world.hosts[name].crash()
    cluster.world.hosts["n1"].start()
    cluster.run(1)
    if is_requeued:
        request(cluster, "n1", RequeueJob(job))
    cluster.run(200)
    assert [[attempt.node for attempt in task.previous] for task in cluster.agent("n1").job(job).tasks] == [
        ["n1"],
        ["n2"],
    ]


def test_new_billing_weights_apply_only_to_later_time() -> None:
    cluster = Cluster(run_mean_s=1e9)
    request(
        cluster, "n1", SetSetting("ranking/default", Ranking(billing={"cpu": 10.0}), cluster.world.hosts["n1"].unix())
    )
    job = cluster.submit("n1", sized(1000))
    cluster.run(100)
    request(
        cluster, "n1", SetSetting("ranking/default", Ranking(billing={"cpu": 1.0}), cluster.world.hosts["n1"].unix())
    )
    cluster.run(100)
    request(cluster, "n1", CancelJob(job, 0.0))
    (row,) = cluster.agent("n1")._parts.home.usage.rows()
    assert row.used.charged_ms / 1000 == pytest.approx(10 * 100 + 101.5, abs=20)


def test_member_that_outlives_its_home_and_first_node_is_charged(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(run_mean_s=1e6)
    Truth(cluster, monkeypatch)
    monkeypatch.setattr(meters, "INTERVAL_S", 300.0)
    job = cluster.submit("n1", sized(1000, gang=Gang(2), constraints=(Constraint("node", Operator.IN, ("n1", "n2")),)))
    cluster.run(60)
    cluster.world.hosts["n2"].crash()
    cluster.world.hosts["n1"].lose_power()
    cluster.world.hosts["n1"].power_on()
    cluster.run(3)
    request(cluster, "n1", HoldJob(job))
    request(cluster, "n1", RequeueJob(job))
    cluster.world.hosts["n2"].start()
    cluster.run(30)
    request(cluster, "n1", CancelJob(job, 0.0))
    rows, _ = ended_tasks(cluster.agent("n1")._parts.home.jobs, None, (0, 0), 9)
    (charged,) = cluster.agent("n1").usage()
    assert charged.used.core_ms >= 59_000
    assert charged.used.core_ms == pytest.approx(sum(row.cpu_milli * row.held_s for row in rows), rel=0.02)


@pytest.mark.parametrize("on_lost", [OnLost.REQUEUE, OnLost.FAIL])
def test_attempt_that_was_lost_with_its_home_is_charged_when_its_node_reports_it(on_lost: OnLost) -> None:
    cluster = Cluster(run_mean_s=1e6)
    cluster.submit("n1", sized(1000, on_lost=on_lost, constraints=(Constraint("node", Operator.IN, ("n3",)),)))
    cluster.run(20)
    home = cluster.world.hosts["n1"]
    host = cluster.world.hosts["n3"]
    ((id_, container),) = host.containers.items()
    result = Result(started_unix_s=container.started_unix_s, ended_unix_s=host.unix(), error="restarted")
    host.lose_power()
    for _ in range(2):  # The second start stands for the return of the home after a failover.
        home.crash()
        home.start()
        cluster.run(900)
    home.post(MessagesReceived("n3", next(codec.encode([Ended(id_, result)]))))
    cluster.run(1)
    (charged,) = cluster.agent("n1").usage()
    assert (charged.used.core_ms, charged.used.attempts) == (pytest.approx(result.held_s * 1000, abs=1), 1)
    assert not cluster.agent("n1")._parts.home.meters._stored


def test_running_element_is_charged_where_it_started_although_its_array_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(run_mean_s=1e9)
    Truth(cluster, monkeypatch)
    for name, weight in (("dear", 10.0), ("cheap", 1.0)):
        request(cluster, "n1", SetSetting(f"partition/{name}", Partition(billing={"cpu": weight}), 0.0))
    cluster.run(10)
    queueing = Queueing(partition="dear")
    job = cluster.submit("n1", sized(1000, array=ArrayRange(0, 1, 1, 1), queueing=queueing))
    cluster.run(15)
    spec = cluster.agent("n1").job(job).spec
    request(cluster, "n1", UpdateJob(job, replace(spec, queueing=replace(queueing, partition="cheap"))))
    assert cluster.agent("n1").job(job).spec.queueing.partition == "cheap"
    cluster.run(25)
    request(cluster, "n1", CancelJob(job, 0.0))
    (charged,) = cluster.agent("n1").usage()
    assert charged.used.charged_ms == pytest.approx(10 * charged.used.core_ms, abs=10)
