"""The agent's components, grouped by the stage in which `Assembly` constructs them."""

from collections.abc import Callable
from dataclasses import dataclass

from node.agent.actions import ActionHandlers
from node.agent.notify.cluster_access import ClusterAccess
from node.agent.notify.notifier import Notifier
from node.agent.services import NodeServices
from node.agent.sites import NodeSites
from node.agent.strictness import Strictness
from node.containers.allocations.hooks import NodeHooks
from node.containers.allocations.monitoring.disk_watch import DiskWatch
from node.containers.allocations.monitoring.memory_watch import MemoryWatch
from node.containers.allocations.resources.grants import Grants
from node.containers.allocations.resources.limit_policy import LimitPolicy
from node.containers.allocations.runner import AllocationRunner
from node.containers.allocations.sessions.exec_sessions import ExecSessions
from node.containers.runtime.runtime import Runtime
from node.driver.disk_space import NewWorkCheck
from node.driver.driver import SchedulerDriver
from node.driver.home_service import HomeService
from node.driver.host_list import HostList
from node.driver.host_removal import HostRemoval
from node.driver.host_views import Homes, Hosts
from node.driver.hourly_usage import HourlyUsage
from node.driver.load_history import LoadHistory
from node.driver.members import Members
from node.driver.usage import UsageMeter
from node.driver.usage_copies import UsageCopies
from node.files.exchange import FileExchange
from node.host.device_watch import DeviceWatch
from node.host.inventory import Inventory
from node.images.exchange import ImageExchange
from node.images.registry.shared import SharedRegistries
from node.ledger.backups import LedgerBackups
from node.ledger.managed_etcd.high_availability import HighAvailability
from node.network.container_network import ContainerNetwork
from node.operations.runner import Operations
from node.peers.events.cluster import ClusterEvents
from node.peers.gossip import GossipService
from node.peers.key_rotation import KeyRotation
from node.peers.rpc import Peers
from node.store.credentials import Credentials
from node.store.store import Store
from node.store.stored_secrets import StoredSecrets
from node.store.suspensions import Suspensions
from node.store.token_registry import TokenRegistry
from node.version.monitor import VersionMonitor
from node.volumes.host_config import HostConfig
from node.volumes.host_volumes import HostVolumes
from node.volumes.instance_volumes import InstanceVolumes
from node.volumes.new_homes import NewHomes
from node.volumes.transfers import VolumeTransfers
from node.volumes.user_volumes import UserVolumes
from scheduler.model.cluster_version import ActiveVersion


@dataclass(frozen=True, slots=True)
class BaseParts:
    """The components that do not need the scheduler: containers, images and connections to other nodes."""

    version: ActiveVersion
    version_monitor: VersionMonitor
    limit_policy: LimitPolicy
    devices: DeviceWatch
    runtime: Runtime
    network: ContainerNetwork | None
    inventory: Inventory
    gossip: GossipService
    peers: Peers
    members: Members
    hosts: HostList
    store: Store
    events: ClusterEvents
    tokens: TokenRegistry
    suspensions: Suspensions
    strictness: Strictness
    images: ImageExchange
    registries: SharedRegistries
    secrets: StoredSecrets
    credentials: Credentials
    volumes: UserVolumes
    instance_volumes: InstanceVolumes
    host_config: HostConfig
    host_volumes: HostVolumes
    new_homes: NewHomes
    volume_transfers: VolumeTransfers
    operations: Operations
    key_rotation: KeyRotation
    grants: Grants
    new_work: NewWorkCheck
    backups: Callable[[], LedgerBackups | None]
    protection: HighAvailability | None


@dataclass(frozen=True, slots=True)
class SchedulerParts:
    """The scheduler's driver, the components that execute its actions, and the components that query it."""

    number: int
    driver: SchedulerDriver
    handlers: ActionHandlers
    home: HomeService
    runner: AllocationRunner
    exec_sessions: ExecSessions
    sites: NodeSites
    services: NodeServices
    meter: UsageMeter
    memory: MemoryWatch | None
    disk: DiskWatch
    notifier: Notifier
    load: LoadHistory
    hourly_usage: HourlyUsage
    files: FileExchange
    hooks: NodeHooks
    usage_copies: UsageCopies
    host_removal: HostRemoval
    hosts: Hosts
    homes: Homes
    cluster_access: ClusterAccess
