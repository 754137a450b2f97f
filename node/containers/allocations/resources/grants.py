"""Add the mounts, secrets, configs and privileges that a job requested to its container spec.

The secret files exist from before a container starts until it exits.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace

import msgspec
import trio

from node.containers.allocations.resources.allowances import Allowances
from node.containers.allocations.resources.volume_owner import prepare_volumes
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.spec import SYSTEMD_HALT, SYSTEMD_REBOOT, ContainerSpec, Feature
from node.host.devices.cdi import HostFile
from node.host.mounts.acting_as import Ids
from node.host.mounts.secret_files import SecretFiles
from node.host.mounts.volumes import VolumeRoot
from node.security.job_secrets import JobSecrets
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Config
from scheduler.model.system_container import POWEROFF_EXIT_CODE
from scheduler.model.task import Allocation

CONFIGS_SUFFIX = "+configs"
"""The suffix added to a container's name for the directory of its config files, which are mounted individually."""
POWEROFF_CONFIG = Config(
    target="/run/systemd/system/systemd-poweroff.service.d/fofoca.conf",
    content=b"[Unit]\nSuccessAction=exit-force\nSuccessActionExitStatus=%d\n" % POWEROFF_EXIT_CODE,
)
"""Containers may not call reboot(2), so systemd would otherwise exit with 0 after both `reboot` and `poweroff`."""
HALT_CONFIG = Config(
    target="/run/systemd/system/systemd-halt.service.d/fofoca.conf",
    content=POWEROFF_CONFIG.content + b"[Service]\nExecStart=\n",
)
"""The same for `halt`, whose unit runs a command in older releases of systemd."""


async def no_user_volumes(owner: str, spec: JobSpec) -> None:
    """Do nothing. This is the `use_volumes` hook for nodes without user volumes."""


async def no_host_volumes(spec: JobSpec) -> None:
    """Do nothing. This is the `require_host_volumes` hook for nodes without host volumes."""


async def no_instance_volumes(allocation: Allocation) -> Allocation:
    return allocation


class Grants(msgspec.Struct, frozen=True):
    """One node's allowances, keys and secret files."""

    allowances: Allowances
    secrets: JobSecrets
    files: SecretFiles
    use_volumes: Callable[[str, JobSpec], Awaitable[None]] = no_user_volumes
    """Called for each task that uses volumes. It raises NodeError if the task must not start on this node."""
    volumes_mounted: Callable[[str, JobSpec], Awaitable[None]] = no_user_volumes
    """Called once such a task has started."""
    add_instance_volumes: Callable[[Allocation], Awaitable[Allocation]] = no_instance_volumes
    require_host_volumes: Callable[[JobSpec], Awaitable[None]] = no_host_volumes
    """Raises VolumeUnavailable if a task must not use a host volume on this node now."""
    volume_devices: Mapping[str, int] = msgspec.field(default_factory=dict)
    """The file system on which that check has found each host volume."""
    host_roots: Mapping[str, VolumeRoot] = msgspec.field(default_factory=dict)
    """The current host volumes. The cluster's settings change them while the agent runs."""
    provide_home: Callable[[str, JobSpec], Awaitable[None]] = no_user_volumes
    """Called after `require_host_volumes`. It raises an error if a site's home is lost or cannot be created."""

    def current_allowances(self) -> Allowances:
        return self.allowances.with_host_volumes(self.host_roots)

    async def volume_owner(self, allocation: Allocation, features: frozenset[Feature]) -> Ids | None:
        """Check a task's host volumes, and return its `ContainerSpec.volume_owner`. Raises NodeError or HostError."""
        job = allocation.spec
        if "volumes" not in features or all(volume.name == PERSONAL_VOLUMES_ROOT for volume in job.files.volumes):
            return None
        await self.require_host_volumes(job)
        volumes = self.current_allowances().files(allocation, None, self.volume_devices).volumes
        await self.provide_home(allocation.owner, job)
        mounts = [mount for mount in volumes if mount.root.name != PERSONAL_VOLUMES_ROOT]
        account = (job.user.uid, job.user.gid) if job.user is not None else None
        ids = await trio.to_thread.run_sync(prepare_volumes, mounts, account, abandon_on_cancel=True)
        return None if account else ids

    async def add(
        self, spec: ContainerSpec, allocation: Allocation, runtime: str, features: frozenset[Feature]
    ) -> ContainerSpec:
        """Return the spec with the job's mounts and privileges added.

        Raises NodeError, MountError, UnsupportedError or OSError.
        """
        if free_bytes := allocation.spec.files.free_bytes:
            await trio.to_thread.run_sync(self.allowances.check_free, free_bytes)
        if allocation.spec.files.volumes:
            await self.use_volumes(allocation.owner, allocation.spec)
        if allocation.spec.service is not None and "volumes" in features:
            allocation = await self.add_instance_volumes(allocation)
        secrets = allocation.spec.files.secrets
        configs = allocation.spec.files.configs
        if (secrets or configs) and "secrets" not in features:
            raise UnsupportedError(runtime, ("secrets",))
        directory = None
        if secrets:
            contents = {secret.name: self.secrets.decrypt(allocation.owner, secret) for secret in secrets}
            command_uid, _ = spec.command_ids
            readers = {}
            for secret in secrets:
                readers[secret.name] = command_uid if secret.user_id is None else secret.user_id
            owners = {name: spec.ids.host_user(user) for name, user in readers.items()}
            self.files.discard(spec.name)  # left by an agent that exited during this setup
            groups = {
                secret.name: spec.ids.host_group(secret.group_id) for secret in secrets if secret.group_id is not None
            }
            modes = {secret.name: secret.mode for secret in secrets}
            directory = await trio.to_thread.run_sync(
                self.files.write, spec.name, contents, owners, spec.root_host_ids, modes, groups
            )
        files = self.current_allowances().files(allocation, directory, self.volume_devices)
        privileges = self.allowances.privileges(allocation)
        if spec.systemd and allocation.spec.files.root_volume and allocation.spec.service is not None:
            configs = (*configs, POWEROFF_CONFIG, HALT_CONFIG)
            if spec.stop_signal == SYSTEMD_HALT:  # A drain or a host's shutdown must not count as the user's `halt`.
                spec = replace(spec, stop_signal=SYSTEMD_REBOOT)
        if configs:
            files = replace(files, configs=await self._write_configs(spec, allocation.owner, configs))
        if (files, privileges) == (spec.files, spec.privileges):
            return spec
        return replace(spec, files=files, privileges=privileges)

    async def _write_configs(
        self, spec: ContainerSpec, owner: str, configs: tuple[Config, ...]
    ) -> tuple[HostFile, ...]:
        """Write the configs to their own directory, each named by its index in the list."""
        contents = {}
        modes = {}
        for index, config in enumerate(configs):
            contents[str(index)] = config.content or self.secrets.decrypt(owner, config)
            modes[str(index)] = 0o555 if config.executable else 0o444
        owners = dict.fromkeys(contents, spec.ids.host_user(0))
        name = f"{spec.name}{CONFIGS_SUFFIX}"
        self.files.discard(name)
        directory = await trio.to_thread.run_sync(self.files.write, name, contents, owners, spec.root_host_ids, modes)
        return tuple(HostFile(directory / str(index), config.target) for index, config in enumerate(configs))

    def forget(self, name: str) -> None:
        """Delete the secrets of a container that has exited or will never start."""
        self.files.discard(name)
        self.files.discard(f"{name}{CONFIGS_SUFFIX}")

    def keep_only(self, names: Iterable[str]) -> None:
        """Delete the secrets of all other containers. Call this method after a restart."""
        self.files.keep_only([directory for name in names for directory in (name, f"{name}{CONFIGS_SUFFIX}")])
