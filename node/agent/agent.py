"""The agent of one node. It starts its components in order, runs them in one nursery tree, and stops them.

The start-up order is: data directory, ledger (whose lock excludes a second agent), container runtime, gossip, node
number, scheduler state from the ledger, running containers, and finally the API. The API starts last so that every
response comes from a fully initialized node. While the managed etcd has no quorum, node/agent/etcd_wait.py responds
instead.

On SIGTERM or SIGINT the agent stops the API, announces its departure by gossip, and closes the ledger. Containers keep
running. A signal during start-up, or a second signal, stops the agent immediately. That is safe because the ledger's
writes are ordered and atomic.

node/agent/assembly.py constructs the components.
"""

import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import cache, partial
from math import inf
from pathlib import Path
from typing import Any, cast

import trio

from cluster.replication.failover import failover_states
from fofoca.api import Request
from node import features
from node.agent import api_setup
from node.agent.assembly import Assembly
from node.agent.data_directory import DataDirectory
from node.agent.earlier_formats import convert_ledger, delete_earlier_files
from node.agent.edges import Edges
from node.agent.etcd_wait import EtcdWait
from node.agent.failover import FailoverManager
from node.agent.garbage_collection import collect_garbage_periodically, tune_garbage_collector
from node.agent.home_identity import HomeIdentity, NodeNumber, check_name, previous_name_in_use
from node.agent.host_id import (
    ensure_host_id,
    refuse_copy_of_running_host,
    refuse_host_removed_in_etcd,
    refuse_removed_host,
)
from node.agent.network import join_cluster
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.ssh_logins import SshLogins
from node.agent.subsystems import (
    access,
    hosts,
    images,
    jobs,
    monitoring,
    power,
    problems,
    volumes,
    workloads,
)
from node.agent.subsystems.wiring import Wiring
from node.agent.systemd import ServiceManager
from node.agent.waiting_gossip import WaitingGossip
from node.api.framework.auth import Authenticator
from node.api.framework.rpc import serve_calls
from node.api.framework.server import ListenConfig, serve
from node.base import logs
from node.base.errors import IdentityTaken
from node.base.supervision import start_supervised
from node.config.addresses import join_address
from node.config.agent import AgentConfig
from node.driver.cluster_objects import drop_removed_objects
from node.driver.driver import SchedulerDriver
from node.driver.home_registry import HomeRegistry
from node.driver.members import Members
from node.host.boot import BootRecord
from node.ledger.etcd.objects import EtcdObjects
from node.ledger.factory import ConfiguredLocator, RecordOwner, open_ledger
from node.ledger.home_record import HomeRecord, RecordLocator
from node.ledger.managed_etcd.ha_status import KEY as PROTECTION
from node.ledger.managed_etcd.ha_status import HaStatusTable, decode_status, failover_status
from node.ledger.managed_etcd.ledger_location import ManagedLocator
from node.ledger.managed_etcd.local_member import LocalMember
from node.ledger.protocol import Content, Ledger
from node.ledger.row_check import check_rows
from node.ledger.sqlite.space_reserve import SpaceReserve
from node.ledger.witness import WitnessedLedger
from node.network.remote.task_names import serve_locations
from node.operations.runner import Caller
from node.peers.events.log import EventSink
from node.peers.gossip import DISKLESS_KEY, HOST_ID_KEY, STATE_NAMES, WAITING_KEY, GossipService
from node.store.store import Store
from scheduler.core.records import ALLOCATIONS, META, USAGE, AllocationRecord, read_table
from scheduler.executor.draining import DRAIN_KEY
from scheduler.home.job_ids import last_sequence
from scheduler.model.actions import Delete, Put
from scheduler.model.encoding import Encoder
from scheduler.model.events import AgentLeaving, HomeHeldUntil, SetAccepting, WriteLeasesFound
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.task import Allocation

LEASE_VOTES_S = 0.2
"""The time in which the votes on write leases usually reach another node."""
STOP_TIMEOUT_S = 2.0
FINAL_RESPONSE_GRACE_S = 1.0
"""Time that a failover agent gets to finish its open requests once it is no longer needed."""

FEATURES = features.import_each("start")

log = logs.get("agent")


def _free_usage_rows(rows: Content) -> None:
    """Empty the loaded usage table, which can have millions of rows. Freeing it at once would block all threads."""
    table = cast("dict[str, bytes]", rows.get(USAGE, {}))
    while table:
        table.popitem()
    table.clear()  # Only this frees the hash table.


async def reconcile_allocations(
    rows: Content, containers: Iterable[Allocation], ledger: Ledger, encoder: Encoder, *, replaced: bool
) -> Content:
    """Reconcile the ledger's allocations with the containers on this host, and return the updated rows.

    Containers that are missing from the ledger are added, because their home nodes expect them to be running.

    `replaced` means that the ledger is a copy. A copy can list containers that ran at another time or run on another
    host. Those allocations are dropped, and are neither started nor reported as finished.
    """
    records = read_table(rows, ALLOCATIONS, AllocationRecord)
    on_host = {str(allocation.id): encoder.encode(AllocationRecord(allocation)) for allocation in containers}
    unrecorded = {key: value for key, value in on_host.items() if key not in records}
    absent = [key for key, record in records.items() if replaced and record.result is None and key not in on_host]
    if not unrecorded and not absent:
        return rows
    if unrecorded:
        log.warning("found running containers that are not in the ledger", containers=" ".join(unrecorded))
    if absent:
        log.warning("the ledger is a copy and lists containers that are not on this host", containers=" ".join(absent))
    changes = [Put(ALLOCATIONS, key, value) for key, value in unrecorded.items()]
    await ledger.commit([*changes, *(Delete(ALLOCATIONS, key) for key in absent)])
    remaining = {key: value for key, value in rows.get(ALLOCATIONS, {}).items() if key not in absent}
    return {**rows, ALLOCATIONS: {**remaining, **unrecorded}}


async def _record_boot(boot: BootRecord, driver: SchedulerDriver) -> None:
    """Record the current boot id once the task failures caused by a reboot are durable in the ledger."""
    await driver.flush()
    try:
        await trio.to_thread.run_sync(boot.save)
    except OSError as error:
        log.warning("cannot record the host's boot id; the agent will retry at its next start", why=str(error))


async def _extend_write_leases(driver: SchedulerDriver) -> None:
    """Exchange the votes with which tasks keep running while this agent is stopped. It must still serve calls."""
    driver.post(AgentLeaving())
    with trio.move_on_after(STOP_TIMEOUT_S):
        await driver.flush()
        if driver.machine.has_votes():  # A holder ignores the vote if it has just sent another request.
            await trio.sleep(LEASE_VOTES_S)
        while not driver.machine.write_leases_outlast_restart(trio.current_time()):  # noqa: ASYNC110
            await trio.sleep(LEASE_VOTES_S)


async def _post_held_until(record: HomeRecord, driver: SchedulerDriver) -> None:
    """Keep the scheduler informed of the time until which this node is guaranteed to own its ledger.

    Ownership can expire only when the ledger is in etcd.
    """
    posted_s = -inf
    while True:
        until_s = record.held_until_s
        if until_s != posted_s:
            driver.post(HomeHeldUntil(until_s))
            posted_s = until_s
        await record.hold_changed.wait()


class Agent:
    def __init__(
        self,
        config: AgentConfig,
        edges: Edges,
        failover_host: str = "",
        event_sink: EventSink | None = None,
        first_start: Path | None = None,
        excluded_number: int = 0,
        location: RecordLocator | None = None,
    ) -> None:
        """Create an agent.

        `failover_host` is the name of the node on which this agent runs in place of a failed home node. It is empty for
        a normal agent.
        `event_sink` stores a failover agent's events on the hosting node, because the home node would not find them
        after it returns.
        `excluded_number` is a node number that this agent must not use: the `number_lost` of the previous agent in this
        process.
        """
        self._config = config
        self._edges = edges
        self._failover_host = failover_host
        self._name = config.node_name
        self._directory = DataDirectory(config.data_dir)
        self._boot = BootRecord(self._directory.boot)
        self._managed_etcd = None if failover_host else LocalMember(config, self._directory.root, edges.etcd)
        self._assembly = Assembly(config, self._directory, edges, failover_host, event_sink)
        self._manager = ServiceManager(os.environ)
        self._first_start = first_start
        self._excluded_number = excluded_number
        self._location = location or ConfiguredLocator(config.ledger)
        if self._managed_etcd is not None and not self._managed_etcd.has_external_etcd:
            self._location = self._managed_etcd.place
        self.number_lost = 0
        self.must_restart = False
        self.retained_name = ""
        self._is_handed_over = False
        self.is_ready = False
        self._is_new = False
        self._stop = trio.Event()
        self._prepare_network_for_stop: Callable[[], Awaitable[None]] | None = None

    async def run(self) -> None:
        """Start the agent, serve until a signal arrives, and shut down in order."""
        self._directory.prepare()
        if self._managed_etcd is not None:
            if self._location.etcd is not None:
                gossip = GossipService(self._assembly.gossip_settings())
                await refuse_copy_of_running_host(self._directory.host_id, gossip)
            await trio.to_thread.run_sync(self._managed_etcd.start)
            if not await self._wait_for_etcd(self._managed_etcd):
                return
        objects = EtcdObjects(self._location, self._config.ledger.etcd_prefix, self._config.cluster.name)
        await refuse_host_removed_in_etcd(self._directory.host_id, self._name, objects)
        reserve = SpaceReserve(self._directory.ledger_spare)
        owner = RecordOwner(cluster=self._config.cluster.name, home=self._name, node=self._name)
        used = self._directory.was_used
        self._is_new = not used
        async with open_ledger(
            self._config.ledger, self._directory.ledger, owner, reserve, locator=self._location, used=used
        ) as record:
            with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._handle_signals, signals, nursery.cancel_scope)
                    nursery.start_soon(self._manager.keep_alive)
                    nursery.start_soon(record.run)
                    await self._run(record, reserve)
                    nursery.cancel_scope.cancel()
        if not self.retained_name:
            log.info("agent stopped; containers keep running")

    async def _wait_for_etcd(self, local: LocalMember) -> bool:
        """Wait until the managed etcd has a quorum, if the ledger is there. Return False if a signal arrives first."""
        if self._location is not local.place or local.place.etcd is None:
            return True
        gossip = GossipService(self._assembly.gossip_settings())
        homes = HomeRegistry(self._directory.homes)
        authenticator = Authenticator(gossip.key_ring)
        membership = WaitingGossip(local, gossip.settings, self._directory, self._assembly.api_address)
        wait = EtcdWait(local, gossip, homes, authenticator, self._manager.notify, membership)
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals, trio.CancelScope() as interrupted:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._handle_signals, signals, interrupted)
                nursery.start_soon(self._manager.keep_alive)
                await wait.run(self._listening(gossip))
                nursery.cancel_scope.cancel()
        return not interrupted.cancel_called

    def _listening(self, gossip: GossipService) -> ListenConfig:
        encryption = api_setup.encryption(self._config, self._assembly.tls, gossip.key_ring, self._assembly.version)
        return api_setup.listening(self._config, self._assembly.containers, encryption)

    async def run_failover(self) -> None:
        """Manage a failed home node's jobs on another node until the home node returns.

        Raises LedgerLocked if another agent has already taken over.
        """
        self._directory.prepare()
        reserve = SpaceReserve(self._directory.ledger_spare)
        owner = RecordOwner(cluster=self._config.cluster.name, home=self._name, node=self._failover_host)
        async with (
            open_ledger(self._config.ledger, self._directory.ledger, owner, reserve, locator=self._location) as record,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(self._stop_when_home_returns, record)
            await self._run(record, reserve)
            nursery.cancel_scope.cancel()

    async def _stop_when_home_returns(self, record: HomeRecord) -> None:
        await record.run()
        self._stop.set()

    async def _stop_when_handed_over(self, wait: Callable[[], Awaitable[None]]) -> None:
        await wait()
        self._is_handed_over = True
        await trio.sleep(FINAL_RESPONSE_GRACE_S)
        self._stop.set()

    async def _handle_signals(self, signals: AsyncIterator[int], root_scope: trio.CancelScope) -> None:
        async for number in signals:
            log.info("stopping", signal=signal.Signals(number).name)
            self._manager.notify("STOPPING=1")
            if self.is_ready and not self._stop.is_set():
                self._stop.set()
            else:
                root_scope.cancel()

    async def _run(self, record: HomeRecord, reserve: SpaceReserve) -> None:
        """Start the components in three dependent stages, serve requests, and then leave the cluster."""
        rows = await record.load()
        await trio.to_thread.run_sync(check_rows, rows, f"this node's ledger in {record.location_text}")
        previous_name = "" if self._failover_host else previous_name_in_use(self._config, rows)
        if previous_name and not self._config.node.name:
            log.warning(
                "the host was renamed; the node keeps its previous name until its jobs and tasks have finished",
                it=previous_name,
            )
            self.retained_name = previous_name
            return
        base = await self._assembly.build_base(record, reserve, self._managed_etcd, self._location)
        if (self._is_new or record.in_etcd) and await self._discover_moved_ledger(base.gossip):
            base.events.local.close()
            self.must_restart = True
            return
        peer_evidence = await check_name(self._config, base.gossip, previous_name, last_sequence(rows), record.in_etcd)
        identity = HomeIdentity(
            self._config,
            self._directory,
            rows,
            peer_evidence,
            self._first_start,
            has_seeds=self._assembly.has_seeds,
            in_etcd=record.in_etcd,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(base.events.local.run)
            nursery.start_soon(self._stop_on_name_conflict, base.gossip, record)
            if not record.in_etcd and (identity.may_be_a_copy or base.gossip.moved):
                base.gossip.require_name_check()
            await nursery.start(base.gossip.run)
            nursery.start_soon(base.store.run, partial(base.gossip.set_state, often=True))
            nursery.start_soon(self._restart_after_adoption, base.store, nursery.cancel_scope)
            await base.store.refresh()
            is_replacement = False
            if not self._failover_host:
                is_replacement = await self._identify_host(base, nursery)
            elif isinstance(self._location, ManagedLocator):
                HaStatusTable(base.gossip).publish(failover_status(self._location.now, self._failover_host))
            await nursery.start(base.version_monitor.check_cluster)
            number = await identity.number(base.members, base.gossip.boot_epoch, self._excluded_number)
            base.runtime.node_number = number.now
            if not number.before or not base.store.has_quorum_writes:  # Only the peers may have this node's cordon.
                await base.store.refresh(base.members.started())
            await base.version_monitor.settle(is_founder=base.members.homes.complete)
            parts = await self._start_scheduler(record, rows, base, identity, number, nursery)
            if is_replacement and DRAIN_KEY in rows.get(META, {}):  # The ledger has the removed host's drain.
                parts.driver.post(SetAccepting(accepting=True, reason="a new host has replaced the removed one"))
            elif DRAIN_KEY not in rows.get(META, {}):
                cordon = base.hosts.recorded_cordon(self._name)
                if cordon:
                    parts.driver.post(cordon)
            self._connect(base, parts, identity, nursery)
            await self._serve(base, parts, nursery)
            await self._leave_cluster(parts, base.gossip)
            nursery.cancel_scope.cancel()

    async def _identify_host(self, base: BaseParts, nursery: trio.Nursery) -> bool:
        """Publish this host's ID, and return whether it is a new host with the name of a removed one."""
        stored_id = await trio.to_thread.run_sync(ensure_host_id, self._directory.host_id)
        if self._config.is_diskless():
            log.info("this node is diskless: a reboot erases its data directory")
            base.gossip.set_state(DISKLESS_KEY, b"1")
        base.gossip.set_state(HOST_ID_KEY, stored_id)
        host_id = (stored_id or b"").decode()
        nursery.start_soon(refuse_removed_host, self._directory.host_id, self._name, host_id, base.hosts)
        record = base.hosts.get(self._name)
        return record is not None and record.is_replaced_by(host_id)

    async def _discover_moved_ledger(self, gossip: GossipService) -> bool:
        """Return whether peers report that this node's ledger has moved to etcd without its knowledge.

        This happens when the node was unreachable during the move, or has lost its disk.
        """
        if self._managed_etcd is None or self._managed_etcd.has_external_etcd:
            return False
        location = self._managed_etcd.place
        peer_view = await gossip.query_name(self._name)
        if self._is_new and peer_view.alive_at is not None and HOST_ID_KEY in peer_view.latest_keys:
            return False  # The ledger belongs to a running host, because a failover agent has no host ID.
        status = decode_status(peer_view.state.get(PROTECTION))
        return status is not None and await location.adopt(status.place) and location.etcd is not None

    async def _start_scheduler(
        self,
        record: HomeRecord,
        rows: Content,
        base: BaseParts,
        identity: HomeIdentity,
        number: NodeNumber,
        nursery: trio.Nursery,
    ) -> SchedulerParts:
        """Restore the scheduler from the ledger, recover the running containers, and start the driver."""
        timeline = identity.next_timeline(number, base.members)
        ledger = WitnessedLedger(record, identity.witness)
        rows = await convert_ledger(rows, ledger, self._assembly.version)
        parts = await self._assembly.build_scheduler(number.now, ledger, record, base, self._location, nursery)
        driver = parts.driver
        scheduler = parts.driver.machine
        runner = parts.runner
        ranges = await runner.ranges.recover(restarted=self._boot.has_rebooted() or identity.directory_replaced)
        rows = await reconcile_allocations(
            rows, await runner.find_allocations(), ledger, scheduler.encoder, replaced=identity.directory_replaced
        )
        rows = await parts.handlers.interventions.recover(rows, ledger, scheduler.encoder)
        if record.in_etcd:
            rows = await drop_removed_objects(rows, scheduler.object_tables, ledger, base.store)
        # A large ledger takes longer than its lease lasts. Unless the lease is renewed meanwhile, the next node takes
        # over, and so on forever. Nothing else uses the scheduler yet.
        driver.enqueue(await trio.to_thread.run_sync(scheduler.restore, trio.current_time(), time.time(), rows))
        await trio.to_thread.run_sync(_free_usage_rows, rows)
        for first_event in (WriteLeasesFound(base.runtime.write_leases.recover()), HomeHeldUntil(record.held_until_s)):
            driver.enqueue(scheduler.handle(trio.current_time(), first_event))
        # Post these first, or a home node could query the ranges and get the response that they are unknown.
        for event in ranges:
            driver.post(event)
        parts.handlers.objects.follow()
        base.suspensions.follow(driver.post)
        base.hosts.power.follow(driver.post)
        base.hosts.cordons.follow(self._name, driver.post)
        base.volumes.follow(scheduler, driver.post)
        parts.sites.follow_settings()
        if timeline is not None:
            driver.enqueue(scheduler.handle(trio.current_time(), timeline))
        driver.enqueue(number.outcome())
        base.members.set_timelines(scheduler.timelines)
        driver.enqueue(scheduler.handle(trio.current_time(), parts.meter.sample()))
        serve_locations(base.peers, scheduler.task_locations)
        if base.network is not None:
            self._prepare_network_for_stop = await join_cluster(
                base.network, self._config, base.peers, base.gossip, scheduler, nursery
            )
        await parts.sites.listen_for_containers(base.network, nursery)
        runner.freezer.recover(scheduler.frozen(), scheduler.suspended_s())
        await runner.recover(scheduler.individual_allocations(), restarted=self._boot.has_rebooted())
        nursery.start_soon(driver.run, parts.handlers.perform, parts.handlers.publish_events, runner.prepare_early)
        if parts.memory is not None:
            nursery.start_soon(parts.memory.run, scheduler.guarded, driver.post)
        nursery.start_soon(parts.disk.run, driver.post)
        if timeline is not None:
            await driver.flush()
        await identity.mark_trusted(number)
        record.allow_moves()
        nursery.start_soon(_post_held_until, record, driver)
        nursery.start_soon(_record_boot, self._boot, driver)
        nursery.start_soon(parts.meter.run, driver.post)
        if not self._failover_host:
            start_supervised(nursery, parts.hooks.check_health_forever)
            start_supervised(nursery, base.host_volumes.run, driver.machine)
            start_supervised(nursery, base.new_homes.run)
        return parts

    def _connect(self, base: BaseParts, parts: SchedulerParts, identity: HomeIdentity, nursery: trio.Nursery) -> None:
        """Subscribe to membership changes, and start the background tasks that maintain this agent's identity."""

        async def on_peer_up(name: str) -> None:
            base.store.exchange.on_peer_up()
            timeline = await identity.compare_with_peer(name, base.members)
            if timeline is not None:
                parts.driver.post(timeline)
            await self._sync_with_peer(name, base, parts)

        base.members.connect(parts.sites.on_member_event, lambda name: nursery.start_soon(on_peer_up, name))
        if self._failover_host:
            nursery.start_soon(self._stop_when_handed_over, parts.host_removal.wait_until_handed_over)
            nursery.start_soon(self._stop_when_handed_over, parts.host_removal.wait_until_dormant)
        else:
            address = self._assembly.api_address
            pools = self._assembly.container_pools(base)
            nursery.start_soon(base.hosts.keep_recorded, parts.driver.machine, address, pools, base.events.local.emit)
            nursery.start_soon(base.hosts.cordons.delete_obeyed, parts.driver)
        nursery.start_soon(delete_earlier_files, base.store, self._directory.root)
        nursery.start_soon(self._stop_on_number_conflict, base.members)
        nursery.start_soon(identity.publish_newest_sequence, base.gossip)
        nursery.start_soon(self._assembly.containers.install_user_programs)
        nursery.start_soon(self._failover_manager(base).run)

    def _start_components(self, wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
        for feature in FEATURES:
            feature.start(wiring, base, parts)
        hosts.start(wiring, base, parts)
        jobs.start(wiring, base, parts)
        jobs.start_forecasts(wiring, base, parts)
        access.start(wiring, base)
        images.start(wiring, base, parts, self._managed_etcd)
        volumes.start(wiring, base, parts)
        monitoring.start(wiring, base, parts)
        problems.start(wiring, base, parts)
        needs = power.start(wiring, base, parts)
        workloads.start(wiring, base, parts, needs.needed)

    async def _serve(self, base: BaseParts, parts: SchedulerParts, nursery: trio.Nursery) -> None:
        async def send(caller: Caller, request: Request) -> tuple[Any, Sequence[str]]:
            return await api_setup.send_delegated(load, caller, request)

        wiring = Wiring(nursery, self._config, self._edges, self._location, send)
        self._start_components(wiring, base, parts)
        services = api_setup.services(wiring, base, parts, self._assembly.api_address)
        load = api_setup.application(services, wiring.api)
        listening = self._listening(base.gossip)
        async with trio.open_nursery() as serving:
            await serving.start(serve, load, partial(serve_calls, services), listening)
            serving.start_soon(base.operations.run, send, lambda: parts.driver.machine.leader, base.members.alive)
            await serving.start(parts.sites.gateway.run, services.authenticator.verify)
            serving.start_soon(services.authenticator.watch)
            if listening.users_socket is not None:
                logins = SshLogins(base.runtime, parts.driver.machine.running_allocations, base.peers.address_of)
                start_supervised(serving, logins.run, listening.users_socket.parent)
            base.members.publish(parts.number, base.gossip.boot_epoch, settled=True)
            log.info("ready", number=parts.number, api=self._assembly.api_address, runtime=base.runtime.name)
            self.is_ready = True
            if self._is_new:
                base.events.local.emit([Notice(NoticeKind.NODE_JOINED, "joined the cluster", node=self._name)])
            if not self._failover_host:
                self._manager.notify("READY=1")
                tune_garbage_collector()
                serving.start_soon(collect_garbage_periodically)
                for task in wiring.host_tasks:
                    start_supervised(serving, task)
            await self._stop.wait()
            await _extend_write_leases(parts.driver)
            if self._prepare_network_for_stop is not None:
                await self._prepare_network_for_stop()
            base.events.finish()
            serving.cancel_scope.cancel()

    async def _restart_after_adoption(self, store: Store, running: trio.CancelScope) -> None:
        """Restart once the store has discarded removed objects, because the components have copies of them."""
        await store.adopted.wait()
        while await store.cache.save():  # noqa: ASYNC110 - on a full disk, the next start would load them again
            await trio.sleep(STOP_TIMEOUT_S)
        self.must_restart = True
        running.cancel()

    async def _stop_on_number_conflict(self, members: Members) -> None:
        """Restart with a new node number if an older node turns out to have the same number."""
        await members.number_conflict.wait()
        number = members.number
        if self._config.node.number:
            raise IdentityTaken(
                "node.number", number, "Another running node has this number. Set a different number for this node."
            )
        self.number_lost = number
        self._stop.set()

    async def _stop_on_name_conflict(self, gossip: GossipService, record: HomeRecord) -> None:
        """Stop the agent if gossip finds another node with the same name that was unreachable at start-up."""
        await gossip.name_taken.wait()
        if record.in_etcd:  # With etcd, the ledger's lock decides which agent owns the name.
            return
        assert gossip.taken_at is not None
        address = join_address(*gossip.taken_at)
        conflict = f"Another node with this name is running at {address}. Rename one of the two nodes."
        raise IdentityTaken(
            "node.name", self._name, f"{conflict} If its data directory is a copy, also give it an empty node.data_dir."
        )

    async def _leave_cluster(self, parts: SchedulerParts, gossip: GossipService) -> None:
        with trio.move_on_after(STOP_TIMEOUT_S):
            await parts.usage_copies.flush()
        with trio.move_on_after(STOP_TIMEOUT_S):
            await parts.driver.flush()
            # A failover agent does not leave: its home node stays failed until it returns or is removed. A node that
            # only changes its number does not leave either.
            if self._is_handed_over or not (self._failover_host or self.number_lost):
                await gossip.leave()

    def _failover_manager(self, base: BaseParts) -> FailoverManager:
        async def run_failover_agent(config: AgentConfig) -> None:
            store_events = base.events.local.emit
            await Agent(
                config, self._edges, failover_host=self._name, event_sink=store_events, location=self._location
            ).run_failover()

        @cache  # The manager polls, and the members rarely change.
        def members() -> tuple[dict[str, str], set[str]]:
            states = {member.name: STATE_NAMES[member.state] for member in base.gossip.members()}
            return states, set(filter(base.gossip.is_waiting, states))

        def states() -> dict[str, str]:
            states, waiting = members()
            asleep = {name: base.hosts.power.needs_failover(name) for name in base.hosts.power.off}
            if not (waiting or asleep or base.hosts.removed() or "down" in states.values()):
                return states
            stopped = [name for name, state in states.items() if state == "down" and base.hosts.holder(name) != name]
            return failover_states(states, base.hosts.removed(), waiting, stopped, asleep)

        base.gossip.subscribe(
            lambda _: members.cache_clear(), lambda change: members.cache_clear() if change.key == WAITING_KEY else None
        )
        return FailoverManager(self._config, states, lambda: base.gossip.address, run_failover_agent, self._location)

    @staticmethod
    async def _sync_with_peer(name: str, base: BaseParts, parts: SchedulerParts) -> None:
        """Send the keys to a node that has just appeared, and then compare the sites, which needs the keys."""
        if not base.members.has_local_state(name):
            await base.key_rotation.sync_with(name)
        await parts.sites.ownership.on_connected(name)
