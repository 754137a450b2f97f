"""A simulated cluster of schedulers, and the job specifications that its tests share."""

from collections.abc import Sequence
from dataclasses import replace

from scheduler.model.config import SchedulerConfig
from scheduler.model.events import SubmitJob
from scheduler.model.gpus import Gpu
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from sim.faults.drawn_plan import draw_plan
from sim.faults.gpus import with_host_gpus
from sim.faults.plan import FaultKinds, Plan
from sim.faults.world import World
from sim.network import Link

MIB = 1 << 20
SPEC = JobSpec("job", ("true",), Resources(250, 64 * MIB))


def plan(nodes: int, run_mean_s: float, **config: object) -> Plan:
    """Plan a simulation without faults or clients.

    Each node has 1 core and 1024 MiB, and the zones alternate between a and b.
    """
    drawn = draw_plan(1, nodes=nodes, homes=nodes, jobs=1, features=FaultKinds())
    return replace(
        drawn,
        config=SchedulerConfig(**config),
        link=Link(),
        faults=(),
        requests=(),
        slow=(),
        run_mean_s=run_mean_s,
        capacities=(Resources(1000, 1024 * MIB),) * nodes,
        labels=tuple((("zone", "ab"[position % 2]),) for position in range(nodes)),
    )


class Cluster:
    """A simulated cluster that has already formed, with helpers for acting as a client."""

    def __init__(
        self,
        nodes: int = 3,
        run_mean_s: float = 2.0,
        gpus: Sequence[Sequence[Gpu]] = (),
        labels: Sequence[tuple[str, str]] = (),
        **config: object,
    ) -> None:
        planned = plan(nodes, run_mean_s, **config)
        planned = replace(planned, labels=tuple((*own, *labels) for own in planned.labels))
        self.world = World(with_host_gpus(planned, gpus) if gpus else planned)
        self.world.begin()
        self.run(5.0)

    def run(self, seconds: float) -> None:
        self.world.run_until(self.world.kernel.now + seconds)
        assert not self.world.checks.violations

    def submit(self, home: str, spec: JobSpec = SPEC, owner: str = "user") -> int:
        responses: list[object] = []
        self.world.hosts[home].request(SubmitJob(owner, spec, 0.0), responses.append)
        self.run(0.1)
        (job,) = responses
        assert isinstance(job, int)
        return job

    def agent(self, name: str):
        agent = self.world.hosts[name].agent
        assert agent is not None
        return agent


def replace_spec(**fields: object) -> JobSpec:
    """Return the default spec with the given fields replaced."""
    return JobSpec(**{"name": "job", "argv": ("true",), "request": SPEC.request, **fields})
