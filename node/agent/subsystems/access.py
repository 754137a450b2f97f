"""Cluster keys, tokens, invitations, secrets and the suspension of users."""

from collections.abc import Iterable
from itertools import chain

from node.agent.parts import BaseParts
from node.agent.subsystems.wiring import Wiring
from node.config.agent import AgentConfig
from node.ledger.managed_etcd.ha_status import HaStatusTable
from node.network.peer_networks import KEY as NETWORK_CARD
from node.network.peer_networks import pools_of
from node.peers.gossip import GossipService
from node.peers.joining.invitations import ClusterFacts, Invitations
from node.peers.key_rotation import KeyRotation
from node.store.maintenance import reencrypt
from node.store.stored_secrets import StoredSecrets
from node.store.suspensions import Suspensions
from node.store.token_registry import TokenRegistry


def start(wiring: Wiring, base: BaseParts) -> None:
    def apply_new_keys() -> None:
        reencrypt(base.store)
        if base.protection is not None:
            wiring.nursery.start_soon(base.protection.rotate_certificates)

    wiring.nursery.start_soon(base.tokens.persist_forever)
    base.key_rotation.subscribe(apply_new_keys)
    wiring.nursery.start_soon(base.key_rotation.run)
    wiring.nursery.start_soon(base.strictness.pass_on, base.version, base.members.alive)
    wiring.api.add(TokenRegistry, base.tokens)
    wiring.api.add(KeyRotation, base.key_rotation)
    wiring.api.add(Invitations, _invitations(wiring.config, base.gossip))
    wiring.api.add(StoredSecrets, base.secrets)
    wiring.api.add(Suspensions, base.suspensions)


def _invitations(config: AgentConfig, gossip: GossipService) -> Invitations:
    def pools() -> Iterable[str]:
        return chain.from_iterable(
            pools_of(gossip.state_of(member.name).get(NETWORK_CARD, b"")) for member in gossip.members()
        )

    facts = ClusterFacts(
        name=config.cluster.name,
        keys=lambda: config.key_file.read_text(encoding="ascii"),
        members=gossip.document,
        alive=HaStatusTable(gossip).alive,
        pools=pools,
        local_pool=config.runtime.address_pool,
        pool_range=config.runtime.address_pool_range,
        routed=config.network.mode == "routed",
        dedicated_cores=bool(config.limits.dedicated_cores),
        login_profile=config.host.is_login,
        api_port=config.api.port,
    )
    return Invitations(facts)
