"""A simulated cluster that runs schedules."""

from dataclasses import replace as replace_plan

from msgspec.structs import replace

from scheduler.model.events import ControlSchedule, ScheduleStep, SetSchedule
from scheduler.model.schedule import Schedule, ScheduleView, parse_run_key
from sim.faults.plan import FaultKinds
from sim.faults.world import World
from tests.scheduler.cluster import SPEC, Cluster, plan

KEY = "ana/tick"


class ScheduleCluster(Cluster):
    """A cluster with helpers to manage one schedule owned by ana and to list all of its runs."""

    def __init__(self, nodes: int = 3, run_mean_s: float = 0.5, **config: object) -> None:
        self.world = World(replace_plan(plan(nodes, run_mean_s, **config), features=FaultKinds(wrong_clocks=True)))
        self.world.begin()
        self.run(10)

    def request(self, event: object, at: str = "n1") -> ScheduleView:
        responses: list[object] = []
        self.world.hosts[at].request(event, responses.append)
        self.run(0.1)
        (response,) = responses
        assert isinstance(response, ScheduleView)
        return response

    def set(self, every: str = "10s", at: str = "n1", **more: object) -> ScheduleView:
        schedule = Schedule("ana", "tick", 0, "", replace(SPEC, name="tick"), every, "UTC", **more)
        return self.request(SetSchedule(schedule, self.world.hosts[at].unix()), at)

    def control(self, step: ScheduleStep, at: str = "n1") -> ScheduleView:
        return self.request(ControlSchedule(KEY, step, self.world.hosts[at].unix()), at)

    def show(self, at: str = "n1") -> ScheduleView:
        return self.agent(at)._parts.schedule_requests.view(KEY, self.world.hosts[at].unix())

    def run_times(self) -> list[int]:
        """Return the scheduled times of all runs in the homes' ledgers, including those of unreachable homes."""
        homes = (host.name for host in self.world.hosts.values())
        records = [self.world.checks.record(self.world.hosts[home], int(job)) for home in homes
                   for job in self.world.hosts[home].disk["jobs"]]  # fmt: skip
        return sorted(
            parse_run_key(record.key)[1] for record in records if record is not None and parse_run_key(record.key)[0]
        )
