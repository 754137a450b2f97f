"""The local state of high availability, which is needed before any other node can be contacted.

The node's ledger may be in an etcd that this host is a member of, so the member starts before the ledger is opened.
"""

import fcntl
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from cluster.replication.model import EXCLUDED, Fault, HostView, ListedMember, MemberProbe, describe_fault
from cluster.replication.supervisor import Action, LocalView, Supervisor
from node.base import logs
from node.base.errors import NodeError
from node.config.agent import AgentConfig
from node.host.set_aside import is_set_aside
from node.ledger.etcd.client import EtcdError
from node.ledger.managed_etcd import etcd_program, member_calls, space
from node.ledger.managed_etcd.etcd_process import EtcdProcess
from node.ledger.managed_etcd.ledger_location import ManagedLocator
lazy from node.ledger.managed_etcd.certificates import write_certificates

DIRECTORY = "etcd"
log = logs.get("protection")
RACK = "rack"
LOGGED_OUTPUT_MAX = 600


class LocalMember:
    """This node's ledger location, its etcd member, and its eligibility as a member."""

    def __init__(self, config: AgentConfig, root: Path, process_type: type[EtcdProcess] = EtcdProcess) -> None:
        """Load the state from the data directory `root`. Raises LedgerError if it cannot be read."""
        self._config = config
        self._directory = root / DIRECTORY
        self._address = config.node.address or config.gossip.host
        self.process = process_type(
            self._directory,
            config.node_name,
            self._address,
            config.gossip.host,
            config.ledger.member_port,
            config.ledger.member_quota_bytes,
        )
        self.place = ManagedLocator(
            self._directory, self.update_certificates, {config.node_name: self.process.client_url}
        )
        self.supervisor = Supervisor(config.node_name)
        self.rounds = trio.Lock()
        """Held during a round of supervision, so that a round never acts on a member that was replaced meanwhile."""
        self.port = config.ledger.member_port
        self.replace_after_s = config.ledger.member_away_s
        self.lacks_space = False
        self.rack = config.node.labels.get(RACK, "")
        self.has_external_etcd = config.ledger.kind == "etcd"

    def update_certificates(self) -> bool:
        """Update the certificates from the cluster keys, and return whether they changed.

        Blocks, and may raise OSError.
        """
        return write_certificates(self._directory, self._config.cluster_keys().keys, self._address)

    def repair(self) -> None:
        """Rebuild a damaged or missing membership file. This call blocks. Raises OSError."""
        self.process.repair(self.place.now)

    def start(self) -> None:
        """Start the local etcd member, if there is one. This call blocks.

        A failure is only logged, because the other members also have the data.
        """
        try:
            self.repair()
            if self.process.membership() is None and not self.place.now.etcd:
                return
            if self.update_certificates() or self.process.is_outdated():
                self.process.restart()
            else:
                self.process.ensure_running()
        except (OSError, NodeError) as error:
            log.warning("cannot run the local etcd member", why=str(error))

    async def supervise(self, hosts: Mapping[str, HostView]) -> MemberProbe | None:
        """Run one round of the supervisor. Return the member's status if this host must run the reconciler.

        The round is skipped while another process recovers the member. May raise OSError or NodeError.
        """
        async with self.rounds:
            if not self._directory.exists():
                return await self._run_round(hosts)
            with suppress(BlockingIOError), self.exclusive(wait=False):
                return await self._run_round(hosts)
            return None

    async def _run_round(self, hosts: Mapping[str, HostView]) -> MemberProbe | None:
        process = self.process
        supervisor = self.supervisor
        last_exit = await trio.to_thread.run_sync(self._repair_and_take_exit)
        location = self.place.now
        membership = process.membership()
        exit_fault, exit_output = last_exit or (None, "")
        probe = await member_calls.probe(self.place, process.client_url) if membership else None
        self.lacks_space = space.lacks_space(probe, process.quota_bytes)
        view = LocalView(
            location=location,
            membership=membership,
            has_data=process.has_data,
            exit=exit_fault,
            probe=probe,
            hosts=hosts,
            peer_url=process.peer_url,
            members=await self.list_members() if supervisor.needs_member_list(location, membership) else None,
        )
        former_fault = supervisor.fault
        actions = supervisor.step(trio.current_time(), view)
        if supervisor.fault and supervisor.fault != former_fault:
            output = exit_output[:LOGGED_OUTPUT_MAX] if last_exit else "its data directory is missing"
            log.error(f"this host {describe_fault(supervisor.fault)}", etcd=output)
        for action in actions:
            await self._perform(action, probe)
        return probe if Action.RECONCILE in actions else None

    def _repair_and_take_exit(self) -> tuple[Fault, str] | None:
        self.repair()
        return self.process.take_exit()

    async def _perform(self, action: Action, probe: MemberProbe | None) -> None:
        match action:
            case Action.START:
                await trio.to_thread.run_sync(self.process.ensure_running)
            case Action.RESTART:
                log.warning("the local etcd member is unresponsive; restarting it")
                await trio.to_thread.run_sync(self.process.restart)
            case Action.DISCARD:
                log.info("this host is no longer an etcd member")
                await trio.to_thread.run_sync(self.process.remove)
            case Action.RECORD_ID if probe:
                await trio.to_thread.run_sync(self.process.record_id, probe.id)
            case Action.TAKE_LEADERSHIP if probe:
                log.info("taking the etcd leadership, because no agent runs on the leader's host")
                for member in await self.list_members() or ():
                    if member.id == probe.leader:
                        await member_calls.transfer_leadership(self.place, member, probe.id)

    async def list_members(self) -> list[ListedMember] | None:
        """Return etcd's member list, or None if no member of the stored location has a quorum."""
        async with self.place.member_client() as etcd:
            with suppress(EtcdError):
                return await member_calls.list_members(etcd)
            return None

    @contextmanager
    def exclusive(self, *, wait: bool) -> Iterator[None]:
        """Exclude other processes from managing the member. Without `wait`, raises BlockingIOError if one does."""
        with (self._directory / "lock").open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            yield

    async def force_new_cluster(self) -> None:
        """Continue with only the local member's data after the quorum is permanently lost.

        May raise OSError or NodeError.
        """
        log.warning("recovering etcd from this host's data alone")
        async with self.rounds:
            await trio.to_thread.run_sync(self.repair)
            await trio.to_thread.run_sync(self.update_certificates)
            for start in (self.process.force_new_cluster, self.process.restart):
                await trio.to_thread.run_sync(start)
                await self.place.wait_until_serving(self.process.client_url)

    async def recover(self) -> None:
        """Recover etcd from the local member while the agent is stopped or waits for a quorum.

        May raise OSError or NodeError.
        """
        with self.exclusive(wait=True):
            await self.force_new_cluster()
            current = self.place.now
            survivor = {self._config.node_name: self.process.client_url}
            await self.place.adopt(current.successor(current.etcd, survivor, current.asked, unix_s=time.time()))

    def wipe(self) -> None:
        """Leave the etcd cluster before joining another cluster. Only data that was moved aside remains.

        This call blocks. Raises OSError.
        """
        self.process.remove()
        for path in self._directory.glob("*"):
            if path.is_file() and not is_set_aside(path):
                path.unlink()

    def ineligible_reason(self) -> str:
        """Return the reason why this host cannot be an etcd member, or "" if it can. This call may block."""
        if self.has_external_etcd:
            return "is configured to store its ledger in an external etcd"
        if not self._config.ledger.member_eligible:
            return EXCLUDED
        return etcd_program.unusable_reason()
