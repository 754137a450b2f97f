"""Fixtures for testing `AllocationRunner` with fake containers that run in virtual time."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from cluster import KeyRing
from node.config.host import HostSection
from node.config.sections import RuntimeSection as RuntimeSettings
from node.containers.allocations.container_spec import OfferedResources
from node.containers.allocations.resources.allowances import Allowances
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.containers.allocations.resources.grants import Grants
from node.containers.allocations.resources.host_grants import HostGrants
from node.containers.allocations.resources.limit_policy import LimitPolicy
from node.containers.allocations.resources.limiter import Limiter
from node.containers.allocations.runner import AllocationRunner
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.task_credentials import TaskCredentials
from node.containers.allocations.task_logs.output import OutputStore
from node.containers.allocations.work_directories import WorkDirectories
from node.containers.runtime.runtime import Runtime
from node.files.exchange import FileExchange
from node.files.layers import LayerCache
from node.files.store import FileStore
from node.host.accounts import Accounts
from node.host.devices.cores import CorePool
from node.host.devices.device_instances import describe_instances, usable
from node.host.devices.device_pool import DevicePool
from node.host.mounts.secret_files import SecretFiles
from node.host.user_ranges import UserRanges
from node.images.exchange import ImageExchange
from node.images.names import ImageNames
from node.images.store import ImageStore
from node.network.container_network import ContainerNetwork
from node.network.local_networks import DEFAULT_NETWORK, NetworkSettings
from node.network.pools import AddressRange
from node.security.job_secrets import JobSecrets
from node.store.store import Store
from scheduler.model.condition import Condition
from scheduler.model.events import ContainerCondition, ContainerEnded, ContainerStarted, Event
from scheduler.model.task import Allocation, AllocationId
from tests.node.containers.runtime.fake_runtime import FakeHost, FakeRuntime
from tests.node.host.folders import import_folder
from tests.node.shell import SPEC, Wire

ALLOCATION_ID = AllocationId(1001, 0, 1)
DEVICES = usable(describe_instances({"gpu": "nvidia.com/gpu=0 /dev/zero /dev/full"}, {}, find=False))


async def no_script(home: str, job: int) -> str:
    raise AssertionError(f"no job here has one: {job} of {home}")


class Disk:
    """The host state that outlives an agent: containers, images, addresses and output.

    Each call of `create_runner` simulates the start of a new agent on this state.
    """

    def __init__(self, directory: Path, store: ImageStore, digest: str) -> None:
        self.directory = directory
        self.store = store
        self.digest = digest
        self.containers = FakeHost(start_delay_s=1.0)
        self.events: list[Event] = []
        self.allowances = Allowances()

    def create_runner(
        self,
        nursery: trio.Nursery,
        runtime: Callable[[FakeHost], Runtime] = FakeRuntime,
        settings: RuntimeSettings | None = None,
        exchange: type[ImageExchange] = ImageExchange,
    ) -> AllocationRunner:
        peers = Wire().join("n1")
        handle = self.runtime = runtime(self.containers)
        self.cores = CorePool(self.directory / "cores", {0: range(4), 1: range(4, 8)}, 7)
        files = FileExchange(FileStore(self.directory / "files", 1 << 20, 3600), peers, list, nursery)
        layers = LayerCache(self.directory / "extracted", files.store, 0)
        host = RunnerServices(
            node="n1",
            runtime=handle,
            images=exchange(self.store, ImageNames(Store(None, peers, list)), peers, list),
            ranges=UserRanges(self.directory / "user_ranges.json", 100_000, 10),
            network=self.network(),
            output=OutputStore(self.directory / "output", 100, 1 << 20),
            work=WorkDirectories(self.directory / "work", files, peers, layers, mounted=False),
            credentials=TaskCredentials(self.directory / "tasks/task.sock", mounted=False),
            grants=Grants(self.allowances, JobSecrets(KeyRing(bytes(32))), SecretFiles(self.directory / "secrets")),
            limiter=Limiter(LimitPolicy(), self.cores, handle.features, handle.limits.update),
            devices=DeviceGrants(DevicePool(self.directory / "devices", DEVICES), handle.features),
            settings=settings or RuntimeSettings(),
            offered=OfferedResources(4000, 1 << 30),
            host=HostGrants("n1", HostSection(), Accounts(), no_script),
        )
        return AllocationRunner(host, self.events.append, nursery)

    def network(self) -> ContainerNetwork:
        networks = {DEFAULT_NETWORK: ("br0", AddressRange.parse("10.9.9.0/29"))}
        settings = NetworkSettings(networks, "fofoca", range(1024, 32768), range(20000, 30000))
        return ContainerNetwork(settings, self.directory / "network", FakeNftables())

    def allocation(self, *argv: str, id: AllocationId = ALLOCATION_ID, image: bool = True) -> Allocation:
        spec = msgspec.structs.replace(SPEC, argv=argv, image_digest=self.digest if image else "")
        return Allocation(id, "n1", "ann", spec)

    def ended(self, id: AllocationId = ALLOCATION_ID) -> ContainerEnded:
        (event,) = [event for event in self.events if isinstance(event, ContainerEnded) and event.id == id]
        return event

    @property
    def conditions(self) -> list[Condition]:
        return [event.condition for event in self.events if isinstance(event, ContainerCondition)]

    @property
    def started(self) -> list[AllocationId]:
        return [event.id for event in self.events if isinstance(event, ContainerStarted)]

    @property
    def addresses(self) -> int:
        return len(list((self.directory / "network").glob("*.json")))


class FakeNftables:
    """A fake nftables backend that accepts rules without applying them."""

    def run(self, text: str) -> None:
        assert text


async def run_inline(work: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
    """Run `work` inline instead of in a thread, because virtual time does not wait for threads."""
    await trio.lowlevel.checkpoint()
    return work(*arguments)


@pytest.fixture
async def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    source = tmp_path / "source"
    (source / "bin").mkdir(parents=True)
    (source / "bin" / "sh").write_text("a shell")
    store = await ImageStore.open(tmp_path / "images")
    image = await import_folder(store, "busybox", source)
    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    return Disk(tmp_path, store, image.digest)
