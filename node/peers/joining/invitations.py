"""Issue invitations, count their uses, and respond to the join requests of new hosts.

Invitations are valid for one hour by default. They exist only in memory, so an agent restart invalidates them. If a
host retries because the response was lost, it gets the same response and counts only once. After the host has become a
member, retries in its name are rejected, so they cannot be used to obtain the keys.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from node.base.errors import Busy, InvalidValue, NotPermitted
from node.config.addresses import join_address
from node.peers.joining.address_plan import free_pool
from node.peers.joining.invitation import ID_BYTES, Invitation, Newcomer, Welcome

ACTIVE_MAX = 1_000
SEEDS_MAX = 5


class ClusterFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster information from which a join response is built."""

    name: str
    keys: Callable[[], str]
    members: Callable[[], Sequence[Mapping[str, Any]]]
    """Returns the members in the format of `GET /v1/members`, with this node first."""
    alive: Callable[[], Collection[str]]
    """Returns the names of nodes whose own agent is reachable.

    A new host can take the name of a failed node, even if another node has taken over its jobs.
    """
    pools: Callable[[], Iterable[str]]
    local_pool: str
    pool_range: str | None = None
    routed: bool
    dedicated_cores: bool = False
    login_profile: bool = False
    api_port: int


class _IssuedInvitation(msgspec.Struct):
    invitation: Invitation
    hosts: int
    expires_at: float
    responses: dict[tuple[str, str], Welcome] = msgspec.field(default_factory=dict)


class InvitationStatus(msgspec.Struct, frozen=True):
    """An invitation without its secret. Up to `hosts` hosts can use it at `node` before the Unix time `until`."""

    id: str
    node: str
    hosts: int
    used_by: list[str]
    until: float


class Invitations:
    """Issues invitations and handles the join requests that use them."""

    def __init__(self, facts: ClusterFacts, clock: Callable[[], float] = time.time) -> None:
        self._facts = facts
        self._clock = clock
        self._issued: dict[bytes, _IssuedInvitation] = {}

    def create(self, hosts: int, valid_s: float) -> tuple[Invitation, float]:
        """Return a new invitation for `hosts` hosts, and its expiry time. Raises Busy if there are too many."""
        self._drop_expired()
        if len(self._issued) >= ACTIVE_MAX:
            raise Busy(
                f"Cannot create an invitation: this node already has {ACTIVE_MAX:,} active invitations. "
                "Wait for some to expire."
            )
        invitation = Invitation.new()
        until = self._clock() + valid_s
        self._issued[invitation.id] = _IssuedInvitation(invitation, hosts, until)
        return invitation, until

    def statuses(self, node: str) -> list[InvitationStatus]:
        """Return the invitations that have not expired. `node` is this node's name."""
        self._drop_expired()
        statuses = []
        for id_, issued in self._issued.items():
            joined = [name for name, _ in issued.responses]
            statuses.append(InvitationStatus(id_.hex(), node, issued.hosts, joined, issued.expires_at))
        return statuses

    def revoke(self, id_: str) -> None:
        self._issued.pop(bytes.fromhex(id_), None)

    def handle_join(self, body: bytes) -> bytes:
        """Return the encrypted response to a join request.

        Raises NotPermitted if the invitation is unknown, expired or used up, and InvalidValue if the request is
        invalid.
        """
        self._drop_expired()
        issued = self._issued.get(body[:ID_BYTES])
        if issued is None:
            raise NotPermitted(
                "The invitation has expired or was not issued by this node. "
                "Run `fofoca cluster invite` on this node to create one."
            )
        newcomer = issued.invitation.decrypt(body, Newcomer)
        host = (newcomer.name, newcomer.address)
        if host not in issued.responses:
            if len(issued.responses) >= issued.hosts:
                raise NotPermitted(
                    f"The invitation has already been used by its maximum number of hosts ({issued.hosts}). "
                    "Run `fofoca cluster invite` to create another."
                )
            issued.responses[host] = self._welcome(newcomer)
        elif host in {(member["name"], member["host"]) for member in self._facts.members()}:
            raise NotPermitted(
                f"Host {newcomer.name} has already joined with this invitation. "
                "To join again, create another with `fofoca cluster invite`."
            )
        return issued.invitation.encrypt(issued.responses[host])

    def _drop_expired(self) -> None:
        now = self._clock()
        self._issued = {id_: issued for id_, issued in self._issued.items() if issued.expires_at > now}

    def _welcome(self, newcomer: Newcomer) -> Welcome:
        alive = self._facts.alive()
        members = [member for member in self._facts.members() if member["name"] in alive]
        for member in members:
            if member["name"] == newcomer.name and member["host"] != newcomer.address:
                raise InvalidValue(
                    "name",
                    newcomer.name,
                    f"A node with this name already exists at {member['host']}. Choose another name with --name.",
                )
        seeds = tuple(join_address(str(member["host"]), int(member["port"])) for member in members[:SEEDS_MAX])
        pool = self._free_pool(newcomer.networks)
        port = int(members[0]["port"])
        facts = self._facts
        return Welcome(
            cluster=facts.name,
            keys=facts.keys(),
            seeds=seeds,
            gossip_port=port,
            api_port=facts.api_port,
            address_pool=pool,
            routed=facts.routed,
            dedicated_cores=facts.dedicated_cores,
            login_profile=facts.login_profile,
            address_pool_range=facts.pool_range,
        )

    def _free_pool(self, networks: Iterable[str]) -> str:
        """Return a pool near this node's and of the same size that overlaps no pool, no host and no `networks`."""
        assigned = [welcome.address_pool for issued in self._issued.values() for welcome in issued.responses.values()]
        local = self._facts.local_pool
        # The new host may reach other hosts' networks only through its default route.
        hosts = [str(member["host"]) for member in self._facts.members()]
        return free_pool(local, [*self._facts.pools(), local, *assigned, *hosts, *networks])
