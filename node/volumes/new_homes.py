"""Run the operator's program that creates the home of a new site, and never replace a home that has existed.

The cluster records each home that it has seen, with the directories above it. A recorded directory that is missing has
been lost or hidden, so its site fails instead of starting without its data. All nodes send their unrecorded homes to
one node, so that the program runs once, and no site starts in a home that the program has not finished.
"""

import os
import re
import stat
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path

import trio

from node.base import logs
from node.base.errors import NodeError, VolumeUnavailable
from node.host.durable_file import closing_fd
from node.host.errors import HostError
from node.host.mounts.mount_calls import MountError, revalidate
from node.host.mounts.volumes import VolumeError, VolumeRoot, first_missing, open_nearest
from node.peers.method import TEXT, Method, msgpack
from node.peers.rpc import Peers
from node.store.host_settings import HostSettings
from node.store.tables import Kind, Table
from node.volumes.host_volumes import TIMEOUT_S, HostVolumes
from scheduler.model.job import JobSpec
from scheduler.model.site import is_site_job
from scheduler.model.spec.files import HOMES

KNOWN_HOMES = Kind("known-homes", bool)
CREATE = Method("homes.create", msgpack(tuple[str, str]), TEXT)
"""The request has the owner and the directory. The response is the reason for a failure, or ""."""
RETRY_S = 10.0
"""How long a failure of the program is reported to further requests, before it runs again."""
CALL_MARGIN_S = 15.0
PROGRAM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]*")
"""The program may pass its arguments to ssh, whose server gives them to a shell."""
_ERRORS = (HostError, MountError, NodeError, OSError)

RunProgram = Callable[[list[str], dict[str, str], float], Awaitable[str]]

log = logs.get("volumes")


@dataclass
class _Creation:
    done: trio.Event = field(default_factory=trio.Event)
    failure: str = "Cannot create the home: the attempt was interrupted."


class NewHomes:
    """The homes of sites, as one node sees them. It acts only if the cluster has the setting `host-volume/homes`."""

    def __init__(
        self, settings: HostSettings, known: Table[bool], volumes: HostVolumes, peers: Peers, run_program: RunProgram
    ) -> None:
        self._settings = settings
        self._known = known
        self._volumes = volumes
        self._peers = peers
        self._run_program = run_program
        self._creations: dict[str, _Creation] = {}
        self._nursery: trio.Nursery | None = None
        peers.register(CREATE, self._on_create)

    async def run(self) -> None:
        """Host the program's runs until cancelled. A run must not end with the request that has started it."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def _root(self) -> VolumeRoot | None:
        root = self._volumes.roots.get(HOMES)
        return None if root is None or root.is_local or HOMES not in self._settings.volumes() else root

    async def provide(self, owner: str, spec: JobSpec) -> None:
        """Check or create the home of a site whose volumes are available. Raises VolumeError or NodeError."""
        if self._root() is None or not is_site_job(spec):
            return
        volume = self._settings.volumes()[HOMES]
        for directory in _directories(spec):
            if volume.create_program and not self._known.get(self._path(owner, directory)):
                timeout_s = volume.create_timeout_s + CALL_MARGIN_S
                node = min(self._volumes.sharing_nodes())
                if failure := await self._peers.call(node, CREATE, (owner, directory), timeout_s):
                    raise VolumeError(failure)
                self._remember(self._path(owner, directory))
            await self._is_new(owner, directory)

    async def remember_existing(self, sites: Iterable[tuple[str, JobSpec]]) -> None:
        """Record the homes of stored sites, which may not have started since the cluster has had the setting."""
        for owner, spec in sites:
            for directory in _directories(spec):
                if self._root() is None or HOMES in self._volumes.errors:
                    return
                with suppress(*_ERRORS):  # The site's next start reports it.
                    if not self._known.get(self._path(owner, directory)):
                        await self._is_new(owner, directory)

    def _path(self, owner: str, directory: str) -> str:
        """Return a home's path below the volume's. Raises VolumeError if it belongs to another user."""
        return "/".join(filter(None, self._volumes.checked_root(HOMES).split_owner_directory(owner, directory)))

    async def _is_new(self, owner: str, directory: str) -> bool:
        """Return whether a home has never existed, and record it if it exists. Raises VolumeError if it was lost."""
        root = self._volumes.checked_root(HOMES)
        with trio.move_on_after(TIMEOUT_S) as waiting:
            missing = await trio.to_thread.run_sync(_find_missing, root, owner, directory, abandon_on_cancel=True)
        if waiting.cancelled_caught:
            raise VolumeUnavailable(f"cannot use volume {HOMES}: it has not responded for {TIMEOUT_S:g} s")
        path = self._path(owner, directory)
        if not missing:
            self._remember(path)
        elif self._known.get(missing):
            raise VolumeError(
                f"The directory {missing} of volume {HOMES} has existed and is missing now. Restore it, or create "
                f"{path} on the file server to start without its files."
            )
        return bool(missing)

    def _remember(self, path: str) -> None:
        for directory in accumulate(path.split("/"), os.path.join):
            self._known.offer_soon(directory, value=True, announce=True)

    async def _on_create(self, _node: str, request: tuple[str, str]) -> str:
        owner, directory = request
        if self._nursery is None:
            raise VolumeUnavailable(f"cannot use volume {HOMES}: node {self._peers.name} is starting")
        path = self._path(owner, directory)
        if path not in self._creations:
            self._creations[path] = _Creation()
            self._nursery.start_soon(self._create_once, owner, directory, path)
        creation = self._creations[path]
        await creation.done.wait()
        return creation.failure

    async def _create_once(self, owner: str, directory: str, path: str) -> None:
        creation = self._creations[path]
        try:
            await self._create(owner, directory, path)
            creation.failure = ""
        except _ERRORS as error:
            creation.failure = str(error)
            log.warning("cannot create a home", directory=path, why=creation.failure)
            creation.done.set()
            await trio.sleep(RETRY_S)
        finally:
            creation.done.set()
            del self._creations[path]

    async def _create(self, owner: str, directory: str, path: str) -> None:
        await self._volumes.require_shared_homes()
        if not await self._is_new(owner, directory):
            return
        failed = f"Cannot create the home {path}"
        volume = self._settings.volumes().get(HOMES)
        if volume is None or not volume.create_program:
            raise VolumeError(f"{failed}: node {self._peers.name} has no create_program.")
        if not all(map(_PLAIN_NAME.fullmatch, (owner, *path.split("/")))):
            raise VolumeError(f"{failed}: use names of letters, digits and _.@- that do not start with . @ or -.")
        if not await self._known.store.refresh():
            raise VolumeError(f"{failed}: no other node has confirmed that it is new. Run `fofoca cluster`.")
        if not await self._is_new(owner, directory):  # The other nodes may have known it.
            return
        program = volume.create_program
        roots = list(self._volumes.roots.values())
        failure = await trio.to_thread.run_sync(_unsafe_reason, program, roots, abandon_on_cancel=True)
        variables = {"PATH": PROGRAM_PATH, "FOFOCA_NODE": self._peers.name}
        failure = failure or await self._run_program([program, owner, path], variables, volume.create_timeout_s)
        if not failure and await self._is_new(owner, directory):
            failure = "it succeeded, but the directory does not exist"
        if failure:
            raise VolumeError(f"{failed}: {program} on {self._peers.name}: {failure}")
        log.info("created a home", directory=path, owner=owner)


def _directories(spec: JobSpec) -> list[str]:
    return [volume.folder for volume in spec.files.volumes if volume.name == HOMES and volume.folder]


def _find_missing(root: VolumeRoot, owner: str, directory: str) -> str:
    """Like `first_missing`, but do not believe an NFS client that has cached the directory's absence."""
    if not first_missing(root, owner, directory):
        return ""
    with closing_fd(open_nearest(root, owner, directory)[0]) as parent:
        revalidate(parent)
    return first_missing(root, owner, directory)


def _unsafe_reason(program: str, roots: Iterable[VolumeRoot]) -> str:
    """Return why a program must not run with the agent's privileges, or "". The setting names it on every host."""
    paths = {path for file in (Path(program), Path(os.path.realpath(program))) for path in (file, *file.parents)}
    for root in roots:
        if root.writable and (root.path in paths or Path(os.path.realpath(root.path)) in paths):
            return f"jobs could change it (move it out of the volume {root.name})"
    for path in sorted(paths):
        try:
            status = path.stat()
        except OSError as error:
            return error.strerror or str(error)
        is_sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
        if status.st_uid not in (0, os.geteuid()) or (status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not is_sticky):
            return f"other users can change it (give {path} the owner root and the mode 0755)"
    return ""
