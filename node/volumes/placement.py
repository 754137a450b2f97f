"""Choose the node of a user volume. `destinations.py` ranks the candidates, and each one confirms its quota."""

from collections import Counter
from collections.abc import Iterable

import trio

from node.base.errors import (
    Conflict,
    PeerError,
)
from node.peers.method import NOTHING, TEXT, Method, msgpack
from node.peers.rpc import Peers
from node.volumes.destinations import awaited_demand, candidates, candidates_for_job, is_reachable_host, votes
from node.volumes.names import user_volume_nodes
from node.volumes.registry import VolumeRegistry
from scheduler.model.job import JobSpec
from scheduler.scheduler import Scheduler

CHECK_QUOTA_METHOD = Method("volumes.room", TEXT, NOTHING)
VOTES_METHOD = Method("volumes.votes", msgpack(tuple[str, str]), msgpack(dict[str, int]))
"""Takes the owner and the name of a volume, and returns the result of `destinations.votes`."""
TIMEOUT_S = 2.0


class VolumePlacement:
    def __init__(self, registry: VolumeRegistry, peers: Peers) -> None:
        self.machine: Scheduler | None = None
        self._registry = registry
        self._peers = peers
        peers.register(VOTES_METHOD, self._on_votes)

    async def choose(self, machine: Scheduler, owner: str, spec: JobSpec) -> str:
        """Return a node that has quota for a new volume and could run the job, preferably at once.

        Return "" if no node could run the job. The volume is then created wherever the job eventually starts.
        """
        now = trio.current_time()
        awaited = awaited_demand(machine, self._registry.node_of, now)
        return await self.first_with_quota(owner, candidates_for_job(machine, owner, spec, now, awaited))

    async def first_with_quota(self, owner: str, nodes: Iterable[str]) -> str:
        """Return the first node with quota for a new volume, or "" if `nodes` is empty. Raises Conflict otherwise."""
        reason = ""
        for node in dict.fromkeys(nodes):
            try:
                await self._peers.call(node, CHECK_QUOTA_METHOD, owner, TIMEOUT_S)
            except PeerError as error:
                reason = str(error)
            else:
                return node
        if reason:
            raise Conflict(f"No node has quota left for a new volume of user {owner}: {reason}")
        return ""

    async def destination(self, owner: str, name: str, requested: str) -> str:
        """Return the node to which a volume is imported or moved. Raises Conflict if no node can store it."""
        assert self.machine is not None, "`UserVolumes.follow` is called before requests are served"
        stored = {volume.name: volume.node for volume in self._registry.of(owner)}
        providers = user_volume_nodes(self.machine)
        reason = "no schedulable node has a volume quota and meets the constraints of the services that mount it"
        now = trio.current_time()
        awaited = awaited_demand(self.machine, self._registry.node_of, now)
        if requested:
            nodes = [requested]
        else:
            nodes = candidates(self.machine, owner, name, stored=stored, providers=providers, now=now, awaited=awaited)
        if len(nodes) > 1:
            counts = await self._collect_votes(self.machine, owner, name)
            nodes.sort(key=lambda node: -counts[node])
        for node in nodes:
            try:
                await self._peers.call(node, CHECK_QUOTA_METHOD, owner, TIMEOUT_S)
            except PeerError as error:
                reason = str(error)
            else:
                return node
        raise Conflict(
            f"Cannot place the volume {name}: {reason.rstrip('.')}. Choose another node, or try again later."
        )

    async def _collect_votes(self, machine: Scheduler, owner: str, name: str) -> Counter[str]:
        """Return how many of the cluster's jobs, schedules and sites could use a volume on each node."""
        votes = await self._peers.call_each(machine.alive_nodes(), VOTES_METHOD, (owner, name), TIMEOUT_S)
        counts = Counter[str]()
        for response in votes.values.values():
            counts.update(response)
        return counts

    async def _on_votes(self, sender: str, request: tuple[str, str]) -> dict[str, int]:
        owner, name = request
        if self.machine is None:
            return {}
        return votes(self.machine, owner, name, {volume.name: volume.node for volume in self._registry.of(owner)})

    def hosts(self) -> list[str]:
        """Return the reachable hosts that can store volumes."""
        if self.machine is None:
            return []
        reachable = {node.name for node in self.machine.nodes() if is_reachable_host(node)}
        return [node for node in user_volume_nodes(self.machine) if node in reachable]
