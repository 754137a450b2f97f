"""Share templates between the single tasks of jobs with equal shapes.

A container's shape is its spec without the values that each task supplies itself. It includes the owner's range of
user ids, so two users never share a template.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from dataclasses import fields, replace
from operator import attrgetter

from node.base import logs
from node.base.host.errors import HostError
from node.base.host.mounts.idmap import MountError
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.lxc.filesystems import ContainerFilesystems
from node.containers.runtime.lxc.paths import PROGRAM
from node.containers.runtime.lxc.template import LxcTemplate
from node.containers.runtime.lxc.warm_containers import PREFIX
from node.containers.runtime.spec import ContainerSpec

TEMPLATES_MAX = 64
OWN_FIELDS = frozenset({"name", "argv", "env", "hostname", "hosts", "network", "labels", "time_limit_s"})
_shared_values = attrgetter(*(field.name for field in fields(ContainerSpec) if field.name not in OWN_FIELDS))

log = logs.get("runtime")


class SharedTemplates:
    """The recently used templates. `build` returns the template for a spec, or None if the host supports none."""

    def __init__(
        self, filesystems: ContainerFilesystems, build: Callable[[ContainerSpec], Awaitable[LxcTemplate | None]]
    ) -> None:
        self._filesystems = filesystems
        self._build = build
        self._templates: dict[object, LxcTemplate | None] = {}

    def may_apply(self, spec: ContainerSpec) -> bool:
        """Return whether a container has no mounts or devices of its own, and a similar one has been set up before."""
        return not _needs_own_setup(spec) and self._filesystems.is_lightweight(spec)

    async def find(self, spec: ContainerSpec) -> LxcTemplate | None:
        """Return the template for a container, or None if the agent must set the container up itself."""
        if not self.may_apply(spec):
            return None
        try:
            return await self._find(spec)
        except (ContainerError, HostError, MountError, OSError) as error:  # The container's own setup reports it.
            log.debug("cannot use a template", container=spec.name, why=str(error))
            return None

    async def _find(self, spec: ContainerSpec) -> LxcTemplate | None:
        has_resolver = spec.network is not None and bool(spec.network.nameserver)
        shape = (_shared_values(spec), has_resolver, self._filesystems.host_paths(spec))
        if shape not in self._templates:
            if len(self._templates) >= TEMPLATES_MAX:
                self.clear()
            templates = self._templates  # `clear` must also discard a template that is being built.
            templates[shape] = None  # Concurrent tasks do not wait for it.
            name = f"template.{secrets.token_hex(8)}"
            try:
                templates[shape] = await self._build(replace(spec, name=name, env=(), labels=()))
            except BaseException:
                del templates[shape]
                raise
        return self._templates.get(shape)

    def clear(self) -> None:
        self._templates = {}


def _needs_own_setup(spec: ContainerSpec) -> bool:
    if spec.network is not None and (spec.network.group or spec.network.rate_in):
        return True
    if spec.reuse or spec.name.startswith(PREFIX):
        return True
    return bool(spec.host_network or spec.limits.devices or spec.argv[0] == PROGRAM)
