"""The node components that the allocation runner uses to create containers."""

from collections.abc import Callable
from dataclasses import dataclass

from node.config.sections import RuntimeSection as RuntimeSettings
from node.containers.allocations.container_spec import OfferedResources
from node.containers.allocations.hooks import NodeHooks
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.containers.allocations.resources.grants import Grants
from node.containers.allocations.resources.host_grants import HostGrants
from node.containers.allocations.resources.limiter import Limiter
from node.containers.allocations.task_credentials import TaskCredentials
from node.containers.allocations.task_logs.output import OutputStore
from node.containers.allocations.work_directories import WorkDirectories
from node.containers.runtime.runtime import Runtime
from node.host.user_ranges import UserRanges
from node.images.exchange import ImageExchange
from node.network.container_network import ContainerNetwork


@dataclass(frozen=True, slots=True)
class RunnerServices:
    node: str
    runtime: Runtime
    images: ImageExchange
    ranges: UserRanges
    network: ContainerNetwork | None
    output: OutputStore
    work: WorkDirectories
    credentials: TaskCredentials
    grants: Grants
    limiter: Limiter
    devices: DeviceGrants
    settings: RuntimeSettings
    offered: OfferedResources
    host: HostGrants
    check_owner: Callable[[str], None] = lambda _owner: None
    """Raises NotAllowed if this node may not start the tasks of a user."""
    hooks: NodeHooks | None = None
    cluster: str = ""
    address: str = ""
    """The address at which other nodes reach this node's containers.

    It is empty if containers have routable addresses.
    """
