"""Verify and change the limits of running containers."""

from contextlib import suppress
from dataclasses import replace

import trio

from node.containers.runtime.directives import (
    send_directive,
    time_limit_ms,
)
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.errors import (
    ContainerError,
    UnsupportedError,
    UpdateError,
)
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.spec import (
    ContainerSpec,
    Feature,
    missing_features,
    with_limits,
)


class LimitUpdates:
    def __init__(self, index: ContainerIndex, runtime_name: str, features: frozenset[Feature]) -> None:
        self._index = index
        self._runtime_name = runtime_name
        self._features = features

    def verify(self, spec: ContainerSpec) -> str | None:
        """Check a container after its start. Return a description of the problem, or None."""
        return None

    async def update(self, spec: ContainerSpec) -> None:
        """Apply and verify the limits, time limit and labels of `spec` on a running container. Nothing else changes.

        On failure, the previous limits are restored and ContainerError is raised. Raises UnsupportedError like
        `Runtime.prepare`.
        """
        missing = missing_features(spec, self._features)
        if missing:
            raise UnsupportedError(self._runtime_name, missing)
        directory = self._index.existing(spec.name)
        old = directory.spec()
        if old is None or directory.exit() is not None or not directory.is_locked():
            raise UpdateError(spec.name, "it is not running")
        new = replace(with_limits(old, spec), time_limit_s=spec.time_limit_s, labels=spec.labels)
        if new == old:
            return
        await trio.to_thread.run_sync(self._update, directory, old, new)
        if new.time_limit_s == old.time_limit_s:
            return
        reason = await self._set_time_limit(directory, new)
        if reason:
            await trio.to_thread.run_sync(self._update, directory, new, old)
            raise UpdateError(spec.name, reason)

    async def _set_time_limit(self, directory: ContainerDirectory, spec: ContainerSpec) -> str:
        """Send a new time limit to the supervisor. Return the reason if it was not accepted, and otherwise ""."""
        try:
            accepted = await send_directive(directory, "time_limit", str(time_limit_ms(spec)))
        except OSError as error:
            return str(error)
        if accepted:
            return ""
        return (
            "the new time limit was not accepted, because the container is exiting or was started by an earlier release"
        )

    def _update(self, directory: ContainerDirectory, old: ContainerSpec, new: ContainerSpec) -> None:
        """Record the new spec and then apply it.

        If the agent dies in between, the next agent continues from that spec.
        """
        try:
            directory.write_updated_spec(new)
            if with_limits(old, new) != old:
                self._change(old, new)
        except (ContainerError, OSError) as error:
            with suppress(OSError):
                directory.write_updated_spec(old)
            raise (error if isinstance(error, ContainerError) else UpdateError(old.name, str(error))) from error

    def _change(self, old: ContainerSpec, new: ContainerSpec) -> None:
        """Change a running container's limits from `old` to `new`. This runs in a thread, and only if the limits
        differ.

        On failure, it restores the old limits and raises ContainerError or OSError.
        """
        raise UnsupportedError(self._runtime_name, ("limits",))
