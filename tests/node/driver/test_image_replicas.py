"""Tests for the second copies of images that jobs, services and schedules need."""

from __future__ import annotations

import trio
from msgspec.structs import replace

from node.driver.image_replicas import INTERVAL_S, RECHECK_S, SUBMISSION_WAIT_S, ImageReplicas
from scheduler.model.spec.queueing import Queueing
from tests.node.shell import SPEC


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


async def test_deferred_job_waits_briefly_for_the_copy_of_its_image(autojump_clock):
    holders = {"small": {"n1"}, "large": {"n1"}}

    async def find(digest):
        return holders[digest]

    async def copy(digest, node):
        holders[digest] |= {node} if digest == "small" else set()

    replicas = ImageReplicas(set, lambda: {"n1", "n2"}, find, copy)
    await replicas.copy_for_deferred([replace(SPEC, image_digest="small")])
    assert holders["small"] == {"n1"}
    for digest in ("small", "large", "large"):
        await replicas.copy_for_deferred([replace(SPEC, image_digest=digest, queueing=Queueing(hold=True))])
    assert (holders["small"], trio.current_time()) == ({"n1", "n2"}, SUBMISSION_WAIT_S)
