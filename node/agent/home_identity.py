"""Establish the node's identity at every start: its name, its number, and whether its ledger is complete.

A job id must never be issued twice, even if the ledger was lost, restored or copied. This module collects evidence from
the host, from the files next to the ledger, and from other nodes. `scheduler/model/timeline.py` and `node_numbers.py`
make the decisions.

When in doubt, the node continues its job ids from a number derived from the current time. The only cost is longer ids.
A node whose name is in use by a running node refuses to start.
"""

import random
import secrets
import time
from pathlib import Path

import msgspec
import trio

from node.agent.data_directory import DataDirectory
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import IdentityTaken, InvalidConfig
from node.config.addresses import join_address
from node.config.agent import AgentConfig
from node.driver.members import Members
from node.host import cgroups
from node.host.process_tree import find_by_path_argument
from node.ledger.protocol import Content
from node.ledger.row_check import AGENT_TABLE, LONG_NUMBER_KEY, NUMBER_KEY, node_number, number_key
from node.ledger.witness import LedgerWitness
from node.peers.gossip import GossipService
from node.peers.gossip_identity import GossipIdentity
from scheduler.core.clock import format_time
from scheduler.core.records import (
    ALLOCATIONS,
    JOBS,
    MAY_LACK_COMMITS,
    META,
    TIMELINES,
    AllocationRecord,
    read_table,
)
from scheduler.home.job_ids import last_number, last_sequence
from scheduler.home.jobs import any_unfinished
from scheduler.model.actions import Delete, Outcome, Put
from scheduler.model.events import BeginTimeline
from scheduler.model.timeline import StartEvidence, first_sequence

NEWEST = "newest"
"""The gossip key of the newest job's sequence number. It lets peers detect that this node's disk was rolled back."""
NEWEST_INTERVAL_S = 2.0
NEWEST_RATE_MAX = 5
"""The maximum number of times per second that all nodes together publish their newest sequence number."""
FETCH_HOMES_TIMEOUT_S = 10.0
"""How long a node with an empty ledger waits for peers to send the list of previous home nodes."""

log = logs.get("agent")


def previous_name_in_use(config: AgentConfig, rows: Content) -> str:
    """Return this node's previous name if unfinished work is recorded under it, otherwise an empty string.

    Other nodes query jobs and tasks by node name. Under a new name, that work would be started a second time.
    """
    former_name = GossipIdentity(config.node_name, config.data_dir).last().name
    if former_name in ("", config.node_name):
        return ""
    allocations = read_table(rows, ALLOCATIONS, AllocationRecord).values()
    if any(allocation.result is None for allocation in allocations) or any_unfinished(rows):
        return former_name
    return ""


async def check_name(config: AgentConfig, gossip: GossipService, other_name: str, newest: int, in_etcd: bool) -> str:
    """Check this node's name with its peers before it publishes anything.

    Returns a description of any evidence that the data directory is out of date: the peers have seen a later start, or
    a job newer than the sequence number `newest`. Returns an empty string if there is none.

    Raises IdentityTaken if a running node has the same name, if the data directory is a copy of a running node's
    directory, or if unfinished work is recorded under `other_name`. If the ledger is `in_etcd`, the first two checks
    are skipped: its lock decides ownership, and a failover agent may still be shutting down.
    """
    former_name, last_boot = gossip.last_start()
    peer_view = await gossip.query_name(config.node_name)
    if peer_view.alive_at is not None and not in_etcd:
        raise IdentityTaken(
            "node.name",
            config.node_name,
            f"Another node with this name is running at {join_address(*peer_view.alive_at)}. Give this host a "
            "different name, and an empty node.data_dir if its data directory is a copy. "
            "To replace the other node, stop it first.",
        )
    if former_name not in ("", config.node_name) and not in_etcd:
        original_address = (await gossip.query_name(former_name)).alive_at
        if original_address is not None:
            raise IdentityTaken(
                "node.data_dir",
                str(config.data_dir),
                f"It is a copy of the data directory of node {former_name}, which is running at "
                f"{join_address(*original_address)}. Give this node an empty directory.",
            )
    if other_name:
        raise IdentityTaken(
            "node.name",
            config.node_name,
            f"Use {other_name}, because the unfinished jobs and tasks in {config.data_dir} are registered under that "
            "name. Rename the node after they have finished. If this is a different node, give it an empty "
            "node.data_dir.",
        )
    if int(peer_view.state.get(NEWEST, b"0")) > newest:
        return "other nodes have seen jobs of this node that are newer than its ledger"
    if peer_view.boot_epoch <= (last_boot if former_name == config.node_name else 0):
        return ""
    when = format_time(peer_view.boot_epoch)
    return f"other nodes saw this node start on {when}, but its ledger has no record of that start"


class NodeNumber(msgspec.Struct, frozen=True):
    """This node's current number and its previous number. `before` is 0 if the ledger is empty."""

    now: int
    before: int

    def outcome(self) -> Outcome:
        """Return the ledger changes that store the number.

        They are committed last during start-up, so that an interrupted start examines the ledger again.
        """
        if self.now == self.before:
            return Outcome()
        key = number_key(self.now)
        unused_key = LONG_NUMBER_KEY if key == NUMBER_KEY else NUMBER_KEY
        return Outcome([Put(AGENT_TABLE, key, b"%d" % self.now), Delete(AGENT_TABLE, unused_key)])


class HomeIdentity:
    """The identity of a home node, determined once at each start of its agent."""

    def __init__(
        self,
        config: AgentConfig,
        directory: DataDirectory,
        rows: Content,
        peer_evidence: str,
        first_start: Path | None,
        *,
        has_seeds: bool,
        in_etcd: bool,
    ) -> None:
        """`peer_evidence` is the result of `check_name`.

        `first_start` is a file that exists only before the first start.
        """
        self._config = config
        self._rows = rows
        self._peer_evidence = peer_evidence
        self._has_seeds = has_seeds
        self._in_etcd = in_etcd
        self._used_before = directory.was_used
        self._first_start = first_start
        self._never_started = False
        self._first_timeline_id = ""
        self.witness = LedgerWitness(directory.ledger_witness, directory.ledger)

    async def number(self, members: Members, boot_epoch: int, excluded: int = 0) -> NodeNumber:
        """Return this node's number: the configured one, the stored one, or a newly claimed one.

        `excluded` is a number that the node must give up.
        """
        stored_number = node_number(self._rows)
        self._never_started = self._take_first_start() and not stored_number
        configured = self._config.node.number
        if configured and stored_number not in (0, configured) and self._rows.get(JOBS):
            raise InvalidConfig(
                "node.number",
                configured,
                f"Use {stored_number}, because the ids of this node's existing jobs contain that number.",
            )
        if not stored_number:
            await self._fetch_previous_homes(members, boot_epoch, wait=not configured)
        if configured:
            return NodeNumber(now=configured, before=stored_number)
        if stored_number and stored_number != excluded:
            return NodeNumber(now=stored_number, before=stored_number)
        number = await members.claim_number(
            boot_epoch=boot_epoch,
            seeds=self._has_seeds or bool(excluded),
            probe_interval_s=self._config.gossip.probe_interval_s,
            excluded=excluded,
        )
        return NodeNumber(number, stored_number)

    async def _fetch_previous_homes(self, members: Members, boot_epoch: int, *, wait: bool) -> None:
        """Fetch the list of previous home nodes from the peers.

        With `wait`, block until a peer is reachable, because the node must find an unused number.
        """
        if self._never_started or not (self._has_seeds or self._describe_leftovers()):
            members.homes.complete = True  # This is one of the cluster's first nodes.
        elif self._has_seeds:
            await members.wait_for_peer(wait)
            await members.learn_homes(boot_epoch, FETCH_HOMES_TIMEOUT_S)

    def next_timeline(self, number: NodeNumber, members: Members) -> BeginTimeline | None:
        """Return the event that starts a new timeline, or None if the current timeline continues.

        Raises ClockUnset if a new timeline is needed and the host's clock is not set.
        """
        reason = self._evidence(number, members).new_timeline_reason()
        if reason:
            log.warning("new job ids will skip ahead of all ids that may have been issued before", why=reason)
            sequence = first_sequence(time.time(), number.now, last_sequence(self._rows, number.now), random.random())
            is_from_other_machine = not self._in_etcd and self.witness.from_other_machine
            return BeginTimeline(secrets.token_hex(4), sequence, is_from_other_machine)
        if TIMELINES in self._rows.get(META, {}):
            return None
        first_timeline = BeginTimeline(secrets.token_hex(4))
        self._first_timeline_id = "" if number.before else first_timeline.id
        return first_timeline

    def _evidence(self, number: NodeNumber, members: Members) -> StartEvidence:
        empty = not number.before
        meta = self._rows.get(META, {})
        needs_peers = empty and not self._never_started
        renumbered = not empty and {number.before, last_number(self._rows) or number.before} != {number.now}
        lacks_commits = "the ledger was restored or repaired" if MAY_LACK_COMMITS in meta else ""
        behind = self._is_behind()
        copied = ""
        # A ledger in etcd has a single writer, which can be on any host, so local files are no evidence about it.
        if not self._in_etcd and not empty and TIMELINES in meta:
            copied = self._describe_copy_evidence()
        left_behind = ""
        seen_by_peers = ""
        if needs_peers:
            left_behind = self._describe_leftovers()
            seen_by_peers = self._describe_peer_evidence(number.now, members)
        elif not self._in_etcd and not self._never_started:
            seen_by_peers = self._peer_evidence
        return StartEvidence(
            empty=empty,
            never_started=self._never_started,
            renumbered=renumbered,
            lacks_commits=lacks_commits,
            behind=behind,
            copied=copied,
            left_behind=left_behind,
            seen_by_peers=seen_by_peers,
            peers_unavailable=needs_peers and not members.homes.complete,
        )

    def _describe_peer_evidence(self, number: int, members: Members) -> str:
        name = members.homes.holder(number)
        if name:
            return f"the ledger is empty, and {name} has issued job ids with this node's number, {number}"
        return self._peer_evidence

    @property
    def may_be_a_copy(self) -> bool:
        """Whether there is no proof that the data directory was last used on this host."""
        return self.witness.missing or bool(self.witness.copy_evidence())

    @property
    def directory_replaced(self) -> bool:
        """Whether the data directory differs from the one that the last agent left.

        This cannot be detected for directories written by the first release.
        """
        has_timelines = TIMELINES in self._rows.get(META, {})
        return self._is_behind() or (has_timelines and bool(self._describe_copy_evidence()))

    def _is_behind(self) -> bool:
        return self.witness.sequence > last_sequence(self._rows, node_number(self._rows))

    def _describe_copy_evidence(self) -> str:
        if self.witness.missing:
            return "the ledger was placed in a directory that has none of the node's other files"
        return self.witness.copy_evidence()

    def _take_first_start(self) -> bool:
        """Remove the first-start marker, and return whether it existed.

        The marker is removed before anything is written. If this start fails, the next one is treated as a restart,
        which is harmless.
        """
        if self._first_start is None:
            return False
        try:
            self._first_start.unlink()
        except FileNotFoundError:
            return False
        return True

    def _describe_leftovers(self) -> str:
        """Describe the traces of a previous agent or its containers on this host, or return an empty string."""
        if self._used_before:
            return "its data directory was used before"
        if any(True for _ in find_by_path_argument(self._config.data_dir / "containers")):
            return "containers of a previous agent are running on this host"
        root = self._config.runtime.cgroup_root
        if self._config.runtime.kind != "process" and cgroups.Cgroups(root).names():
            return f"cgroups of a previous agent's containers exist below {root}"
        return ""

    async def mark_trusted(self, number: NodeNumber) -> None:
        """Mark the ledger as trusted. Call this once the node number and the timeline are durable."""
        try:
            newest = last_sequence(self._rows, number.now)
            await trio.to_thread.run_sync(self.witness.renew, newest, number.now)
        except OSError as error:
            log.warning(
                "cannot record that the ledger is complete; the next start will treat it as possibly outdated",
                why=str(error),
            )

    async def publish_newest_sequence(self, gossip: GossipService) -> None:
        """Gossip the newest job sequence number periodically, until cancelled."""
        published = 0
        while True:
            newest = self.witness.newest
            if newest > published:
                gossip.set_state(NEWEST, b"%d" % newest, often=True)
                published = newest
            await aligned_sleep(max(NEWEST_INTERVAL_S, len(gossip.members()) / NEWEST_RATE_MAX))

    async def compare_with_peer(self, name: str, members: Members) -> BeginTimeline | None:
        """Compare id histories with the peer `name`, and return a new timeline if they overlap.

        A node that starts without peers issues small ids. If a peer has seen such ids before, the returned timeline
        continues above them.
        """
        if not self._first_timeline_id or self._has_seeds:
            return None
        await members.fetch_homes(name)
        issuer = members.homes.holder(members.number, except_timeline=self._first_timeline_id)
        if not issuer:
            return None
        self._first_timeline_id = ""
        log.warning("new job ids will skip ahead of the ids that were issued before", by=issuer)
        return BeginTimeline(secrets.token_hex(4), first_sequence(time.time(), members.number))
