"""Grants a container what its job asked for beyond resources: mounts, files in memory, privileges.

Owns the secrets' files from before a container's start to its end. May not know: how a runtime carries anything out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

import msgspec
import trio

from node.base.host.devices.cdi import HostFile
from node.base.host.mounts.secret_files import SecretFiles
from node.base.security.job_secrets import JobSecrets
from node.containers.allocations.resources.allowances import Allowances
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.spec import ContainerSpec, Feature
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import Config
from scheduler.model.task import Allocation

CONFIGS_SUFFIX = "+configs"
"""The suffix, after a container's name, of the folder for files that are mounted at paths of their own."""


async def no_user_volumes(owner: str, spec: JobSpec) -> None:
    """For nodes without own volumes of users."""


class Grants(msgspec.Struct, frozen=True):
    """One node's allowances, keys and secrets' files."""

    allowances: Allowances
    secrets: JobSecrets
    files: SecretFiles
    use_volumes: Callable[[str, JobSpec], Awaitable[None]] = no_user_volumes
    """Called for an owner's task that uses volumes; raises NodeError where it must not start here."""
    volumes_mounted: Callable[[str, JobSpec], Awaitable[None]] = no_user_volumes
    """Called once such a task has started."""

    async def add(
        self, spec: ContainerSpec, allocation: Allocation, runtime: str, features: frozenset[Feature]
    ) -> ContainerSpec:
        """Return the spec with all that its job asked for. Raises NodeError, MountError, UnsupportedError, OSError."""
        if free_bytes := allocation.spec.files.free_bytes:
            await trio.to_thread.run_sync(self.allowances.check_free, free_bytes)
        if allocation.spec.files.volumes:
            await self.use_volumes(allocation.owner, allocation.spec)
        secrets, configs = allocation.spec.files.secrets, allocation.spec.files.configs
        if (secrets or configs) and "secrets" not in features:
            raise UnsupportedError(runtime, ("secrets",))
        directory = None
        if secrets:
            contents = {each.name: self.secrets.decrypt(allocation.owner, each) for each in secrets}
            readers = {each.name: spec.command_ids[0] if each.user_id is None else each.user_id for each in secrets}
            owners = {name: spec.ids.host_user(user) for name, user in readers.items()}
            self.files.discard(spec.name)  # of a former agent that ended in the middle of this set-up
            directory = await trio.to_thread.run_sync(self.files.write, spec.name, contents, owners, spec.user_base)
        files, privileges = self.allowances.files(allocation, directory), self.allowances.privileges(allocation)
        if configs:
            files = replace(files, configs=await self._write_configs(spec, allocation.owner, configs))
        if (files, privileges) == (spec.files, spec.privileges):
            return spec
        return replace(spec, files=files, privileges=privileges)

    async def _write_configs(
        self, spec: ContainerSpec, owner: str, configs: tuple[Config, ...]
    ) -> tuple[HostFile, ...]:
        """Have them in a folder of their own, by their places in the list."""
        contents = {str(index): self.secrets.decrypt(owner, each) for index, each in enumerate(configs)}
        modes = {str(index): 0o555 if each.executable else 0o444 for index, each in enumerate(configs)}
        owners = dict.fromkeys(contents, spec.ids.host_user(0))
        name = f"{spec.name}{CONFIGS_SUFFIX}"
        self.files.discard(name)
        directory = await trio.to_thread.run_sync(self.files.write, name, contents, owners, spec.user_base, modes)
        return tuple(HostFile(directory / str(index), each.target) for index, each in enumerate(configs))

    def forget(self, name: str) -> None:
        """The container has ended, or will never start: its secrets go."""
        self.files.discard(name)
        self.files.discard(f"{name}{CONFIGS_SUFFIX}")

    def keep_only(self, names: Iterable[str]) -> None:
        """After a restart: the secrets of containers that are gone go too."""
        self.files.keep_only([each for name in names for each in (name, f"{name}{CONFIGS_SUFFIX}")])
