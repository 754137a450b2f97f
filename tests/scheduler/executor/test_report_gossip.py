"""Tests for how often a node gossips its load. The total rate of all nodes does not grow with the cluster size."""

import msgspec
import pytest

from cluster.gossip.config import STATE_BYTES_MAX
from scheduler.executor.report_size import OVERFLOW_BYTES_MAX, split_labels
from scheduler.model.actions import Publish
from scheduler.model.events import GossipReceived, MemberUp, ResourcesMeasured, SetAccepting, Timer
from scheduler.model.gossip import (
    REPORT_BYTES_MAX,
    SCHEDULER_KEYS,
    OverflowLabels,
    decode_gossip,
    encode_gossip,
    load_of,
)
from scheduler.model.messages import ReportUpdate
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.overcommit.history import DIGEST_BYTES_MAX
from scheduler.placement.image_locality import HELD_MAX, PREFIX_BYTES
from tests.scheduler.executor.harness import CAPACITY, Node

PER_S = 10.0


class GossipingNode(Node):
    """Node n9 in a cluster of `nodes` nodes. It records each gossip update with its time."""

    def __init__(self, nodes: int) -> None:
        self.updates: list[tuple[float, Publish]] = []
        super().__init__(reports_per_second=PER_S)
        for number in range(10, nodes + 7):
            self.handle(MemberUp(f"n{number}", number, 1))
        self.updates.clear()

    def apply_outcome(self, outcome):
        effects = super().apply_outcome(outcome)
        self.updates += [
            (self.now, effect) for effect in effects if isinstance(effect, Publish) and effect.key != "leader"
        ]
        return effects

    def work(self, seconds: int, swing_milli: int) -> None:
        """Alternate between high and low CPU usage every second."""
        for second in range(seconds):
            self.now += 1.0
            due_s = self.machine.next_timer()
            if due_s is not None and due_s <= self.now:
                self.handle(Timer())
            self.handle(
                ResourcesMeasured(CAPACITY, CAPACITY, Resources(second % 2 * swing_milli), unix_s=self.now + 1e9)
            )

    def view_of(self, name: str) -> Report | None:
        return next(node.report for node in self.machine.nodes() if node.name == name)


@pytest.mark.parametrize("nodes", [50, 200])
def test_busy_node_gossips_less_often_in_larger_cluster(nodes):
    node = GossipingNode(nodes)
    node.work(200, swing_milli=900)
    pace_s = nodes / PER_S
    assert 200 / pace_s / 2 <= len(node.updates) <= 200 / pace_s + 1
    assert {update.key for _, update in node.updates[1:]} == {"load"}
    assert max(len(update.value) for _, update in node.updates[1:]) < 60


def test_small_cluster_gossips_full_report_on_every_change():
    node = GossipingNode(8)
    node.work(20, swing_milli=900)
    assert [update.key for _, update in node.updates] == ["report"] * 20


def test_gossip_of_small_cluster_does_not_grow_with_the_rate_of_changes():
    node = GossipingNode(8)
    for step in range(1, 1001):
        node.now += 0.02
        used = Resources(step * 300 % 1100)
        node.handle(ResourcesMeasured(CAPACITY, CAPACITY, used, unix_s=node.now + 1e9))
    assert 20 <= len(node.updates) <= 28
    node.now += 1
    node.handle(Timer())
    assert decode_gossip(node.updates[-1][1].value, Report).used == used


def test_small_changes_are_gossiped_rarely():
    node = GossipingNode(100)
    node.work(400, swing_milli=10)
    assert 400 / 80 - 1 <= len(node.updates) <= 400 / 80 + 1


def test_cordon_is_gossiped_immediately_in_large_cluster():
    node = GossipingNode(1000)
    node.work(5, swing_milli=900)
    before = len(node.updates)
    node.handle(SetAccepting(accepting=False))
    ((_, update),) = node.updates[before:]
    assert (update.key, decode_gossip(update.value, Report).accepting) == ("report", False)


def test_clock_jump_is_gossiped_immediately():
    node = GossipingNode(1000)
    node.work(5, swing_milli=0)
    before = len(node.updates)
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), unix_s=2e9))
    ((_, update),) = node.updates[before:]
    assert decode_gossip(update.value, Report).unix_s == int(2e9)


def test_load_update_applies_to_its_base_report():
    other = GossipingNode(100)
    whole = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, labels=(("zone", "a"),), unix_s=1)
    newer = msgspec.structs.replace(whole, sequence=31, used=Resources(7), containers=2, unix_s=9)
    load = encode_gossip(load_of(newer, since=20))
    other.handle(GossipReceived("n1", "load", load))
    assert other.view_of("n1") is None
    other.handle(GossipReceived("n1", "report", encode_gossip(whole)))
    other.handle(GossipReceived("n1", "load", load))
    assert other.view_of("n1") == newer


def test_load_update_is_ignored_if_stale_or_base_report_is_missing():
    other = GossipingNode(100)
    report = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, used=Resources(1))
    other.receive("n1", ReportUpdate(report))
    for epoch, since, sequence in ((5, 10, 19), (5, 21, 30), (4, 1, 30), (6, 1, 30)):
        load = (epoch, since, sequence, Resources(), Resources(500), 1000, 1000, 0, 0)
        other.handle(GossipReceived("n1", "load", msgspec.msgpack.encode(load)))
        assert other.view_of("n1") == report


OPERATOR_LABELS = tuple((f"rack-{number}", "x" * 20) for number in range(20))
FEATURE_LABELS = (
    ("images", "arguments"),
    ("limits", "cpuset,rlimits"),
    ("max.nofile", "20000"),
    # This label must overflow by a wide margin, because msgspec omits more default values on Python 3.15.
    ("services", "x" * 120),
)
LABELS = tuple(sorted(OPERATOR_LABELS + FEATURE_LABELS))


@pytest.mark.parametrize("order", [(0, 1), (1, 0), (0, 1, 0)])
def test_labels_that_overflow_report_are_gossiped_separately(order):
    node = GossipingNode(8)
    other = GossipingNode(8)
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), LABELS))
    updates = [update for _, update in node.updates]
    assert [update.key for update in updates] == ["labels", "report"]
    for index in order:
        other.handle(GossipReceived("n1", updates[index].key, updates[index].value.replace(b"n9", b"n1")))
    assert other.view_of("n1").labels == LABELS
    alone = dict(decode_gossip(updates[1].value, Report).labels)
    assert alone.keys().isdisjoint({"images", "services"}), "the first release asks for neither"
    assert alone.items() >= dict(OPERATOR_LABELS).items(), "what operators place by is told to all"


def test_space_for_labels_does_not_depend_on_running_tasks():
    labels = tuple((f"l{number}", "x") for number in range(150))
    idle = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, labels=labels)
    busy = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, CAPACITY, CAPACITY, containers=30, labels=labels)
    assert split_labels(idle).overflow
    assert split_labels(busy) == split_labels(idle)


def test_state_of_host_volumes_never_exceeds_the_space_for_labels():
    flag, reason = ("homes-unshared", ""), ("volume:data:error", "x" * 600)
    labels = (*OPERATOR_LABELS, ("services", "x" * 400), flag, reason)
    split = split_labels(Report("n1", 1, 5, 20, CAPACITY, CAPACITY, labels=labels))
    assert split.labels == labels
    assert {*split.inline, *split.overflow} == set(labels) - {reason}


def test_labels_from_earlier_boot_are_ignored():
    other = GossipingNode(8)
    other.handle(GossipReceived("n1", "labels", encode_gossip(OverflowLabels(4, (("services", "instances"),)))))
    report = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, labels=(("zone", "a"),))
    other.handle(GossipReceived("n1", "report", encode_gossip(report)))
    assert other.view_of("n1") == report


def test_all_gossiped_keys_fit_state_size_limit():
    sizes = {"report": REPORT_BYTES_MAX, "labels": OVERFLOW_BYTES_MAX + 16, "load": 100, "leader": 32, "settings": 64}
    sizes |= {"images": HELD_MAX * PREFIX_BYTES, "use": DIGEST_BYTES_MAX, "services": 64, "schedules": 16}
    assert sizes.keys() == SCHEDULER_KEYS
    assert sum(len(key) + size for key, size in sizes.items()) <= STATE_BYTES_MAX - 250, (
        "the rest is for addresses and the like"
    )
