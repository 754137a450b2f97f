"""Construct the components that run this node's containers: runtime, limits, user id ranges and usage metering."""

import os
from collections.abc import Callable
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import cast

import msgspec
import trio

from node.agent import plain_processes, user_programs
from node.agent.data_directory import DataDirectory
from node.agent.device_changes import DeviceChanges
from node.agent.edges import Edges
from node.agent.gpu_meter import GpuMeter
from node.agent.isolation_gaps import GapWatch
from node.agent.parts import BaseParts
from node.base import lab_hints, logs
from node.base.affinity import daemon_cores, usable_cores
from node.base.errors import NodeError
from node.base.version import version
from node.config.agent import AgentConfig
from node.containers.allocations.container_spec import OfferedResources
from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.monitoring.disk_watch import DiskWatch
from node.containers.allocations.monitoring.health import supported_checks
from node.containers.allocations.monitoring.memory_watch import MemoryWatch
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.containers.allocations.resources.host_grants import SCRIPT_CALL, HostGrants
from node.containers.allocations.resources.limit_policy import LimitPolicy
from node.containers.allocations.resources.limiter import Limiter
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.task_credentials import TaskCredentials
from node.containers.allocations.task_logs.output import OutputStore
from node.containers.allocations.work_directories import WorkDirectories
from node.containers.runtime.errors import UnavailableError
from node.containers.runtime.factory import RuntimeKind, has_run_containers
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.runtime import Runtime
from node.driver.hourly_usage import HourlyUsage
from node.driver.task_sampler import PERIOD_S
from node.driver.usage import UsageMeter
from node.files.exchange import FileExchange
from node.files.layers import LayerCache
from node.host.accounts import Accounts
from node.host.cgroups.device_memory import DMEM
from node.host.device_watch import DeviceWatch
from node.host.devices.cores import CorePool, cores_by_memory_node
from node.host.devices.cpu_topology import read_cores
from node.host.devices.dedicated_cores import DedicatedCores
from node.host.devices.device_instances import GPU, Instances, amounts, rules, usable, withdrawals, withdrawn_amounts
from node.host.devices.device_pool import DevicePool
from node.host.devices.gpu_cordons import GpuCordons
from node.host.inventory import (
    Inventory,
    UsageSampler,
    available_bytes,
    swap_bytes,
    take_inventory,
)
from node.host.preflight.host_view import HostView
from node.host.public_programs import MODULES_DIRECTORY, PROGRAMS_DIRECTORY
from node.host.user_ranges import UserRanges
from scheduler.executor.report_size import labels_fit
from scheduler.model.events import ContainerEvent
from scheduler.model.resources import EXCLUSIVE_CORES, Resources
from scheduler.model.spec.files import HOMES
from scheduler.model.spec.health import CHECKS
from scheduler.model.task_range import RANGES, RANGES_FOR_ALL
from scheduler.placement.requirements import (
    ACCOUNTING,
    ARGUMENTS,
    CPU_BINDING,
    DEDICATED,
    ELEMENT_DEPENDENCIES,
    GUARANTEED,
    IMAGES,
    INIT,
    INSTANCES,
    NO_CDI_SPEC,
    PREFETCH,
    PULLS,
    REGISTRY,
    SERVICES,
    SHARED,
    TIME,
    ULIMITS,
    VERSION,
)

OUTPUTS_MAX = 20_000
OUTPUT_BYTES_MAX = 4 << 30
SCRIPT_TIMEOUT_S = 10.0
OWNERS_MAX = 4_000
"""The number of users who can have containers on one node at the same time."""
SAMPLES_PER_STEP_MIN = 5
"""The minimum number of usage samples per task in one step of overcommit learning."""


log = logs.get("agent")


class NodeContainers:
    """Builds the container-related components from the agent's configuration.

    See `Agent` for `failover_host`.
    """

    def __init__(self, config: AgentConfig, directory: DataDirectory, edges: Edges, failover_host: str) -> None:
        self._config = config
        self._directory = directory
        self._edges = edges
        self._failover_host = failover_host
        self._name = config.node_name
        self._commands_installed = trio.Event()
        self._labels = config.node_labels()
        self.accounts = Accounts(config.host.users, lambda uid: self.ranges.is_container(uid))

    async def runtime(self, policy: LimitPolicy, devices: Instances, *, is_upgrading: bool) -> Runtime:
        """Open the configured runtime. Raises UnavailableError.

        `is_upgrading` is whether the data directory has a cluster version below 11. Such a node may be running plain
        processes because `auto` chose them, and its tasks would be lost if its agent did not start.
        """
        settings = self._config.runtime
        root = self._directory.root
        device_rules = [*(file.rule for files in policy.devices.values() for file in files), *rules(devices)]
        try:
            kind = cast(RuntimeKind, settings.kind)
            return await self._edges.open_runtime(kind, root, settings.cgroup_root, device_rules)
        except UnavailableError as error:
            if not (is_upgrading and settings.kind == "auto") or has_run_containers(root):
                raise
            log.warning("running plain processes; from cluster version 11, this agent will not start", why=str(error))
        return await self._edges.open_runtime("process", root, settings.cgroup_root, device_rules)

    def inventory(self, runtime: Runtime, described: Instances) -> Inventory:
        resources = self._config.resources
        extra = {**amounts(resources.extra, usable(described)), EXCLUSIVE_CORES: self._exclusive_cores(runtime)}
        configured = Resources(resources.cpu_milli or 0, resources.memory_bytes or 0)
        reserve = Resources(resources.reserve_cpu_milli, resources.reserve_memory_bytes)
        inventory = take_inventory(configured, reserve, extra, runtime.name)
        withdrawn = tuple(sorted(withdrawn_amounts(described).items()))
        return msgspec.structs.replace(inventory, withdrawn=withdrawn, withdrawals=withdrawals(described))

    async def find_devices(self) -> DeviceWatch:
        resources = self._config.resources
        is_lab_host = not self._failover_host and lab_hints.has_gpus(self._name)
        cordons = GpuCordons(self._directory.root / "gpu-cordons.json")
        devices = DeviceWatch(resources.extra, find=resources.cpu_milli is None or is_lab_host, cordons=cordons)
        await devices.start()
        return devices

    async def follow_devices(
        self, base: BaseParts, grants: DeviceGrants, meter: UsageMeter, post: Callable[[ContainerEvent], None]
    ) -> None:
        """Apply changes of the host's devices until cancelled."""

        def offer(described: Instances) -> None:
            base.runtime.allow_devices(rules(usable(described)))
            gpus = grants.offered_gpus(described.get(GPU, ()), base.devices.driver.view)
            meter.set_inventory(msgspec.structs.replace(self.inventory(base.runtime, described), gpus=gpus))

        gpu_meter = GpuMeter(partial(grants.holders_of, GPU), base.runtime.meter.processes_by_name, post)
        await DeviceChanges(self._name, base.devices, grants, offer, post, base.events.local.emit, gpu_meter).run()

    def _exclusive_cores(self, runtime: Runtime) -> int:
        requested = self._config.limits.exclusive_cores_max
        if "cpuset" not in runtime.abilities:
            return 0
        available = len(usable_cores()) - 1
        if requested is None:
            return available if self._config.resources.cpu_milli is None else 0
        return min(requested, available)

    def memory_watch(self, base: BaseParts, limiter: Limiter) -> MemoryWatch | None:
        if base.runtime.throttler is None:
            return None
        total_bytes = base.inventory.allocatable.memory_bytes
        available = (lambda: total_bytes) if self._uses_part_of_host else available_bytes
        compresses = self._config.resources.compress_frozen_sites
        return MemoryWatch(base.runtime.throttler, total_bytes, available, limiter.spec, compresses=compresses)

    def disk_watch(self, base: BaseParts, output: OutputStore) -> DiskWatch:
        return DiskWatch(
            base.runtime,
            self._directory.root,
            self._config.resources.low_disk_bytes,
            work=self._directory.work,
            volumes=self._directory.user_volumes,
            output=output,
            reserve_bytes=self._config.resources.reserve_disk_bytes,
        )

    @property
    def _uses_part_of_host(self) -> bool:
        """Whether this node is configured to use only a part of its host."""
        return self._config.resources.memory_bytes is not None

    def runner_services(self, base: BaseParts, files: FileExchange) -> RunnerServices:
        settings = self._config.runtime
        offered = base.inventory.allocatable
        root = self._directory.root
        has_mounts = "rootfs" in base.runtime.features
        layers = LayerCache(self._directory.layers, files.store, self._config.files.cache_bytes)
        return RunnerServices(
            node=self._name,
            runtime=base.runtime,
            images=base.images,
            ranges=self.ranges,
            network=base.network,
            output=OutputStore(root / "output", OUTPUTS_MAX, OUTPUT_BYTES_MAX, self._config.files.output_bytes),
            work=WorkDirectories(self._directory.work, files, base.peers, layers, mounted=has_mounts),
            credentials=TaskCredentials(self.tasks_socket, mounted=has_mounts),
            grants=base.grants,
            limiter=self._limiter(base),
            devices=DeviceGrants(
                DevicePool(root / "devices.json", base.devices.described),
                base.runtime.features,
                base.devices.check,
                has_dmem=DMEM in base.runtime.abilities,
            ),
            settings=settings,
            host=self._host_grants(base),
            check_owner=partial(plain_processes.check_owner, self._config, base),
            cluster=self._config.cluster.name,
            offered=OfferedResources(
                offered.cpu_milli,
                offered.memory_bytes,
                memory_once=self._config.resources.never_overcommits_memory,
                guarantees=self._config.resources.can_guarantee_requests,
            ),
        )

    def _host_grants(self, base: BaseParts) -> HostGrants:
        async def fetch(home: str, job: int) -> str:
            return await base.peers.call(home, SCRIPT_CALL, job, SCRIPT_TIMEOUT_S)

        directory = "" if self.users_socket is None else str(self.users_socket.parent)
        bridges = base.network.links.values() if base.network is not None else ()
        has_ipv6_pool = any(":" in address for addresses in bridges for address in addresses)
        return HostGrants(
            node=self._name,
            settings=self._config.host,
            accounts=self.accounts,
            fetch=fetch,
            agent=directory,
            allow_devices=base.runtime.allow_devices,
            assignable=lambda: base.devices.assignable,
            has_unrouted_ipv6=has_ipv6_pool and ":" not in base.gossip.address[0],
            commands_installed=self._commands_installed if directory else None,
        )

    @cached_property
    def ranges(self) -> UserRanges:
        """The host user id ranges of each owner's containers. Raises HostError if their file is damaged."""
        first_user_id = self._config.runtime.first_user_id
        directory = self._directory
        owned_files = (directory.containers, directory.work, directory.layers)
        return UserRanges(directory.root / "user_ranges.json", first_user_id, OWNERS_MAX, owned_files)

    @property
    def tasks_socket(self) -> Path:
        """The path of the API socket for tasks with `--api-access`."""
        return self._directory.run / "tasks" / "task.sock"

    @property
    def users_socket(self) -> Path | None:
        """The path of the API socket for the host's users, or None if this agent cannot run jobs as those users.

        That requires root, and a failover agent never does it.
        """
        supported = os.geteuid() == 0 and not self._failover_host
        return self._config.users_socket if supported else None

    async def install_user_programs(self) -> None:
        """Install the client commands for the host's users, regardless of where Fofoca itself is installed."""
        if self.users_socket is None:
            return
        directory = self.users_socket.parent / PROGRAMS_DIRECTORY
        library = self._directory.root / MODULES_DIRECTORY
        try:
            # Login jobs mount it, and LXC would report a missing source in their output.
            await trio.Path(library).mkdir(exist_ok=True)
            await trio.to_thread.run_sync(user_programs.install, directory, library)
        except (NodeError, OSError) as error:
            log.warning("cannot install the fofoca and Slurm commands for this host's users", why=str(error))
        self._commands_installed.set()

    def _limiter(self, base: BaseParts) -> Limiter:
        runtime = base.runtime
        pool = None
        if "cpuset" in runtime.abilities:
            pool = CorePool(
                self._directory.root / "cores.json",
                cores_by_memory_node(),
                self._exclusive_cores(runtime),
                daemon_cores(),
            )
        # cgroup v1 limits memory and swap together, so the host could swap out a container's whole allowance.
        can_swap = dict(base.inventory.labels)["cgroup"] == "v2" and not self._uses_part_of_host and swap_bytes() > 0
        swaps = can_swap and bool(self._config.resources.overcommit_settings()["learn_memory"])
        if self._core_mode(base):
            dedicated = DedicatedCores(read_cores(), self._config.node.number or 0, daemon_cores())
        else:
            dedicated = None
        if self._config.limits.dedicated_cores and self._core_mode(base) != DEDICATED:
            if dedicated:
                reason = "the node offers more cores than its host has"
            else:
                reason = "there is no cpuset controller"
            log.warning("batch scripts will share cores although limits.dedicated_cores is set", why=reason)
        return Limiter(
            base.limit_policy,
            pool,
            runtime.features,
            runtime.limits.update,
            swaps=swaps,
            dedicated=dedicated,
            cpu_milli=base.inventory.allocatable.cpu_milli,
        )

    def _core_mode(self, base: BaseParts) -> str:
        """Return the value of the node's CPU_BINDING label, or "" if batch scripts are not bound to cores."""
        if not self._config.limits.dedicated_cores or "cpuset" not in base.runtime.abilities:
            return ""
        is_oversized = base.inventory.allocatable.cpu_milli > 1000 * len(usable_cores())
        return SHARED if is_oversized else DEDICATED

    def published_host(self, base: BaseParts) -> str:
        """Return the address at which other nodes reach this node's containers.

        The result is empty on a routed network, where containers have their own reachable addresses.
        """
        routed = base.network is not None and self._config.network.mode == "routed"
        return "" if routed else base.gossip.address[0]

    def _fault_check(self, base: BaseParts) -> Callable[[], str]:
        if not isinstance(base.runtime, LxcRuntime):
            return base.new_work.check
        host = HostView(first_user_id=self._config.runtime.first_user_id)
        gaps = GapWatch(host, self._config, base.runtime.apparmor_error, base.version)
        return lambda: base.new_work.check() or gaps.fault()

    def meter(
        self,
        base: BaseParts,
        grants: DeviceGrants,
        startup_fault: Callable[[], str],
        hourly_usage: HourlyUsage,
        conditions: Conditions,
    ) -> UsageMeter:
        runtime = base.runtime
        network = base.network
        policy = base.limit_policy
        guaranteed = {GUARANTEED} if self._config.resources.can_guarantee_requests else set()
        built_in_labels = policy.labels(
            runtime.abilities | guaranteed | {TIME, ACCOUNTING, ELEMENT_DEPENDENCIES, ULIMITS}
        )
        built_in_labels |= self._host_grants(base).labels(runtime.features)
        if network is not None:
            built_in_labels |= network.labels()
        built_in_labels |= {CHECKS: supported_checks(runtime.features, addressed=network is not None), PULLS: REGISTRY}
        image_features = [ARGUMENTS, INIT]
        if "rootfs" in runtime.features:
            image_features.append(PREFETCH)
        built_in_labels |= {SERVICES: INSTANCES, IMAGES: ",".join(image_features), RANGES: RANGES_FOR_ALL}
        mode = self._core_mode(base)
        if mode:
            built_in_labels |= {CPU_BINDING: mode}
        labels = {"node": self._name, VERSION: version(), **self._labels, **built_in_labels}
        sampler = None if self._uses_part_of_host else UsageSampler()
        step_s = self._config.resources.overcommit_step_s
        period_s = min(PERIOD_S, step_s / SAMPLES_PER_STEP_MIN)

        @lru_cache(maxsize=1)
        def allowance_labels(_revision: int, unavailable: frozenset[str], *, has_quota: bool) -> dict[str, str]:
            """Omit the cluster's volumes that do not fit, because labels that are too large would stop the agent."""
            build = partial(base.grants.current_allowances().labels, runtime.features, has_user_volume_quota=has_quota)
            optional = base.host_volumes.roots.keys() - unavailable - self._config.files.volumes.keys()
            offered = build(unavailable=unavailable)
            for name in sorted(optional, key=lambda name: (name != HOMES, name), reverse=True):
                if labels_fit(self._name, base.inventory.allocatable, dict(base.inventory.labels) | labels | offered):
                    break
                log.error("cannot offer a host volume; remove or shorten some volumes or node labels", volume=name)
                unavailable |= {name}
                offered = build(unavailable=unavailable)
            return offered

        def dynamic_labels() -> dict[str, str]:
            volumes = base.host_volumes
            offered = allowance_labels(
                volumes.revision, frozenset(volumes.errors), has_quota=base.volumes.are_offered()
            )
            lacks_spec = any(gpu.needs_host_software for gpu in base.devices.described.get(GPU, ()))
            return offered | volumes.labels() | ({NO_CDI_SPEC: "true"} if lacks_spec else {})

        gpus = grants.offered_gpus(base.devices.described.get(GPU, ()), base.devices.driver.view)
        meter = UsageMeter(
            inventory=msgspec.structs.replace(base.inventory, gpus=gpus),
            labels=labels,
            host=sampler,
            containers=runtime.meter,
            check_fault=self._fault_check(base),
            period_s=period_s,
            dynamic_labels=dynamic_labels,
            startup_fault=startup_fault,
            has_all_cores=self._config.resources.cpu_milli is None,
        )
        meter.tasks.observers = [hourly_usage.on_scan, conditions.on_scan]
        return meter
