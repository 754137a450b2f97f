"""Given the true run times, a forecast from the state of simulated agents predicts what those agents then do."""

from collections.abc import Callable
from math import inf
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from node.driver.start_forecasts import compute_in_child
from scheduler.model.events import Drain, Event, SetSetting, SubmitJob
from scheduler.model.job import ArrayRange, Constraint, JobKind, JobSpec, Operator
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Licence, Partition, Preemption, PreemptMode, Reservation, User
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.model.start_forecast import ClusterState, JobBatch, PastRun
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines, quiet_config
from sim.planning.starts import forecast
from sim.planning.starts.backlog import Backlog
from sim.planning.starts.replay import Replay
from sim.planning.starts.run_times import Draw, RunTimes, TaskKind

GIB = 1 << 30


class Site(Machines):
    """Two nodes with four cores. n1 has a GPU. Tasks run for half of their time limits."""

    unix_began_s = 1_700_000_000.0

    def __init__(self, **settings: Any) -> None:
        config = quiet_config(usage_interval_s=30.0, **settings)
        hosts = [
            Host("n1", 1, Resources(4000, 64 * GIB, (("gpu", 1),)), (), config),
            Host("n2", 2, Resources(4000, 64 * GIB), (), config),
        ]
        self.starts_s: dict[int, float] = {}
        super().__init__(hosts, ["n1", "n2"], Links(gossip_s=0.1))
        self.start_all()
        self.advance(10)

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        self.starts_s.setdefault(id_.job, self.kernel.now)
        return (spec.time_limit_s or inf) / 2

    def on_response(self, response: Any, event: Event) -> None:
        if isinstance(event, SubmitJob):
            self._job = response

    def advance(self, seconds: float) -> None:
        self.kernel.run_until(self.kernel.now + seconds)

    def set(self, name: str, value: AnySetting) -> None:
        self.post(self.hosts["n1"], SetSetting(name, value, self.unix_s))
        self.advance(1)

    def add_partitions(self) -> None:
        for node in self.hosts:
            self.set(f"partition/{node}", Partition(constraints=(Constraint("node", Operator.IN, (node,)),)))

    def submit(self, cores: int, run_s: float = 100, owner: str = "ana", home: str = "n1", **fields: Any) -> int:
        queueing = {name: fields.pop(name) for name in Queueing.__struct_fields__ if name in fields}
        request = Resources(cores * 1000, GIB, fields.pop("extra", ()))
        spec = JobSpec(
            fields.pop("name", "job"),
            ("run",),
            request,
            time_limit_s=2 * run_s or None,
            queueing=Queueing(**queueing),
            **fields,
        )
        self.post(self.hosts[home], SubmitJob(owner, spec, self.unix_s))
        self.advance(1)
        return self._job

    def state(self, homes: tuple[str, ...] = ("n1", "n2")) -> ClusterState:
        now = self.kernel.now
        batches = [batch.compress() for home in homes for batch in self.hosts[home].agent.start_inputs.batches(now)]
        state = self.hosts["n1"].agent.start_inputs.cluster_state(now)
        return replace(state, batches=batches, lacks_homes=len(homes) < 2)


def replayed(state: ClusterState) -> Replay:
    active = [job for batch in state.batches for job in JobBatch.decompress(batch).active]
    replay = Replay(Backlog(state, active), lambda kind, elapsed_s: Draw(kind.limit_s / 2 - elapsed_s))
    replay.run()
    return replay


def gpus_and_services(site: Site) -> None:
    site.submit(1, extra=(("gpu", 1),))
    site.submit(4, run_s=0, kind=JobKind.SERVICE)
    site.submit(1, extra=(("gpu", 1),))
    site.submit(4)


def gangs(site: Site) -> None:
    site.submit(2, gang=Gang(nodes=2, tasks_per_node=2))
    site.submit(1, gang=Gang(nodes=2, tasks_per_node=3))
    site.submit(1, gang=Gang(nodes=1, nodes_max=2, tasks=8, per_task=GangAmount(cpu_milli=1000)))
    site.submit(3, gang=Gang(nodes=2), array=ArrayRange(0, 1))
    site.submit(2, run_s=300)


def arrays(site: Site) -> None:
    first = site.submit(1, array=ArrayRange(0, 5, throttle=2))
    second = site.submit(1, array=ArrayRange(0, 5), after=(Dependency(After.CORRESPONDING, first),))
    site.submit(1, after=(Dependency(After.OK, second),))


def dependencies(site: Site) -> None:
    first = site.submit(1, name="once", singleton=True)
    site.submit(1, name="once", singleton=True)
    later = site.submit(1, begin_unix_s=site.unix_s + 250)
    held = site.submit(1, hold=True)
    site.submit(1, home="n2", after=(Dependency(After.AFTER, later, delay_s=60),))
    site.submit(1, after=(Dependency(After.AFTER, first, delay_s=60),))
    site.submit(1, after=(Dependency(After.OK, first), Dependency(After.OK, held)))
    site.submit(1, after=(Dependency(After.OK, first), Dependency(After.OK, held)), after_any=True)
    site.submit(1, after=(Dependency(After.NOT_OK, first),))


def partitions(site: Site) -> None:
    site.add_partitions()
    site.submit(4, run_s=400, partition="n1")
    site.submit(4, partition="n2")
    site.submit(4, partition="n1", partitions=("n1", "n2"))
    for partition in ("n1", "n2"):
        site.submit(4, partition=partition)


def limits(site: Site) -> None:
    site.set("user/ana", User(running_jobs_max=1))
    site.set("licence/cad", Licence(count=1))
    for _ in range(3):
        site.submit(1)
        site.submit(1, run_s=70, owner="bob", licences={"cad": 1})


def reservations(site: Site) -> None:
    site.set("reservation/course", Reservation(("n1", "n2"), site.unix_s + 150, site.unix_s + 500, users=("bob",)))
    site.submit(4)
    site.submit(4, owner="bob", reservation="course")


def fair_share(site: Site) -> None:
    site.submit(4, gang=Gang(nodes=2))
    site.advance(150)
    for owner in ("cleo", "ana", "bob"):
        site.submit(4, run_s=50, owner=owner, gang=Gang(nodes=2))


def exclusive_jobs_beside_a_drained_node(site: Site) -> None:
    site.post(site.hosts["n2"], Drain(None, site.unix_s))
    site.advance(1)
    site.submit(1)
    site.submit(1, exclusive=True)
    site.submit(1, run_s=300)


def preemption(site: Site) -> None:
    site.set("preemption/default", Preemption(mode=PreemptMode.REQUEUE, patience_s=0))
    site.set("partition/urgent", Partition(tier=1))
    site.submit(4, run_s=300, gang=Gang(nodes=2))
    site.advance(30)
    site.submit(4, partition="urgent")


SCENARIOS = [gpus_and_services, gangs, arrays, dependencies, partitions, limits, reservations, fair_share]


@pytest.mark.parametrize("scenario", [*SCENARIOS, exclusive_jobs_beside_a_drained_node, preemption])
def test_replay_matches_the_agents(scenario: Callable[[Site], None]) -> None:
    site = Site()
    scenario(site)
    began_s = site.kernel.now
    earlier = set(site.starts_s)
    predicted = {job: start_s for job, start_s in replayed(site.state()).starts_s.items() if job not in earlier}
    site.advance(700)
    actual = {job: start_s - began_s for job, start_s in site.starts_s.items() if job not in earlier}
    assert actual
    assert predicted == pytest.approx(actual, abs=12)


def test_users_without_past_usage_take_turns() -> None:
    site = Site()
    for _ in range(12):
        site.submit(4, run_s=45)
    job = site.submit(4, run_s=45, owner="bob")
    assert replayed(replace(site.state(), charges=[])).starts_s[job] < 45


def test_running_array_keeps_its_revision() -> None:
    site = Site()
    job = site.submit(1, array=ArrayRange(1, 20, throttle=2))
    inputs = site.hosts["n1"].agent.start_inputs
    revision = inputs.revisions([job], owner=None)[job]
    site.advance(150)
    assert inputs.revisions([job], owner=None) == {job: revision}


def test_nodes_keep_their_overcommit_ratio() -> None:
    site = Site(cpu_ratio_permille=2000)
    *_, last = (site.submit(4) for _ in range(8))
    assert replayed(site.state()).starts_s[last] == pytest.approx(100, abs=10)


def test_tasks_of_an_unreachable_home_occupy_their_nodes() -> None:
    site = Site()
    site.submit(4, home="n2", gang=Gang(nodes=2))
    job = site.submit(4)
    assert replayed(site.state(homes=("n1",))).starts_s[job] > 90


def test_spent_budget_blocks_a_job() -> None:
    site = Site()
    site.set("user/bob", User(minutes_max={"cpu": 20}))
    site.submit(4, gang=Gang(nodes=2))
    job = site.submit(4, owner="bob")
    state = site.state()
    assert job in replayed(state).starts_s
    spent = site.hosts["n1"].agent.quota_draws("bob", site.hosts["n1"].agent.spec(job), site.kernel.now)
    (row,) = forecast.forecast_starts(replace(state, spent=spent))
    assert (row.start_s, row.note) == (None, forecast.BLOCKED)


def test_job_behind_a_huge_array_costs_few_steps() -> None:
    site = Site()
    site.submit(1, array=ArrayRange(1, 80_000))
    job = site.submit(1)
    replay = replayed(site.state())
    assert replay.starts_s[job] == pytest.approx(80_000 / 8 * 100, rel=0.1)
    assert replay.steps < 1000


def test_long_queue_does_not_hide_another_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sim.planning.starts.backlog.JOBS_PER_PARTITION", 3)
    site = Site()
    site.add_partitions()
    short = [site.submit(4, partition="n1") for _ in range(20)]
    long = [site.submit(4, run_s=50_000, partition="n2") for _ in range(4)]
    notes = {row.job: row.note for row in forecast.forecast_starts(site.state())}
    assert notes == dict.fromkeys(short[1:4] + long[1:], "") | dict.fromkeys(short[4:], forecast.TOO_FAR_BACK)


def test_job_that_too_many_others_overtake_gets_an_open_range(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sim.planning.starts.backlog.JOBS_PER_PARTITION", 1)
    monkeypatch.setattr("sim.planning.starts.backlog.WINDOW_MAX", 1)
    monkeypatch.setattr("sim.planning.starts.replay.LATER_STARTS_MAX", 2)
    site = Site()
    site.submit(4, run_s=50_000)
    site.submit(4, gang=Gang(nodes=2))
    for _ in range(6):
        site.submit(4)
    first, *later = forecast.forecast_starts(site.state())
    assert first.start_s > 1000
    assert first.latest_s is None
    assert [row.note for row in later] == [""] * 2 + [forecast.TOO_FAR_BACK] * 3


def test_child_process_marks_a_start_without_limits_or_history_as_a_guess() -> None:
    site = Site()
    for cores in (4, 4, 4, 100):
        site.submit(cores, run_s=0)
    guess, oversized = trio.run(compute_in_child, site.state()).starts
    assert (guess.latest_s, guess.note) == (None, forecast.GUESSED)
    assert (oversized.start_s, oversized.note) == (None, forecast.NO_NODE)


def test_run_times_come_from_the_owners_longer_tasks() -> None:
    past = [PastRun(owner, "job", 1000, 900, run_s, 0) for owner, run_s in (("ana", 10), ("ana", 500), ("bob", 700))]
    run_times = RunTimes(past, default_s=60)
    drawn_s = [run_times.draw(TaskKind("ana", "job", 1000, 900), elapsed_s=100).left_s for _ in range(100)]
    assert drawn_s.count(400) > 80
    assert 0 <= min(drawn_s) <= max(drawn_s) <= 800
