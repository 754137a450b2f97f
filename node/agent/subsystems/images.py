"""The image store: announcing, copying, pulling and deleting images."""

from collections.abc import Sequence
from functools import partial

import trio

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.base.supervision import start_supervised
from node.driver.image_replicas import ImageReplicas
from node.images.exchange import ImageExchange
from node.images.registry.shared import SharedRegistries
from node.ledger.managed_etcd.local_member import LocalMember
from scheduler.model.events import GossipReceived
from scheduler.model.job import JobSpec
from scheduler.placement.image_locality import GOSSIP_KEY as IMAGES
from scheduler.placement.image_locality import prefix


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts, member: LocalMember | None) -> None:
    images = base.images
    replicas = _replicas(base, parts, wiring.nursery)

    def publish(held: bytes) -> None:
        base.gossip.set_state(IMAGES, held)
        parts.driver.post(GossipReceived(base.peers.name, IMAGES, held))

    async def on_submitted(specs: Sequence[JobSpec]) -> None:
        if member is not None and member.place.now.etcd:
            await replicas.copy_for_deferred(specs)

    async def on_imported(digest: str) -> None:
        if base.store.has_quorum_writes:
            await replicas.copy_imported(digest)

    async def hand_over() -> int:
        digests = {image.digest for image in images.store.images()}
        return await replicas.hand_over([digest for digest in sorted(digests) if not images.can_pull(digest)])

    wiring.copiers.append(hand_over)
    images.announce(publish)
    images.is_announced_by = partial(_is_announced_by, base)
    images.on_imported = on_imported
    parts.home.on_submitted = on_submitted
    parts.sites.local_sites.on_awake = replicas.copy_now
    wiring.nursery.start_soon(images.follow_names)
    start_supervised(wiring.nursery, images.garbage_collector.run)
    start_supervised(wiring.nursery, replicas.run)
    if images.pulls is not None:
        wiring.nursery.start_soon(images.pulls.run)
    wiring.api.add(ImageExchange, images)
    wiring.api.add(SharedRegistries, base.registries)


def _is_announced_by(base: BaseParts, node: str, digest: str) -> bool:
    return prefix(digest) in base.gossip.state_of(node).get(IMAGES, b"")


def _replicas(base: BaseParts, parts: SchedulerParts, nursery: trio.Nursery) -> ImageReplicas:
    """Return the component that maintains second copies of the images that this node's work needs."""
    machine = parts.driver.machine

    def needed() -> set[str]:
        digests = machine.needed_images()
        # With high availability, even unused images must survive a host. A drained host may be removed next.
        if base.store.has_quorum_writes or machine.is_draining():
            return digests | base.images.imported_here()
        return digests

    return ImageReplicas(
        base.peers,
        nursery,
        goal=parts.hosts.copy_goal,
        needed=needed,
        holders=partial(base.images.holders, local_node=base.peers.name),
        is_announced_by=partial(_is_announced_by, base),
        fetch=base.images.ensure_content,
    )
