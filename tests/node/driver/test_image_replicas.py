"""Tests for the second copies of images that jobs, services and schedules need."""

import trio
from msgspec.structs import replace

from cluster.copies import Goal
from node.driver.image_replicas import RECHECK_S, SUBMISSION_WAIT_S, ImageReplicas
from node.images.errors import ImageError
from node.peers.replicator import INTERVAL_S
from scheduler.model.spec.queueing import Queueing
from tests.node.shell import SPEC, Wire

LARGE_FETCH_S = 500.0


class Cluster:
    """Three hosts, of which n1 has a small and a large image."""

    def __init__(self, nursery):
        self.wire = Wire()
        self.hosts = {"n1", "n2", "n3"}
        self.holders = {"small": {"n1"}, "large": {"n1"}}
        self.full = set()
        self.nodes = {name: self._node(name, nursery) for name in self.hosts}

    def _node(self, name, nursery):
        async def holders(digest, among):
            return {node for node in self.holders[digest] if among is None or node in (name, *among)}

        async def fetch(digest):
            if name in self.full:
                raise ImageError("the disk is full")
            await trio.sleep(LARGE_FETCH_S if digest == "large" else 0)
            self.holders[digest].add(name)

        def goal():
            return Goal(frozenset(self.hosts))

        return ImageReplicas(
            self.wire.join(name),
            nursery,
            goal=goal,
            needed=self.holders.keys,
            holders=holders,
            is_announced_by=lambda _node, _digest: False,
            fetch=fetch,
        )


async def test_needed_image_gets_a_second_copy_again_after_a_host_fails(autojump_clock, nursery):
    cluster = Cluster(nursery)
    del cluster.holders["large"]
    holders = cluster.holders["small"]
    nursery.start_soon(cluster.nodes["n2"].run)
    await trio.sleep(2 * INTERVAL_S)
    (second,) = holders - {"n1"}
    await trio.sleep(2 * RECHECK_S)
    assert holders == {"n1", second}

    holders.remove(second)  # The copy was evicted, and the host has no space for another.
    cluster.full.add(second)
    await trio.sleep(RECHECK_S + 2 * INTERVAL_S)
    assert holders == cluster.hosts - {second}

    cluster.full.clear()
    cluster.hosts.remove("n1")
    await trio.sleep(2 * INTERVAL_S)
    assert holders >= cluster.hosts


async def test_deferred_job_waits_briefly_and_a_slow_copy_continues(autojump_clock, nursery):
    cluster = Cluster(nursery)
    replicas = cluster.nodes["n1"]
    await replicas.copy_for_deferred([replace(SPEC, image_digest="small")])
    assert cluster.holders["small"] == {"n1"}
    for digest in ("small", "large", "large"):
        await replicas.copy_for_deferred([replace(SPEC, image_digest=digest, queueing=Queueing(hold=True))])
    assert len(cluster.holders["small"]) == 2
    assert SUBMISSION_WAIT_S <= trio.current_time() < 2 * SUBMISSION_WAIT_S
    nursery.start_soon(replicas.run)
    await trio.sleep(3 * LARGE_FETCH_S)
    assert len(cluster.holders["large"]) == 2
