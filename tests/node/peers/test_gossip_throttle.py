"""Tests for gossip rate limiting: the first value is published immediately, and the latest value is always published
eventually.
"""

import pytest
import trio

from node.peers.gossip_throttle import INTERVAL_S, LOAD_INTERVAL_S, GossipThrottle
from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import Publish
from scheduler.model.events import ResourcesMeasured, SetAccepting
from scheduler.model.gossip import REPORT_KEY
from scheduler.model.resources import Resources


async def test_first_gossip_value_is_published_immediately_and_later_ones_are_coalesced(autojump_clock):
    published: list[tuple[str, bytes]] = []
    async with trio.open_nursery() as nursery:
        throttle = GossipThrottle(lambda key, value, _: published.append((key, value)), nursery)
        for number in range(50):
            throttle.publish("images", b"%d" % number)
            throttle.publish("leader", b"x")
            await trio.sleep(INTERVAL_S / 100)
        assert published == [("images", b"0"), ("leader", b"x")]
        await trio.sleep(INTERVAL_S)
        assert sorted(published[2:]) == [("images", b"49"), ("leader", b"x")]
        await trio.sleep(3 * INTERVAL_S)
        throttle.publish("images", b"again")
        assert published[4:] == [("images", b"again")]


@pytest.mark.parametrize(("load", "interval_s"), [(False, INTERVAL_S), (True, LOAD_INTERVAL_S)])
async def test_frequent_changes_are_published_at_the_interval_of_their_kind(autojump_clock, load, interval_s):
    published: list[bytes] = []
    async with trio.open_nursery() as nursery:
        throttle = GossipThrottle(lambda _, value, __: published.append(value), nursery)
        for number in range(1000):
            throttle.publish("report", b"%d" % number, load)
            await trio.sleep(interval_s / 100)
    assert 9 <= len(published) <= 12
    assert published[-1] == b"999"


async def test_state_change_is_not_delayed_by_load_updates(autojump_clock):
    published: list[tuple[float, bytes]] = []
    async with trio.open_nursery() as nursery:
        start_s = trio.current_time()
        now = lambda: round(trio.current_time() - start_s, 3)  # noqa: E731
        throttle = GossipThrottle(lambda _, value, __: published.append((now(), value)), nursery)
        throttle.publish("report", b"first")
        throttle.publish("report", b"fuller", True)
        throttle.publish("report", b"takes nothing more")
        throttle.publish("report", b"takes nothing more, fuller", True)
        await trio.sleep(INTERVAL_S + 0.5)
        throttle.publish("report", b"takes more")
        throttle.publish("report", b"takes more, fuller", True)
        await trio.sleep(3 * LOAD_INTERVAL_S)
    assert published == [
        (0, b"first"),
        (INTERVAL_S, b"takes nothing more, fuller"),
        (INTERVAL_S + 0.5, b"takes more"),
        (INTERVAL_S + 0.5 + LOAD_INTERVAL_S, b"takes more, fuller"),
    ]


def test_node_report_that_changes_only_load_is_published_as_load_update():
    machine = Scheduler(SchedulerConfig(), "n1", 1, 1, 0)
    size = Resources(4000, 1 << 33)
    machine.restore(0.0, 0.0, {})
    published = [
        [
            action.load
            for action in machine.handle(now, event).actions
            if isinstance(action, Publish) and action.key == REPORT_KEY
        ]
        for now, event in (
            (1.0, ResourcesMeasured(size, size, Resources())),
            (2.0, ResourcesMeasured(size, size, Resources(3000, 1 << 32))),
            (3.0, ResourcesMeasured(size, size, Resources(3000, 1 << 32), labels=(("zone", "a"),))),
            (4.0, SetAccepting(False)),
        )
    ]
    assert published == [[False], [True], [False], [False]]
