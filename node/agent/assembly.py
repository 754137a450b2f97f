"""Construct the agent's components from its configuration, and pass each one its dependencies.

There are two stages. `BaseParts` holds the components that do not need the scheduler. `SchedulerParts` holds the
scheduler and the components that execute its actions. A component belongs to the earliest stage that provides its
dependencies.

containers.py constructs the container-related components, api_setup.py wires up the API, and node/agent/agent.py starts
everything.
"""

import random
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from ipaddress import ip_interface

import trio

from cluster import GossipConfig, KeyRing
from cluster.gossip.config import PROTOCOL_MIN
from node.agent.actions import ActionHandlers
from node.agent.containers import NodeContainers
from node.agent.data_directory import DataDirectory
from node.agent.earlier_formats import convert_files, import_earlier_files
from node.agent.edges import Edges
from node.agent.image_prefetch import ImagePrefetcher
from node.agent.network import agent_ports, open_configured, settings_of
from node.agent.notify.cluster_access import ClusterAccess
from node.agent.notify.notifier import Notifier
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.placement_policy import configured_score_function, report_policy_error
from node.agent.services import NodeServices
from node.agent.sites import NodeSites
from node.agent.strictness import Strictness, read_note
from node.agent.subsystems.jobs import open_archive
from node.api.framework.tls import server_context
from node.base import logs
from node.base.errors import Busy, NodeError
from node.config.addresses import split_address
from node.config.agent import AgentConfig
from node.containers.allocations.hooks import NodeHooks
from node.containers.allocations.resources.allowances import read_allowances
from node.containers.allocations.resources.grants import Grants
from node.containers.allocations.resources.limit_policy import read_policy
from node.containers.allocations.runner import AllocationRunner
from node.containers.allocations.sessions.exec_sessions import ExecSessions
from node.containers.runtime.runtime import Runtime
from node.driver.cluster_objects import ClusterObjects
from node.driver.disk_space import DiskSpace, NewWorkCheck
from node.driver.driver import SchedulerDriver
from node.driver.home_activity import HomeActivity
from node.driver.home_registry import HomeRegistry
from node.driver.home_service import HomeService
from node.driver.host_list import HostList
from node.driver.host_removal import HostRemoval
from node.driver.host_views import Homes, Hosts
from node.driver.hourly_usage import HourlyUsage
from node.driver.interventions import InterventionFile
from node.driver.load_history import LoadHistory
from node.driver.members import Members
from node.driver.outbox import Outbox
from node.driver.run_claims import RunClaims
from node.driver.service_control import ServiceControl
from node.driver.usage_copies import UsageCopies
from node.files.exchange import FileExchange
from node.files.removals import Removals
from node.files.store import FileStore
from node.host.mounts.secret_files import SecretFiles
from node.images.exchange import ImageExchange
from node.images.names import ImageNames
from node.images.registry.allowed import PURPOSE as REGISTRIES
from node.images.registry.allowed import AllowedRegistries
from node.images.registry.client import RegistryClient
from node.images.registry.shared import SharedRegistries
from node.images.store import ImageStore
from node.ledger.backups import LedgerBackups
from node.ledger.etcd.objects import EtcdObjects
from node.ledger.factory import read_home
from node.ledger.home_record import HomeRecord, RecordLocator
from node.ledger.managed_etcd.high_availability import HighAvailability
from node.ledger.managed_etcd.local_member import LocalMember
from node.ledger.protocol import Ledger
from node.ledger.sqlite.space_reserve import SpaceReserve
from node.operations.runner import OPERATIONS, Operations
from node.peers.events.cluster import ClusterEvents
from node.peers.events.log import EventLog, EventSink
from node.peers.events.member_events import MemberEvents
from node.peers.gossip import GossipService, GossipSettings
from node.peers.gossip_throttle import GossipThrottle
from node.peers.key_rotation import KeyRotation
from node.peers.rpc import Peers, body_cipher
from node.security.job_secrets import JobSecrets
from node.security.keys import ClusterKeys
from node.security.secret_box import SecretBox
from node.store.credentials import Credentials
from node.store.host_settings import HostSettings
from node.store.store import Store
from node.store.stored_secrets import PURPOSE as STORED_SECRETS
from node.store.stored_secrets import StoredSecrets
from node.store.suspensions import Suspensions
from node.store.tables import Table
from node.store.token_registry import TokenRegistry
from node.version.local import LocalVersion
from node.version.monitor import VersionMonitor
from node.volumes.host_config import HostConfig
from node.volumes.host_volumes import HostVolumes
from node.volumes.instance_volumes import InstanceVolumes
from node.volumes.new_homes import KNOWN_HOMES, NewHomes
from node.volumes.quotas import VolumeQuotas, default_quota_bytes
from node.volumes.registry import VolumeRegistry
from node.volumes.transfers import VolumeTransfers
from node.volumes.user_volumes import UserVolumes
from scheduler import Scheduler, SchedulerConfig
from scheduler.model.encoding import Encoder
from scheduler.model.events import Drain

LEFT_GRACE_S = 600.0

log = logs.get("agent")


def _drain_for_hook(driver: SchedulerDriver, reason: str) -> None:
    driver.post(Drain(None, time.time(), "agent", reason, only_if_accepting=True))


def gossip_settings(config: AgentConfig, keys: ClusterKeys, protocol_min: int = PROTOCOL_MIN) -> GossipSettings:
    settings = config.gossip
    return GossipSettings(
        name=config.node_name,
        host=settings.host,
        port=settings.port,
        advertise=config.node.address or "",
        cluster_key=keys.primary,
        other_keys=keys.keys[1:],
        seeds=tuple(split_address("cluster.seeds", seed) for seed in config.cluster.seeds),
        label=config.cluster.name,
        data_directory=DataDirectory(config.data_dir).root,
        config=GossipConfig(
            probe_interval_s=settings.probe_interval_s,
            probe_timeout_s=settings.probe_timeout_s,
            suspicion_min_s=settings.suspicion_min_s,
            sync_interval_s=settings.sync_interval_s,
            protocol_min=protocol_min,
        ),
    )


class Assembly:
    def __init__(
        self,
        config: AgentConfig,
        directory: DataDirectory,
        edges: Edges,
        failover_host: str = "",
        event_sink: EventSink | None = None,
    ) -> None:
        """See `Agent` for `failover_host` and `event_sink`.

        Raises InvalidConfig if a key or certificate cannot be read.
        """
        self._config = config
        self._directory = directory
        self._edges = edges
        self._failover_host = failover_host
        self._event_sink = event_sink
        self._name = config.node_name
        if config.lacks_key():
            directory.prepare()
        self._keys = config.cluster_keys()
        self._local_version = LocalVersion(directory.root, has_data=directory.ledger.exists())
        self.version = self._local_version.active
        self.containers = NodeContainers(config, directory, edges, failover_host)
        self.tls = None
        if config.api.tls_cert:
            self.tls = server_context(config.api.tls_cert, config.api.tls_key or "")

    @property
    def api_address(self) -> str:
        return f"{self._config.node.address or self._config.api.host}:{self._config.api.port}"

    @property
    def has_seeds(self) -> bool:
        """Whether the seed list names another node. A list that is shared by all nodes also names this node."""
        settings = self._config.gossip
        local_addresses = {(host, settings.port) for host in (settings.host, self._config.node.address)}
        return any(split_address("cluster.seeds", seed) not in local_addresses for seed in self._config.cluster.seeds)

    # --- Components that do not need the scheduler

    async def build_base(
        self, record: HomeRecord, reserve: SpaceReserve, local_etcd: LocalMember | None, locator: RecordLocator
    ) -> BaseParts:
        """Open the runtime, the network and the image store, without sending anything to other nodes.

        `local_etcd` is None for a failover agent.
        """
        await trio.to_thread.run_sync(convert_files, self._directory.root)
        policy = read_policy(self._config.limits, self._directory.root)
        devices = await self.containers.find_devices()
        is_upgrading = self._local_version.is_below(11)
        runtime = await self.containers.runtime(policy, devices.instances, is_upgrading=is_upgrading)
        inventory = self.containers.inventory(runtime, devices.described)
        gossip = GossipService(self.gossip_settings())
        peers = Peers(self._name, body_cipher(self._name, gossip.key_ring), encoder=Encoder(self.version))
        members = Members(self._name, gossip, peers, self.api_address, HomeRegistry(self._directory.homes))
        events = await self._events(peers, members)
        gossip.subscribe(members.on_member, members.on_state)
        etcd = EtcdObjects(locator, self._config.ledger.etcd_prefix, self._config.cluster.name)
        store = await trio.to_thread.run_sync(Store, self._directory.objects, peers, members.alive, etcd)
        await trio.to_thread.run_sync(import_earlier_files, store, self._directory.root)
        gossip.subscribe(store.exchange.on_member, store.exchange.on_state)
        hosts = HostList(store, gossip, members.ever_seen)
        has_slept = self._name in hosts.power.off
        network = await open_configured(self._config, runtime, self._directory.root, self.version, has_slept=has_slept)
        peers.describe_absence = lambda name: hosts.power.describe_absence(name) if hosts.is_dormant(name) else ""
        if not self._failover_host:
            member_events = MemberEvents(self._name, events.local.emit, hosts.power.off)
            gossip.subscribe(member_events.on_member, member_events.on_state)
        allowed_registries = AllowedRegistries(store, SecretBox(gossip.key_ring, REGISTRIES))
        client = RegistryClient(allowed_registries, self._name)
        volumes = self._volumes(store, peers, events.local.emit)
        instance_volumes = InstanceVolumes(volumes)
        host_config = self._host_config(store)
        host_volumes, new_homes = self._host_volumes(host_config, peers, events.local.emit)
        box = SecretBox(gossip.key_ring, STORED_SECRETS)
        return BaseParts(
            version=self.version,
            version_monitor=self._version_monitor(gossip, peers, store, hosts, record),
            limit_policy=policy,
            devices=devices,
            runtime=runtime,
            network=network,
            inventory=inventory,
            gossip=gossip,
            peers=peers,
            members=members,
            hosts=hosts,
            store=store,
            events=events,
            tokens=TokenRegistry(self._directory.tokens, store),
            suspensions=Suspensions(store),
            strictness=self._strictness(store),
            images=await self._images(ImageNames(store), peers, members, hosts, client, runtime),
            registries=SharedRegistries(allowed_registries, client),
            secrets=StoredSecrets(store, box),
            credentials=Credentials(store, box),
            operations=Operations(store, SecretBox(gossip.key_ring, OPERATIONS.name), peers.name, hosts.removed()),
            volumes=volumes,
            instance_volumes=instance_volumes,
            host_config=host_config,
            host_volumes=host_volumes,
            new_homes=new_homes,
            volume_transfers=VolumeTransfers(volumes, peers),
            key_rotation=KeyRotation(self._keys, gossip.key_ring, self._config.key_file, peers, members.alive),
            grants=self._grants(gossip.key_ring, volumes, instance_volumes, host_volumes, new_homes, runtime),
            new_work=self._new_work_check(record, reserve),
            backups=self._backups(record),
            protection=self._high_availability(local_etcd, gossip, peers, events.local.emit, hosts),
        )

    def _high_availability(
        self, local_etcd: LocalMember | None, gossip: GossipService, peers: Peers, emit: EventSink, hosts: HostList
    ) -> HighAvailability | None:
        if local_etcd is None:
            return None
        unfit_hosts = hosts.unfit_for_storage if self._config.node.diskless else hosts.unfit_for_etcd
        return HighAvailability(
            local=local_etcd,
            gossip=gossip,
            peers=peers,
            emit=emit,
            removed=hosts.removed(),
            unfit_for_storage=unfit_hosts,
            asleep=hosts.power.off,
            is_leaving=hosts.power.is_leaving,
            rebooting=hosts.power.rebooting,
        )

    def _version_monitor(
        self, gossip: GossipService, peers: Peers, store: Store, hosts: HostList, record: HomeRecord
    ) -> VersionMonitor:
        def others() -> list[str]:
            return [name for name in hosts.names() if name != self._name]

        is_host = not self._failover_host
        return VersionMonitor(
            local=self._local_version,
            gossip=gossip,
            peers=peers,
            store=store,
            hosts=others,
            holder=hosts.holder,
            protect_ledger=record.require_version,
            is_host=is_host,
        )

    def _strictness(self, store: Store) -> Strictness:
        configured = self._config.limits.strict_defaults
        has_note = not self._failover_host and read_note(self._directory, configured)
        return Strictness(store, self._directory, configured, has_note=has_note)

    def _volumes(self, store: Store, peers: Peers, emit: EventSink) -> UserVolumes:
        configured_bytes = self._config.files.own_volumes_bytes
        has_default = configured_bytes is None and not self._config.is_diskless()
        return UserVolumes(
            registry=VolumeRegistry(store),
            quotas=VolumeQuotas(store),
            directory=self._directory.user_volumes,
            bytes_max=configured_bytes or 0,
            default_bytes=default_quota_bytes(self._directory.root) if has_default else 0,
            peers=peers,
            notify=emit,
            has_disk=not self._failover_host,
        )

    async def _events(self, peers: Peers, members: Members) -> ClusterEvents:
        retention = self._config.events
        path = self._directory.events if self._event_sink is None else None
        open_log = partial(
            EventLog, path, retention.keep_s, retention.count_max, forward_to=self._event_sink, node=self._name
        )
        return ClusterEvents(await trio.to_thread.run_sync(open_log), peers, members.alive, members.names)

    def _backups(self, record: HomeRecord) -> Callable[[], LedgerBackups | None]:
        backups = LedgerBackups(record.copy, self._directory.ledger_copy, self._name, self._config.cluster.name)
        return lambda: None if record.in_etcd else backups

    def gossip_settings(self) -> GossipSettings:
        return gossip_settings(self._config, self._keys, self._local_version.protocol_min)

    async def _images(
        self,
        names: ImageNames,
        peers: Peers,
        members: Members,
        hosts: HostList,
        client: RegistryClient,
        runtime: Runtime,
    ) -> ImageExchange:
        settings = self._config.images
        store = await ImageStore.open(
            self._directory.images,
            disk_bytes_max=settings.disk_bytes_max,
            on_remove=runtime.forget_rootfs,
            share_files=settings.share_files,
        )
        store.blob_bytes_max = settings.layer_cache_bytes_max
        return ImageExchange(
            store=store,
            names=names,
            peers=peers,
            alive=members.alive,
            settings=settings,
            client=client,
            homes=hosts.homes,
        )

    def _host_config(self, store: Store) -> HostConfig:
        config = self._config
        return HostConfig(
            settings=HostSettings(store),
            own_volumes=config.files.volumes,
            own_gateway=config.gateway,
            labels=config.constraint_labels(),
            address=None if self._failover_host else config.node.address or config.gossip.host,
            agent_ports=(*agent_ports(config), config.gateway.inside_port),
        )

    def _host_volumes(self, config: HostConfig, peers: Peers, emit: EventSink) -> tuple[HostVolumes, NewHomes]:
        notify = (lambda _: None) if self._failover_host else emit  # The host's own agent reports its volumes.
        known = Table(config.settings.store, KNOWN_HOMES)
        volumes = HostVolumes(self._name, config, self._directory.host_volumes, notify, lambda: not known.is_empty())
        return volumes, NewHomes(config.settings, known, volumes, peers, self._edges.run_home_program)

    def _grants(
        self,
        ring: KeyRing,
        volumes: UserVolumes,
        instance_volumes: InstanceVolumes,
        host_volumes: HostVolumes,
        new_homes: NewHomes,
        runtime: Runtime,
    ) -> Grants:
        allowances = read_allowances(
            self._config.files, self._config.security, self._directory.root, self._directory.user_volumes
        )
        if "volumes" in runtime.features:
            allowances = allowances.without_unmappable_user_volumes()
        files = SecretFiles(self._directory.root / "secrets")
        return Grants(
            allowances=allowances,
            secrets=JobSecrets(ring),
            files=files,
            use_volumes=volumes.prepare,
            volumes_mounted=volumes.mark_created,
            add_instance_volumes=instance_volumes.add,
            require_host_volumes=host_volumes.require,
            volume_devices=host_volumes.devices,
            host_roots=host_volumes.roots,
            provide_home=new_homes.provide,
        )

    def _new_work_check(self, record: HomeRecord, reserve: SpaceReserve) -> NewWorkCheck:
        disk = DiskSpace(self._directory.root, self._config.resources.reserve_disk_bytes, reserve)
        if self._failover_host:
            fault = f"its host is unreachable, and {self._failover_host} has taken over its jobs"
            return NewWorkCheck(disk, record.write_error, fault, self._failover_refusal)
        return NewWorkCheck(disk, record.write_error)

    def _failover_refusal(self) -> NodeError:
        return Busy(
            f"Node {self._failover_host} has only taken over the existing jobs of {self._name} and accepts no new "
            "work in its name. Send the request to another node."
        )

    # --- The scheduler and its driver

    async def build_scheduler(
        self,
        number: int,
        ledger: Ledger,
        record: HomeRecord,
        base: BaseParts,
        locator: RecordLocator,
        nursery: trio.Nursery,
    ) -> SchedulerParts:
        """Create an empty scheduler with the components that execute its actions. Gossip must already be running."""
        machine = self._empty_scheduler(number, base.gossip.boot_epoch)
        driver = SchedulerDriver(machine, ledger, record.write_error)
        homes = Homes(self._name, base.gossip, base.hosts, machine)
        hosts = Hosts(self._name, homes, base.hosts, base.members, machine)
        files = await self._files(base, hosts, nursery)
        services = await trio.to_thread.run_sync(self.containers.runner_services, base, files)
        hooks = NodeHooks(self._config.hooks, self._name, self._config.cluster.name, partial(_drain_for_hook, driver))
        services = replace(services, address=self.containers.published_host(base), hooks=hooks)
        home = await self._home(driver, base)
        hourly_usage = HourlyUsage(self._directory.hourly_usage, machine)
        runner = AllocationRunner(services, hourly_usage.observing(driver.container_changed), nursery)
        memory = self.containers.memory_watch(base, services.limiter)
        sessions = self._exec_sessions(base, runner)
        sites = self._sites(base, driver, home, sessions, record, homes, nursery)
        node_services = NodeServices(self._name, driver, self._service_control(home, base), base.network)
        access = self._cluster_access(base, machine, node_services)
        handlers = ActionHandlers(
            runner=runner,
            memory=memory,
            home=home,
            sites=sites.local_sites,
            service_changed=node_services.changed,
            prefetch=self._prefetch(base, machine, nursery),
            objects=ClusterObjects(driver, base.store),
            outbox=Outbox(base.peers, driver.received, driver.wait_for_backlog, nursery),
            publish=GossipThrottle(base.gossip.set_state, nursery).publish,
            set_timelines=base.members.set_timelines,
            events=base.events.local,
            notifier=self._notifier(machine, access),
            hosts=base.hosts,
            run_claims=RunClaims(base.store, driver, nursery),
            interventions=InterventionFile(self._directory.interventions),
        )
        meter = self.containers.meter(base, services.devices, hooks.startup_fault, hourly_usage, runner.conditions)
        nursery.start_soon(self.containers.follow_devices, base, services.devices, meter, driver.container_changed)
        home.activity = HomeActivity(base.peers.name, base.store, machine)
        usage_copies = UsageCopies(base.store, driver)
        read_ledger = partial(read_home, self._config.ledger, self._config.cluster.name, locator=locator)
        return SchedulerParts(
            number=number,
            driver=driver,
            handlers=handlers,
            home=home,
            runner=runner,
            exec_sessions=sessions,
            sites=sites,
            services=node_services,
            meter=meter,
            memory=memory,
            disk=self.containers.disk_watch(base, services.output),
            notifier=handlers.notifier,
            load=LoadHistory(self._directory.load, machine, base.gossip),
            hourly_usage=hourly_usage,
            files=files,
            hooks=hooks,
            usage_copies=usage_copies,
            host_removal=HostRemoval(base.hosts, usage_copies, driver, read_ledger, home.archive),
            hosts=hosts,
            homes=homes,
            cluster_access=access,
        )

    @staticmethod
    def _prefetch(base: BaseParts, machine: Scheduler, nursery: trio.Nursery) -> Callable[[str], None]:
        prefetcher = ImagePrefetcher(machine.upcoming_images, base.images.ensure_content, nursery)
        return prefetcher.changed if "rootfs" in base.runtime.features else lambda _key: None

    def _sites(
        self,
        base: BaseParts,
        driver: SchedulerDriver,
        home: HomeService,
        sessions: ExecSessions,
        record: HomeRecord,
        homes: Homes,
        nursery: trio.Nursery,
    ) -> NodeSites:
        return NodeSites(
            base.host_config,
            driver,
            home,
            base.peers,
            sessions,
            nursery,
            record=record,
            homes=homes,
            new_homes=base.new_homes,
            network=base.network,
            usage_of=base.runtime.meter.usage_of,
            published=base.network is not None and bool(self.containers.published_host(base)),
        )

    def _empty_scheduler(self, number: int, boot_epoch: int) -> Scheduler:
        seed = random.getrandbits(64)
        machine = Scheduler(
            config=self._scheduler_config(),
            node=self._name,
            number=number,
            boot_epoch=boot_epoch,
            seed=seed,
            version=self.version.number,
        )
        machine.report_unexplained(lambda job, _bug: log.exception("cannot explain a job", job=job))
        machine.report_policy_error(report_policy_error)
        return machine

    def container_pools(self, base: BaseParts) -> tuple[str, ...]:
        """Return the subnets of all of this node's container networks."""
        links = base.network.links.values() if base.network is not None else ()
        return tuple(str(ip_interface(gateway).network) for gateways in links for gateway in gateways)

    def _notifier(self, machine: Scheduler, access: ClusterAccess) -> Notifier:
        config = self._config
        return Notifier(self._directory.notices, config.notify, config.cluster.name, machine.spec, machine.jobs, access)

    def _cluster_access(self, base: BaseParts, machine: Scheduler, services: NodeServices) -> ClusterAccess:
        return ClusterAccess(
            host=self._failover_host or self._name,
            pools=self.container_pools(base),
            settings=settings_of(self._config),
            network=base.network,
            machine=machine,
            gossip=base.gossip,
            peers=base.peers,
            hosts=base.hosts,
            services=services,
        )

    def _exec_sessions(self, base: BaseParts, runner: AllocationRunner) -> ExecSessions:
        return ExecSessions(base.runtime, self._directory.run / "sessions", runner.freezer, base.tokens.is_revoked)

    async def _files(self, base: BaseParts, hosts: Hosts, nursery: trio.Nursery) -> FileExchange:
        settings = self._config.files
        store = await trio.to_thread.run_sync(
            FileStore, self._directory.files, settings.quota_bytes, settings.keep_s, base.new_work.require_disk
        )
        files = FileExchange(
            store, base.peers, base.members.alive, nursery, hosts.copy_goal, Removals(base.store, store), hosts.others
        )
        nursery.start_soon(files.run)
        return files

    def _scheduler_config(self) -> SchedulerConfig:
        settings = self._config.scheduler
        resources = self._config.resources
        return SchedulerConfig(
            policy=settings.policy,
            score_function=configured_score_function(settings),
            is_failover_agent=bool(self._failover_host),
            queue_policy=settings.queue_policy,
            reservations_max=settings.reservations_max,
            estimate_s=settings.estimate_s,
            **resources.overcommit_settings(),
            lost_grace_s=settings.lost_grace_s,
            orphan_grace_s=settings.orphan_grace_s,
            handover_s=settings.handover_s,
            left_grace_s=max(settings.lost_grace_s, LEFT_GRACE_S),
            reports_per_second=settings.reports_per_second,
            history_jobs=settings.history_jobs_max,
            has_archive=True,
            containers_max=self._config.runtime.address_capacity,
            site_drain_s=self._config.gateway.drain_timeout_s,
            sites_max=self._config.gateway.sites_max,
            sites_per_owner_max=self._config.gateway.sites_per_user_max,
            sites_up_per_owner_max=self._config.gateway.sites_up_per_user_max,
        )

    async def _home(self, driver: SchedulerDriver, base: BaseParts) -> HomeService:
        return HomeService(
            driver,
            base.images,
            JobSecrets(base.gossip.key_ring, base.secrets.content),
            image_required="rootfs" in base.runtime.features,
            volumes=base.volumes,
            host_volumes=base.host_config.settings.volumes,
            require_space=base.new_work.require,
            require_storage=base.new_work.require_storage,
            peers=base.peers,
            archive=await open_archive(self._directory.history, base),
        )

    def _service_control(self, home: HomeService, base: BaseParts) -> ServiceControl:
        settings = settings_of(self._config)

        def closed_ports() -> tuple[int | None, ...]:
            return *settings.blocked_ports, settings.internal_port, base.host_config.settings.gateway().port

        if base.network is None:
            return ServiceControl(home, None, closed_ports)
        network = base.network
        return ServiceControl(
            home, settings.published, closed_ports, network.service_addresses.address_of, network.gateways
        )
