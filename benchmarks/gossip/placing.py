"""Measure admission rejections and the queue leader's CPU usage in a large cluster, for `scale.py`.

Every node runs a complete scheduler, and messages take a millisecond. Ten homes place tasks using gossiped reports,
which are one second late and as infrequent as in a cluster of this size. After a rejection, a home defers to the queue
leader for a while, as in production.

The other nodes see only the homes and the leader, so memory grows linearly instead of quadratically. Their report rate
is still that of the full cluster.
"""

import random
import time

from scheduler import SchedulerConfig
from scheduler.core.report_interval import busy_interval_s
from scheduler.model.codec import decode
from scheduler.model.events import Event, SubmitJob
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.messages import Refused
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines

HOMES = 10
LOAD = 0.85
START_S = 2.0
FILL_S = 10.0
BATCH = 100
STALE_S_MAX = 40.0
"""The maximum warm-up in which reports become stale. It equals the report interval of a busy node among 1,280."""
PLACEMENTS = 2_000


class Placing(Machines):
    """A cluster in which the fraction `busy` of the nodes starts or finishes a task each second.

    The first node is the queue leader and is not a home.
    """

    def __init__(self, nodes: int, busy: float, node: Resources, task: Resources) -> None:
        self.rng = random.Random(f"placing {nodes}")
        self.per_second = nodes * busy / 2
        self.task = task
        self.tasks = round(LOAD * nodes * node.cpu_milli / task.cpu_milli)
        self.begun = self.refusals = 0
        self.leader_s = 0.0
        config = SchedulerConfig(history_jobs=100)
        known = HOMES + 1
        distant = SchedulerConfig(history_jobs=100, reports_per_second=config.reports_per_second * known / nodes)
        hosts = [
            Host(f"n{number}", number, node, config=config if number <= known else distant)
            for number in range(1, nodes + 1)
        ]
        super().__init__(hosts, [host.name for host in hosts[:known]], Links())
        self.leader, *self.homes = self.listeners
        self.stale_s = min(STALE_S_MAX, busy_interval_s(config, nodes))

    def play(self) -> tuple[float, float]:
        """Fill the nodes, let their reports become stale, and then measure.

        Return the rejections per placement and the fraction of a core that the leader uses.
        """
        self.start_all()
        for first in range(0, self.tasks, BATCH):
            tasks = ArrayRange(0, min(BATCH, self.tasks - first) - 1)
            self.kernel.at(START_S + FILL_S * first / self.tasks, self._submit, tasks)
        self.kernel.at(START_S + FILL_S, self._arrive)
        self.kernel.run_until(START_S + FILL_S + self.stale_s)
        self.begun = 0
        self.refusals = 0
        self.leader_s = 0.0
        seconds = PLACEMENTS / self.per_second
        self.kernel.run_until(self.kernel.now + seconds)
        return self.refusals / self.begun, self.leader_s / seconds

    def _submit(self, tasks: ArrayRange | None = None) -> None:
        spec = JobSpec("j", ("run",), self.task, array=tasks)
        self.post(self.rng.choice(self.homes), SubmitJob("user", spec, self.kernel.now))

    def _arrive(self) -> None:
        self._submit()
        self.kernel.after(self.rng.expovariate(self.per_second), self._arrive)

    def post(self, host: Host, event: Event) -> None:
        """Deliver an event, measuring the CPU time if the host is the leader."""
        if host is not self.leader:
            super().post(host, event)
            return
        began_s = time.process_time()
        super().post(host, event)
        self.leader_s += time.process_time() - began_s

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        """Draw an exponential run time whose mean keeps the number of running tasks constant."""
        self.begun += 1
        return self.rng.expovariate(self.per_second / self.tasks)

    def _send(self, host: Host, to: str, message: bytes) -> None:
        if b"refused" in message:
            self.refusals += sum(len(item.tasks) for item in decode(message, len(message)) if isinstance(item, Refused))
        super()._send(host, to, message)
