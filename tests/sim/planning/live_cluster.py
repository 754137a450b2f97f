"""A simulated cluster that provides snapshots for what-if analysis."""

from math import inf

import msgspec

from scheduler import SchedulerConfig
from scheduler.model.events import SubmitJob
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines
from sim.planning.live_snapshot import Live, decode_page, merge_pages

GIB = 1 << 30
NODE = Resources(4000, 8 * GIB)
UNIX_S = 1_700_000_000.0


class Cluster(Machines):
    """A small simulated cluster that runs for a while before a snapshot is taken."""

    unix_began_s = UNIX_S

    def __init__(self, nodes: int, size: Resources = NODE, **config: int) -> None:
        hosts = [
            Host(f"n{number}", number, size, (("rack", f"r{number % 2}"),), SchedulerConfig(**config))
            for number in range(1, nodes + 1)
        ]
        super().__init__(hosts, [host.name for host in hosts], Links(gossip_s=0.1))
        self.start_all()
        self.kernel.run_until(10.0)

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        return spec.time_limit_s / 2 if spec.time_limit_s and spec.kind is JobKind.BATCH else inf

    def submit(self, name: str, *, home: str = "n1", cores: int = 1, **spec: object) -> None:
        job_spec = JobSpec(name=name, argv=("run", "secret"), request=Resources(cores * 1000, cores * GIB), **spec)  # type: ignore[arg-type]
        self.post(self.hosts[home], SubmitJob("ann", job_spec, self.unix_s))
        self.kernel.run_until(self.kernel.now + 5.0)

    def snapshot(self, count: int = 1000) -> Live:
        pages = {}
        for name, host in self.hosts.items():
            assert host.agent is not None
            after = 0
            copied = []
            while True:
                copied.append(decode_page(msgspec.json.encode(host.agent.snapshot(self.kernel.now, after, count))))
                if copied[-1].next is None:
                    break
                after = copied[-1].next
            pages[name] = merge_pages(copied)
        return Live(taken_unix_s=self.unix_s, states=dict.fromkeys(pages, "alive"), nodes=tuple(pages.values()))
