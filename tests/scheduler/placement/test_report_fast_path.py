"""Tests that the fast path for node reports skips no work.

Nodes of a large cluster receive reports constantly, so handling them must be cheap.
"""

import random

from scheduler.core.effects import Effects
from scheduler.model.codec import decode
from scheduler.model.events import GossipReceived, MessagesReceived, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.messages import ReportUpdate
from scheduler.model.resources import Resources
from sim.agents.machines import Host, Links, Machines

NODE = Resources(8000, 8 << 30)


class CheckedMachines(Machines):
    """A simulated cluster that checks after each report from another node whether any component had work left."""

    reports = undone = 0

    def post(self, host, event):
        super().post(host, event)
        item_types = isinstance(event, MessagesReceived) and [
            type(message) for message in decode(event.message, 1 << 20)
        ]
        if isinstance(event, GossipReceived) or item_types == [ReportUpdate]:
            rest = host.agent._finish(Effects(self.kernel.now))
            self.reports += 1
            self.undone += bool(rest.actions or rest.changes or rest.notices)

    def on_task_started(self, host, id_, spec):
        return self.kernel.random(str(id_)).expovariate(0.2)


def test_handling_a_report_leaves_no_pending_work():
    rng = random.Random(1)
    hosts = [Host(f"n{number}", number, NODE) for number in range(1, 7)]
    cluster = CheckedMachines(hosts, [host.name for host in hosts], Links(gossip_s=0.2))
    cluster.start_all()
    for number in range(200):  # bursts that exceed capacity, then an empty queue
        at_s = 5.0 + number // 50 * 40 + rng.random() * 5
        spec = JobSpec("j", ("run",), Resources(rng.choice((500, 2000, 6000)), 1 << 30))
        cluster.kernel.at(at_s, cluster.post, rng.choice(hosts), SubmitJob("ana", spec, at_s))
    cluster.kernel.run_until(250.0)
    assert cluster.figures["containers"] == 200
    assert cluster.reports > 500
    assert not cluster.undone
