"""Measure the per-node cost of gossip at several cluster sizes, and extrapolate it to 10,000 nodes.

    python benchmarks/gossip/scale.py [--nodes 250 500 1000 2000 4000] [--busy 0.1] [--json]

Every virtual node runs the real gossip state machine and report builder, with the real codec, encryption and timing.
Each second, a tenth of the nodes start or finish a task that uses an eighth of a node. In clusters of up to
--lost-up-to nodes, ten hosts fail at the end. Three nodes run complete schedulers that process the received reports,
and the first is the queue leader.

CPU is the state machines' process time per node and virtual second, plus the measured cost of sending and receiving the
same number of datagrams. An agent's other work is not included.

A second run for each size measures admission rejections and the queue leader's CPU usage (`placing.py`).

Each result averages several thousand node-seconds, so larger clusters run for less virtual time. Sizes run in parallel,
largest first, and take a few minutes in total. Identical state is shared between nodes, and 4,000 nodes need about 6
GB.

The baseline, at the smallest size, has no cluster-wide rate limit and gossips a full report immediately after every
significant change. Its cost grows with the number of nodes.
"""

import argparse
import copy
import gc
import json
import math
import platform
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import trio
from curves import goals_at, goals_by_curve
from metered import Meter, TimedWorld, datagram_cost_s
from placing import Placing

from cluster import MemberChanged, NameConflict, StateChanged, Status
from cluster.gossip.config import GossipConfig
from scheduler import Scheduler, SchedulerConfig
from scheduler.core.clock import WallClock
from scheduler.core.effects import Effects
from scheduler.core.timers import Timers
from scheduler.executor.capacity import NodeCapacity
from scheduler.executor.learning import permission_of
from scheduler.executor.reporting import NodeReporter, ReporterHooks
from scheduler.model.actions import Publish, Send
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.codec import encode
from scheduler.model.events import GossipReceived, MemberUp, MessagesReceived, ResourcesMeasured, Timer
from scheduler.model.gossip import SCHEDULER_KEYS
from scheduler.model.messages import SyncDone
from scheduler.model.resources import Resources
from scheduler.overcommit.node import Claim, NodeOvercommit
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.placement.score import POLICIES
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.shared import Shared
from scheduler.settings.store import ClusterSettings
from sim.gossip.converged import converge
from sim.gossip.world import SimNode
from sim.kernel import Kernel
from sim.network import Link, Network

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from goals import as_json, show

HOST = Resources(64_000, 256 << 30)
TASK = Claim(Resources(8_000, 32 << 30))
LABELS = (("arch", "x86_64"), ("kernel", "6.1.0"), ("runtime", "lxc"), ("zone", "a"))
LISTENERS = 3
LOST = 10
ELECTED_S = 1.0
WARM_S = 2.0
CRASH_S = 0.1
DETECTION_MAX_S = 30.0
UNIX_S = 1_800_000_000
MEASURED_GOALS = {"cpu_percent": 1.0, "sent_bytes_s": 10_000, "heard_bytes_s": 10_000}
"""The targets at 1,000 nodes."""
GOALS = {
    "cpu_percent": 1.0,
    "sent_bytes_s": 20_000,
    "heard_bytes_s": 20_000,
    "lost_known_s": 10.0,
    "refusals": 0.1,
    "leader_cpu_percent": 1.0,
}
"""The targets at 10,000 nodes, for extrapolated values."""
NODE_SECONDS, SECONDS_MAX = 5_000, 10.0
"""The number of node-seconds to average, and the maximum virtual duration of a measurement."""

Row = dict[str, Any]


class Reporting:
    """The component of a node that reports its load. All nodes share one view of the cluster."""

    def __init__(self, cluster: Cluster, node: SimNode, number: int) -> None:
        view = copy.copy(cluster.view)
        view.me = node.name
        self.cluster = cluster
        self.node = node
        self.number = number
        self.timers = Timers()
        self.capacity = NodeCapacity(NodeOvercommit(permission_of(cluster.config)))
        rules = JobPolicy(cluster.config, ClusterSettings(), WallClock())
        shared = Shared(cluster.config, view, self.timers, number, 1, rules, ActiveVersion())
        self.reporter = NodeReporter(shared, self.capacity, ReporterHooks())
        self.tasks = 0

    def measure(self, now: float) -> list[Any]:
        """Feed a measurement of the host's resources to the reporter."""
        event = ResourcesMeasured(HOST, HOST, Resources(8000 * self.tasks), LABELS, unix_s=UNIX_S + now)
        return self.step(now, lambda _: self.reporter.measure(now, event))

    def change(self, now: float) -> list[Any]:
        """Start or finish a task."""
        return self.step(now, self._change)

    def _change(self, _fx: Effects) -> None:
        if self.tasks < 8 and (not self.tasks or self.cluster.rng.random() < 0.5):
            self.capacity.reserve(self.tasks, TASK, math.inf)
            self.tasks += 1
        else:
            self.tasks -= 1
            self.capacity.release(self.tasks)
        self.reporter.push()

    def run_timers(self, now: float) -> list[Any]:
        """Run the timers that are due."""
        return self.step(now, lambda fx: self._on_timer(fx, self.timers.mark))

    def _on_timer(self, fx: Effects, mark: int) -> None:
        while (key := self.timers.pop_due(fx.now, mark)) is not None:
            if key[0] == "report":
                self.reporter.on_timer(fx)

    def step(self, now: float, handler: Callable[[Effects], None]) -> list[Any]:
        """Handle one event as the complete scheduler would, and return the actions."""
        fx = Effects(now)
        handler(fx)
        self.reporter.flush(fx)
        return fx.outcome().actions


class Cluster:
    """A simulated, converged cluster."""

    def __init__(self, nodes: int, busy: float, config: SchedulerConfig, gossip: GossipConfig) -> None:
        self.config = config
        self.busy = busy
        self.rng = random.Random(f"scale {nodes}")
        self.kernel = Kernel(nodes)
        self.network = Network(self.kernel, Link())
        self.gossip = TimedWorld(self.kernel, self.network, gossip, observer=self.observe)
        self.names = [f"node-{number:05d}" for number in range(1, nodes + 1)]
        self.view = self._common_view()
        for name in self.names:
            self.gossip.add(name)
        self.reporting = [Reporting(self, node, at + 1) for at, node in enumerate(self.gossip.nodes.values())]
        self.listening = {name: self._listener(name) for name in self.names[:LISTENERS]}
        self.gossip_meter = Meter()
        self.pushed = Meter()
        self.sent_to_leader = [0, 0]
        self.reports = 0
        self.crashed: dict[str, float] = {}
        self.detection_s: list[float] = []

    def _common_view(self) -> ClusterView:
        view = ClusterView(self.names[0], 1, POLICIES[self.config.policy], self.config.near_equal_permille)
        for number, name in enumerate(self.names[1:], 2):
            view.set_membership(name, Membership.ALIVE, number)
        return view

    def _listener(self, name: str) -> Scheduler:
        machine = Scheduler(self.config, name, self.names.index(name) + 1, 1, 1)
        machine.restore(0.0, 0.0, {})
        machine.handle(0.0, ResourcesMeasured(HOST, HOST, Resources(), LABELS, unix_s=UNIX_S))
        for number, other in enumerate(self.names, 1):
            if other != name:
                machine.handle(0.0, MemberUp(other, number, 1))
        return machine

    # --- Simulation

    def start(self) -> None:
        """Start in a steady state: every node has every report, and the nodes' report timers are staggered."""
        nodes = list(self.gossip.nodes.values())
        for node in nodes:
            node.boot(())
        pace_s = max(10.0, len(nodes) / self.config.reports_per_second)
        states = []
        for reporter in self.reporting:
            self._simulate_history(reporter, -pace_s * self.rng.random())
            states.append((reporter.node.name, reporter.node.machine._core.store.entries(reporter.node.name)))
        converge([node.machine for node in nodes])
        for node in nodes:
            node.machine._core.deltas.__init__()
        for name, machine in self.listening.items():
            for other, entries in states:
                for entry in entries:
                    if other != name:
                        machine.handle(0.0, GossipReceived(other, entry.key, entry.value))
        for reporter in self.reporting:
            self._arm_timer(reporter)
        self.kernel.at(ELECTED_S, self._elect)

    def _elect(self) -> None:
        """Make the first node the queue leader, with an empty queue on every home."""
        leader = self.listening[self.names[0]]
        leader.handle(self.kernel.now, Timer())
        done = b"".join(encode([SyncDone(leader._parts.leader.epoch)]))
        for name in self.names:
            leader.handle(self.kernel.now, MessagesReceived(name, done))

    def _simulate_history(self, reporter: Reporting, began_s: float) -> None:
        """Simulate a node's recent past, so that it may have a change that its rate limit has not yet let it report."""
        actions = reporter.measure(began_s)
        changes_s = began_s + self.rng.expovariate(self.busy)
        while True:
            for action in actions:
                if isinstance(action, Publish):
                    reporter.node.set_state(action.key, action.value, action.load)
            due_s = reporter.timers.next()
            if min(changes_s, math.inf if due_s is None else due_s) >= 0:
                break
            if due_s is not None and due_s <= changes_s:
                actions = reporter.run_timers(due_s)
            else:
                actions = reporter.change(changes_s)
                changes_s += self.rng.expovariate(self.busy)
        self.kernel.at(changes_s, self._change, reporter)

    def _change(self, reporter: Reporting) -> None:
        if reporter.node.running:
            self._execute(reporter, reporter.change(self.kernel.now))
            self.kernel.after(self.rng.expovariate(self.busy), self._change, reporter)

    def _on_timer(self, reporter: Reporting) -> None:
        due_s = reporter.timers.next()
        if reporter.node.running and due_s is not None and due_s <= self.kernel.now:
            self._execute(reporter, reporter.run_timers(self.kernel.now))

    def _arm_timer(self, reporter: Reporting) -> None:
        if (due_s := reporter.timers.next()) is not None:
            self.kernel.at(due_s, self._on_timer, reporter)

    def _execute(self, reporter: Reporting, actions: list[Any]) -> None:
        for action in actions:
            if isinstance(action, Publish):
                self.reports += 1
                reporter.node.set_state(action.key, action.value, action.load)
            elif isinstance(action, Send) and action.to == self.names[0]:
                self.sent_to_leader[0] += 1
                self.sent_to_leader[1] += len(action.message)
                leader = self.listening[action.to]
                self.pushed.run(leader.handle, self.kernel.now, MessagesReceived(reporter.node.name, action.message))
        self._arm_timer(reporter)

    def observe(self, node: SimNode, effect: MemberChanged | StateChanged | NameConflict) -> None:
        """Record a failure detection, or pass a gossiped value to the node's scheduler."""
        now = self.kernel.now
        if isinstance(effect, MemberChanged):
            name = effect.member.name
            if effect.new == Status.FAILED and name in self.crashed:
                self.detection_s.append(now - self.crashed[name])
        elif isinstance(effect, StateChanged) and effect.value and effect.name != node.name:
            machine = self.listening.get(node.name)
            if machine is not None and effect.key in SCHEDULER_KEYS:
                self.gossip_meter.run(machine.handle, now, GossipReceived(effect.name, effect.key, effect.value))

    def crash(self) -> None:
        """Crash several hosts simultaneously."""
        for name in self.rng.sample(self.names[LISTENERS:], LOST):
            self.crashed[name] = self.kernel.now
            self.network.set_host(self.gossip.nodes[name].address, up=False)
            self.gossip.nodes[name].kill()

    # --- Measurement

    def counts(self) -> tuple[float, ...]:
        """Return the cumulative counters, summed over all nodes."""
        nodes = list(self.gossip.nodes.values())
        counters = [node.machine.counters for node in nodes]
        packets = sum(counter.packets_in for counter in counters)
        received = sum(counter.bytes_in for counter in counters) + 28 * packets
        sent = sum(node.bytes_sent for node in nodes)
        return self.gossip.meter.spent_s, sent, received, packets, self.reports, self.gossip_meter.spent_s


def measure_gossip(nodes: int, busy: float, datagram_s: float, lose: bool, paced: bool) -> Row:
    """Simulate a cluster of the given size and return its metrics."""
    gc.disable()  # No cyclic garbage, and collections would be slow.
    seconds = max(1.0, min(SECONDS_MAX, (NODE_SECONDS if paced else NODE_SECONDS / 5) / nodes))
    began_s = time.process_time()
    config = SchedulerConfig() if paced else SchedulerConfig(reports_per_second=100_000)
    cluster = Cluster(nodes, busy, config, GossipConfig())
    cluster.start()
    kernel = cluster.kernel
    kernel.run_until(WARM_S)
    before = cluster.counts()
    pushed = cluster.sent_to_leader[0]
    pushed_s = cluster.pushed.spent_s
    kernel.run_until(WARM_S + seconds)
    gossip_s, sent, received, packets, reports, machine_s = (
        (after - then) / seconds for after, then in zip(cluster.counts(), before, strict=True)
    )
    pushed = cluster.sent_to_leader[0] - pushed
    pushed_s = cluster.pushed.spent_s - pushed_s
    witnesses = LOST * (nodes - LOST)
    if lose:
        kernel.after(CRASH_S, cluster.crash)
        kernel.run_until(kernel.now + DETECTION_MAX_S, until=lambda: len(cluster.detection_s) >= witnesses)
    cpu_s = gossip_s / nodes + machine_s / LISTENERS + packets / nodes * datagram_s
    return {
        "nodes": nodes if paced else f"{nodes}, unpaced",
        "cpu_percent": round(100 * cpu_s, 3),
        "sent_bytes_s": round(sent / nodes),
        "heard_bytes_s": round(received / nodes),
        "lost_known_s": round(max(cluster.detection_s), 2) if len(cluster.detection_s) >= witnesses else None,
        "datagrams_s": round(packets / nodes, 1),
        "reports_s": round(reports, 1),
        "leader_pushes_s": round(pushed / seconds, 1),
        "leader_cpu_percent": round(100 * pushed_s / seconds, 2),
        "run_cpu_s": round(time.process_time() - began_s),
    }


def measure_placement(nodes: int, busy: float) -> Row:
    """Run the placement benchmark for a cluster of the given size."""
    gc.disable()
    refusals, leader_share = Placing(nodes, busy, HOST, TASK.request).play()
    return {"refusals": round(refusals, 4), "placing_leader_cpu_percent": round(100 * leader_share, 2)}


def main() -> None:
    """Print a table with the extrapolated goals, or one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[250, 500, 1000, 2000, 4000])
    parser.add_argument(
        "--lost-up-to", type=int, default=1000, help="Largest cluster in which host failures are simulated."
    )
    parser.add_argument("--busy", type=float, default=0.1, help="Fraction of the nodes whose load changes each second.")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    datagram_s = trio.run(datagram_cost_s)
    sizes = sorted(options.nodes)
    with ProcessPoolExecutor(mp_context=get_context("spawn"), max_tasks_per_child=1) as pool:
        runs = {
            size: (
                pool.submit(measure_gossip, size, options.busy, datagram_s, size <= options.lost_up_to, True),
                pool.submit(measure_placement, size, options.busy),
            )
            for size in reversed(sizes)
        }
        baseline = pool.submit(measure_gossip, sizes[0], options.busy, datagram_s, False, False)
        rows = [runs[size][0].result() | runs[size][1].result() for size in sizes]
        unpaced = baseline.result()
    goals = [*goals_at(rows, MEASURED_GOALS), *goals_by_curve(rows, GOALS)]
    if options.json:
        print(json.dumps({"python": platform.python_version(), "rows": [unpaced, *rows], "goals": as_json(goals)}))
        return
    print(f"Python {platform.python_version()}; sending and receiving a datagram takes {datagram_s * 1e6:.0f} us")
    for name in rows[0]:
        print(f"{name:>28}" + "".join(f"{row.get(name, '-')!s:>15}" for row in (unpaced, *rows)))
    show(goals)


if __name__ == "__main__":
    main()
