"""Tests for the second copies of images that jobs, services and schedules need."""

from __future__ import annotations

import trio

from node.driver.image_replicas import INTERVAL_S, RECHECK_S, ImageReplicas


async def test_needed_image_gets_a_second_copy_again_after_a_host_fails(autojump_clock):
    hosts, holders, full = {"n1", "n2", "n3"}, {"n1"}, set()

    async def find(digest):
        return holders

    async def copy(digest, node):
        holders.update({node} - full)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ImageReplicas(lambda: {"sha256:00"}, lambda: hosts, find, copy).run)
        await trio.sleep(3 * INTERVAL_S)
        (second,) = holders - {"n1"}
        await trio.sleep(2 * RECHECK_S)
        assert holders == {"n1", second}

        holders.remove(second)  # The copy was evicted, and the host has no space for another.
        full.add(second)
        await trio.sleep(8 * RECHECK_S)
        assert holders == hosts - {second}

        full.clear()
        hosts.remove("n1")
        await trio.sleep(2 * INTERVAL_S)
        assert holders >= hosts
        nursery.cancel_scope.cancel()
