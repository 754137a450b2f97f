"""How often a node gossips how full it is: what all nodes say together does not grow with their number."""

from __future__ import annotations

import msgspec
import pytest

from cluster.config import STATE_BYTES_MAX
from scheduler.executor.report_size import BEYOND_BYTES_MAX
from scheduler.model.actions import Publish
from scheduler.model.events import GossipReceived, MemberUp, ResourcesMeasured, SetAccepting, Timer
from scheduler.model.gossip import HEARD_KEYS, REPORT_BYTES_MAX, FurtherLabels, decode_gossip, encode_gossip, load_of
from scheduler.model.messages import ReportUpdate
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.overcommit.history import DIGEST_BYTES_MAX
from scheduler.placement.image_locality import HELD_MAX, PREFIX_BYTES
from tests.scheduler.executor.test_executor_properties import CAPACITY, Node

PER_S = 10.0


class Talker(Node):
    """n9 in a cluster of so many nodes; what it gossips is kept with the time."""

    def __init__(self, nodes: int) -> None:
        self.words: list[tuple[float, Publish]] = []
        super().__init__(reports_per_second=PER_S)
        for number in range(10, nodes + 7):
            self.give(MemberUp(f"n{number}", number, 1))
        self.words.clear()

    def take(self, outcome):
        effects = super().take(outcome)
        self.words += [(self.now, each) for each in effects if isinstance(each, Publish) and each.key != "leader"]
        return effects

    def work(self, seconds: int, swing_milli: int) -> None:
        """Use more CPU and less of it, second by second."""
        for second in range(seconds):
            self.now += 1.0
            due_s = self.machine.next_timer()
            if due_s is not None and due_s <= self.now:
                self.give(Timer())
            self.give(ResourcesMeasured(CAPACITY, CAPACITY, Resources(second % 2 * swing_milli), unix_s=self.now + 1e9))

    def view_of(self, name: str) -> Report | None:
        return next(each.report for each in self.machine.nodes() if each.name == name)


@pytest.mark.parametrize("nodes", [50, 200])
def test_a_busy_node_speaks_less_often_the_more_nodes_there_are(nodes):
    node = Talker(nodes)
    node.work(200, swing_milli=900)
    pace_s = nodes / PER_S
    assert 200 / pace_s / 2 <= len(node.words) <= 200 / pace_s + 1
    assert {word.key for _, word in node.words[1:]} == {"load"}
    assert max(len(word.value) for _, word in node.words[1:]) < 60


def test_in_a_small_cluster_every_change_is_told_with_the_whole_report():
    node = Talker(8)
    node.work(20, swing_milli=900)
    assert [word.key for _, word in node.words] == ["report"] * 20


def test_small_changes_are_told_now_and_then_only():
    node = Talker(100)
    node.work(400, swing_milli=10)
    assert 400 / 80 - 1 <= len(node.words) <= 400 / 80 + 1


def test_what_others_must_know_is_told_at_once_whatever_the_clusters_size():
    node = Talker(1000)
    node.work(5, swing_milli=900)
    before = len(node.words)
    node.give(SetAccepting(accepting=False))
    ((_, word),) = node.words[before:]
    assert (word.key, decode_gossip(word.value, Report).accepting) == ("report", False)


def test_a_clock_that_was_set_is_told_at_once():
    node = Talker(1000)
    node.work(5, swing_milli=0)
    before = len(node.words)
    node.give(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), unix_s=2e9))
    ((_, word),) = node.words[before:]
    assert decode_gossip(word.value, Report).unix_s == int(2e9)


def test_a_load_brings_the_report_it_follows_up_to_date():
    other = Talker(100)
    whole = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, labels=(("zone", "a"),), unix_s=1)
    newer = msgspec.structs.replace(whole, sequence=31, used=Resources(7), containers=2, unix_s=9)
    load = encode_gossip(load_of(newer, since=20))
    other.give(GossipReceived("n1", "load", load))
    assert other.view_of("n1") is None
    other.give(GossipReceived("n1", "report", encode_gossip(whole)))
    other.give(GossipReceived("n1", "load", load))
    assert other.view_of("n1") == newer


def test_a_load_older_than_the_report_or_of_a_report_that_was_missed_changes_nothing():
    other = Talker(100)
    report = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, used=Resources(1))
    other.hear("n1", ReportUpdate(report))
    for epoch, since, sequence in ((5, 10, 19), (5, 21, 30), (4, 1, 30), (6, 1, 30)):
        load = (epoch, since, sequence, Resources(), Resources(500), 1000, 1000, 0, 0)
        other.give(GossipReceived("n1", "load", msgspec.msgpack.encode(load)))
        assert other.view_of("n1") == report


OPERATORS = tuple((f"rack-{number}", "x" * 20) for number in range(20))
ABLE = (("images", "arguments"), ("limits", "cpuset,rlimits"), ("max.nofile", "20000"), ("services", "instances"))
LABELS = tuple(sorted(OPERATORS + ABLE))


@pytest.mark.parametrize("order", [(0, 1), (1, 0), (0, 1, 0)])
def test_labels_that_a_report_has_no_room_for_are_told_beside_it(order):
    node, other = Talker(8), Talker(8)
    node.give(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), LABELS))
    words = [word for _, word in node.words]
    assert [word.key for word in words] == ["labels", "report"]
    for place in order:
        other.give(GossipReceived("n1", words[place].key, words[place].value.replace(b"n9", b"n1")))
    assert other.view_of("n1").labels == LABELS
    alone = dict(decode_gossip(words[1].value, Report).labels)
    assert alone.keys().isdisjoint({"images", "services"}), "the first release asks for neither"
    assert alone.items() >= dict(OPERATORS).items(), "what operators place by is told to all"


def test_labels_of_an_earlier_boot_count_no_more():
    other = Talker(8)
    other.give(GossipReceived("n1", "labels", encode_gossip(FurtherLabels(4, (("services", "instances"),)))))
    report = Report("n1", 1, 5, 20, CAPACITY, CAPACITY, labels=(("zone", "a"),))
    other.give(GossipReceived("n1", "report", encode_gossip(report)))
    assert other.view_of("n1") == report


def test_all_that_a_node_gossips_of_itself_fits_into_its_state():
    told = {"report": REPORT_BYTES_MAX, "labels": BEYOND_BYTES_MAX + 16, "load": 100, "leader": 32, "settings": 64}
    told |= {"images": HELD_MAX * PREFIX_BYTES, "use": DIGEST_BYTES_MAX, "services": 64, "schedules": 16}
    assert told.keys() == HEARD_KEYS
    assert sum(len(key) + size for key, size in told.items()) <= STATE_BYTES_MAX - 250, (
        "the rest is for addresses and the like"
    )
