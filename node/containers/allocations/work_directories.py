"""The work directories of tasks that have uploads, inputs or artifacts.

A work directory exists from before a container starts until the container is removed. An agent that restarts in between
can therefore still collect the artifacts. It is below a directory that only the agent can enter, and is mounted into
the container like a volume. If the task has a disk limit, the runtime moves the directory to the file system that
enforces the limit, and mounts it at the same path.

Large uploads are not copied into the directory. They are shared layers below it (see `layered_directory.py`).
"""

import os
import shutil
import stat
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import trio

from fofoca.archives import CHUNK_BYTES, ArchiveError, extract, find_matches, pack_matches, resolve_inside
from fofoca.environment_builder import PACKAGES
from fofoca.sync_manifest import INHERITED, MANIFEST, read_manifest
from node.base import logs
from node.base.errors import NodeError, PeerRefused, PeerUnreachable
from node.containers.allocations.directory_copies import (
    changed_files,
    hide_deleted_artifacts,
    inherit,
    note_received,
    remove_artifacts,
    repeat_deletions,
)
from node.containers.allocations.live_artifacts import file_names
from node.containers.runtime.spec import ContainerSpec, VolumeMount
from node.files.exchange import FileExchange
from node.files.layers import LayerCache, LayerKey
from node.host.mounts.idmap import idmap_error
from node.host.mounts.layered_directory import MERGED, UPPER, mount_layers, visible_path
from node.host.mounts.mount_calls import MountError, detach
from node.host.mounts.volumes import VolumeRoot
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler.model.gang_members import runs_script
from scheduler.model.spec.files import INTERNAL_PATH, Content, Files
from scheduler.model.spec.transfers import WORK_TARGET, Input, inputs_not_passed_on, is_pattern
from scheduler.model.task import Allocation, Result

ARTIFACTS_CALL = Method("job.artifacts", msgpack(tuple[str, Input]), msgpack(list[tuple[str, str]]))
"""The RPC that lists a job's artifacts at its home node. It takes (owner, `Input`) and returns `Archives`."""
ARTIFACTS_TIMEOUT_S = 30.0
VARIABLE = "FOFOCA_WORK_DIR"
FILLED = ".filled"
"""The suffix of a file beside a work directory, which lists the received artifacts. Newer files come from the task."""
SHARED_BYTES_MIN = 1 << 20
"""The size from which an upload is shared. Extracting a smaller one costs about as much as a mount."""

Archives = list[tuple[str, str]]
"""The digests of archives, each with the subdirectory to extract it into."""

log = logs.get("files")


class WorkDirectories:
    """Creates, fills and removes one node's work directories. `mounted` is false if tasks are plain processes."""

    def __init__(self, root: Path, files: FileExchange, peers: Peers, cache: LayerCache, *, mounted: bool) -> None:
        self.files = files
        self._root = root
        self._peers = peers
        self._cache = cache
        self._mounted = mounted
        self._layers: dict[str, tuple[Path, ...]] = {}
        self._contents: dict[str, list[VolumeMount]] = {}

    async def fill(
        self, allocation: Allocation, ids: tuple[int, int], host_ids: tuple[int, int], root_uid: int
    ) -> None:
        """Create a task's work directory with its uploads and inputs. Raises NodeError, MountError or OSError.

        `ids` is the task's (uid, gid) in its container, and `host_ids` is the same user on the host. `root_uid` is
        the host uid of the container's root.
        """
        requested = allocation.spec.files
        name = str(allocation.id)
        owner = allocation.owner
        inputs: Archives = []
        for job_input in requested.inputs:
            inputs += await self._artifacts_of(owner, job_input)
        inputs = list(dict.fromkeys(inputs))  # An array and its rerun both provide the repeated tasks.
        await self.remove(name)  # left by an agent that exited during this setup
        self._root.mkdir(mode=0o700, exist_ok=True)
        is_unmapped = self._mounted and await trio.to_thread.run_sync(idmap_error, self._root) is not None
        if requested.contents:
            root_id = root_uid if is_unmapped else 0
            self._contents[name] = [
                await self._content_mount(name, owner, content, root_id) for content in requested.contents
            ]
        if not requested.has_work_directory:
            return
        shared_count = await self._count_shared(owner, requested.uploads)
        # Overlays and some file systems cannot be idmapped, so their files need the owner on the host.
        if self._mounted:
            file_ids = host_ids if shared_count or is_unmapped else ids
        else:
            file_ids = None
        directory = self._root / name
        _create(directory, file_ids)
        if shared_count:
            await self._add_layers(allocation, requested.uploads[:shared_count], file_ids)
            directory = directory / UPPER
            _create(directory, file_ids)
        copied = requested.uploads[shared_count:]
        if copied and not (shared_count or self._mounted) and await self._link_packages(name, owner, copied[0]):
            copied = copied[1:]
        for digest in copied:
            await self._extract(LayerKey(owner, digest, file_ids), directory)
        is_copy = bool(inputs) and MANIFEST in requested.artifacts
        manifest = await trio.to_thread.run_sync(read_manifest, directory) if is_copy else {}
        for digest, subdirectory in inputs:
            await self._add_input(name, LayerKey(owner, digest, file_ids), directory, subdirectory, manifest)
        if manifest and inputs_not_passed_on(requested.inputs):
            await trio.to_thread.run_sync(note_received, directory)
        await self._restore(allocation, directory, file_ids)
        if shared_count and not self._mounted:  # A container's runtime first applies the size limit.
            await trio.to_thread.run_sync(mount_layers, self._root / name, self._layers[name])

    async def _restore(self, allocation: Allocation, directory: Path, ids: tuple[int, int] | None) -> None:
        """Add the checkpoint of a task that resumes, and record the time after which its files are its own."""
        name = str(allocation.id)
        patterns, layers = allocation.spec.files.artifacts, self._layers.get(name, ())
        if allocation.checkpoint:
            await trio.to_thread.run_sync(remove_artifacts, directory, patterns)
            await self._extract(LayerKey(allocation.owner, allocation.checkpoint, ids), directory)
            await trio.to_thread.run_sync(hide_deleted_artifacts, directory, layers, patterns)
            if MANIFEST in patterns:
                await trio.to_thread.run_sync(repeat_deletions, directory, layers)
        if watched := watched_patterns(allocation):
            names = (each for root in (*layers, directory) for each in file_names(root, watched))
            listing = await trio.to_thread.run_sync("\0".join, names)
            await trio.Path(self._root / f"{name}{FILLED}").write_bytes(os.fsencode(listing))

    async def _add_input(
        self, container: str, archive: LayerKey, directory: Path, below: str, manifest: dict[str, str]
    ) -> None:
        """Extract an input. With a manifest, the results from a copy of the same directory are also merged."""
        is_own = below.startswith(INHERITED)
        is_merged = False
        if manifest:
            await self._extract(archive, directory, INHERITED)
            merge = partial(inherit, directory / INHERITED, directory, manifest, is_same_directory=is_own)
            is_merged = await trio.to_thread.run_sync(merge, self._layers.get(container, ()))
            await trio.to_thread.run_sync(shutil.rmtree, directory / INHERITED)
        below = "" if is_own else below
        if below or not is_merged:
            await self._extract(archive, directory, below)

    async def _link_packages(self, container: str, owner: str, digest: str) -> bool:
        """Share an upload through a symbolic link if it is a package environment, and return whether it is one.

        Plain processes without root cannot mount layers. Tasks may modify other uploads, so those must be copied.
        """
        async with await trio.open_file(await self.files.fetch(owner, digest), "rb") as archive:
            if await archive.read(len(PACKAGES)) != PACKAGES.encode():  # An archive starts with its first path.
                return False
        key = LayerKey(owner, digest, None)
        layer = await self._cache.acquire(container, key, partial(self._extract, key))
        return await trio.to_thread.run_sync(_link_sole_entry, layer, self._root / container)

    async def _content_mount(self, container: str, owner: str, content: Content, root_id: int) -> VolumeMount:
        """Extract an upload unless the node has done so, and return its read-only mount. It belongs to root."""
        key = LayerKey(owner, content.digest, (root_id, root_id))

        async def extract_readable(directory: Path) -> None:
            directory.parent.mkdir(mode=0o700, exist_ok=True)
            _create(directory, key.ids)
            await self._extract(key, directory)

        path = await self._cache.acquire(container, key, extract_readable)
        root = VolumeRoot("content", path.parent, writable=False)
        folder = str(Path(path.name, content.file))
        return VolumeMount(
            root=root, owner="", folder=folder, target=content.target, writable=False, is_file=bool(content.file)
        )

    async def _count_shared(self, owner: str, uploads: tuple[str, ...]) -> int:
        """Return how many of the first uploads become layers. Small ones are included, because later uploads win."""
        count = 0
        for position, digest in enumerate(uploads, 1):
            await self.files.fetch(owner, digest)
            if (self.files.store.size(owner, digest) or 0) >= SHARED_BYTES_MIN:
                count = position
        return count if count and await self._cache.is_available() else 0

    async def _add_layers(self, allocation: Allocation, digests: tuple[str, ...], ids: tuple[int, int] | None) -> None:
        name = str(allocation.id)
        layers = []
        for digest in reversed(dict.fromkeys(reversed(digests))):  # The kernel rejects a repeated layer.
            key = LayerKey(allocation.owner, digest, ids)
            layers.append(await self._cache.acquire(name, key, partial(self._extract, key)))
        self._layers[name] = tuple(layers)

    async def _extract(self, archive: LayerKey, directory: Path, below: str = "") -> None:
        owner, digest, ids = archive
        chunks = _read(await self.files.fetch(owner, digest))
        try:
            await trio.to_thread.run_sync(partial(extract, chunks, directory, digest, below=below, owner=ids))
        except ArchiveError as error:
            reason = str(error).replace(f"{directory}/", "")
            raise NodeError(f"cannot extract the files {digest[:19]}: {reason}") from None

    async def _artifacts_of(self, owner: str, source: Input) -> Archives:
        home = self._peers.home_of(source.job)
        if home is None:
            raise PeerUnreachable(f"of job {source.job}", "it has not been seen recently")
        try:
            return await self._peers.call(home, ARTIFACTS_CALL, (owner, source), ARTIFACTS_TIMEOUT_S)
        except PeerRefused as error:  # Another node would get the same response, so this is not the node's fault.
            reason = error.why
        raise NodeError(f"cannot get the artifacts of job {source.job}: {reason}")

    def add(self, spec: ContainerSpec, requested: Files) -> ContainerSpec:
        """Return a container's spec with its mounted uploads, and its work directory if it has one."""
        if contents := self._contents.get(spec.name):
            spec = replace(spec, files=replace(spec.files, volumes=(*spec.files.volumes, *contents)))
        if not requested.has_work_directory:
            return spec
        path = str(visible_path(self._root.absolute() / spec.name))
        files = spec.files
        if self._mounted:
            root = VolumeRoot("work", self._root, writable=True, shares_root_limit=True)
            layers = self._layers.get(spec.name, ())
            mount = VolumeMount(root, owner="", folder=spec.name, target=WORK_TARGET, writable=True, layers=layers)
            path = WORK_TARGET
            files = replace(files, volumes=(*files.volumes, mount))
        variables = {**dict(spec.env), VARIABLE: path, "PWD": path}
        return replace(spec, files=files, workdir=path, env=tuple(variables.items()))

    def paths(self, allocation: Allocation) -> tuple[Path, str]:
        """Return the path of a task's work directory for the agent, and for the task."""
        directory = visible_path(self._root / str(allocation.id))
        return directory, WORK_TARGET if self._mounted else str(directory.absolute())

    def received(self, allocation: Allocation) -> tuple[int, set[str]]:
        """Return when a resuming task had received its files, and their names. An older release recorded neither."""
        marker = self._root / f"{allocation.id}{FILLED}"
        if not marker.exists():
            return 0, set()
        return marker.stat().st_mtime_ns, set(os.fsdecode(marker.read_bytes()).split("\0"))

    async def collect(self, allocation: Allocation, result: Result) -> Result:
        """Store the artifacts of a task that has exited, and return its result with their digest.

        A task that would have succeeded fails if an artifact is missing or cannot be stored. In a gang, only the first
        task must produce the artifacts.
        """
        directory, seen_as = self.paths(allocation)
        patterns = allocation.spec.files.artifacts
        if not runs_script(allocation):
            return result
        digest = problem = ""
        try:
            results, report = await self._sync_results(directory, seen_as) if MANIFEST in patterns else ([], b"")
            matches = {pattern: await trio.to_thread.run_sync(find_matches, directory, pattern) for pattern in patterns}
            if names := [name for paths in matches.values() for name in paths]:
                # A program that resumes may choose its newest file by its time.
                is_resumed = allocation.spec.files.resumes and not result.success
                chunks = pack_matches(directory, names, seen_as, results, report, exact=is_resumed)
                digest, _ = await self.files.add(allocation.owner, in_thread(chunks), is_result=True)
            if allocation.spec.rank_of(allocation.id.index) == 0:
                problem = await trio.to_thread.run_sync(describe_missing, directory, matches, seen_as)
        except (NodeError, ArchiveError, OSError) as error:
            problem = f"cannot store the artifacts: {error}"
            log.warning("cannot store a task's artifacts", allocation=str(allocation.id), why=str(error))
        reason = problem if problem and result.success else result.error
        return msgspec.structs.replace(result, artifacts=digest, error=reason)

    async def _sync_results(self, directory: Path, seen_as: str) -> tuple[list[str], bytes]:
        """Return the paths that a task of `--sync` has created or changed, and their report."""
        written = directory.parent / UPPER if directory.name == MERGED else directory
        return await trio.to_thread.run_sync(changed_files, directory, written, seen_as, self.files.store.quota_bytes)

    async def remove(self, name: str) -> None:
        """Delete a container's work directory, if it has one."""
        if _exists(self._root / name):
            try:
                (self._root / f"{name}{FILLED}").unlink(missing_ok=True)
                await trio.to_thread.run_sync(_remove_tree, self._root / name)
            except (OSError, RecursionError, MountError) as error:
                log.warning("cannot remove a work directory", container=name, why=str(error))
        self._layers.pop(name, None)
        self._contents.pop(name, None)
        await self._cache.release(name)

    async def keep_only(self, uploads: Mapping[str, Collection[str]]) -> None:
        """Delete the work directories of all containers except those in `uploads`. Call this method after a restart."""
        for path in list(self._root.glob("*")):
            if path.name not in uploads and path.suffix != FILLED:
                await self.remove(path.name)
        await self._cache.recover(uploads)


def describe_missing(directory: Path, matches: Mapping[str, list[str]], seen_as: str) -> str:
    """Describe the first required artifact whose content cannot be stored. Return "" if there is none."""
    for artifact, paths in matches.items():
        if is_pattern(artifact):
            continue
        has_target = resolve_inside(directory, artifact, seen_as) is not None
        if not paths and has_target:
            return f"the artifact {artifact} is below a symbolic link, so declare the link or the real path instead"
        if not paths:
            return f"the command did not create the artifact {artifact} in its work directory"
        if not has_target:
            return f"the artifact {artifact} is a symbolic link whose target is not in the work directory"
    return ""


def _link_sole_entry(layer: Path, directory: Path) -> bool:
    """Link a layer's packages into a directory. Return False if the layer has any other content."""
    packages = layer / PACKAGES
    if [*layer.iterdir(), *packages.parent.iterdir()] != [packages.parent, packages]:
        return False
    (directory / PACKAGES).parent.mkdir()
    (directory / PACKAGES).symlink_to(packages.absolute())
    return True


def _create(directory: Path, owner: tuple[int, int] | None) -> None:
    directory.mkdir()
    if owner is not None:
        directory.chmod(0o755)
        os.chown(directory, *owner)


def _exists(path: Path) -> bool:
    """Return whether a path exists. This runs for every container, and is faster than a switch to a thread."""
    return os.path.lexists(path)


def _read(path: Path) -> Iterator[bytes]:
    """Yield a file's content in a worker thread, and stop if the trio task that waits for it is cancelled."""
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            trio.from_thread.check_cancelled()
            yield chunk


def watched_patterns(allocation: Allocation) -> Sequence[str]:
    """Return the files whose saves decide from which state an attempt resumes."""
    files = allocation.spec.files
    if files.checkpoint_interval_s:
        return files.artifacts
    # A batch of Python calls has a journal, and its next attempt removes the files of the unfinished calls.
    if not files.resume or allocation.spec.life.retry_exit_code:
        return ()
    # Without an interval, --sync makes every file of the work directory a part of the checkpoint.
    patterns = ("*",) if MANIFEST in files.artifacts else files.artifacts
    return () if all(map(INTERNAL_PATH.match, patterns)) else patterns


async def in_thread(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    while chunk := await trio.to_thread.run_sync(next, chunks, b""):
        yield chunk


def _remove_tree(root: Path) -> None:
    for path in filter(os.path.ismount, (root / MERGED, root)):
        detach(path)
    try:
        shutil.rmtree(root)
    except PermissionError:  # An agent without root must first unlock the directories that the task made read-only.
        root.chmod(stat.S_IRWXU)
        for parent, directories, _ in os.walk(root):
            for path in (Path(parent, name) for name in directories):
                if not path.is_symlink():
                    path.chmod(stat.S_IRWXU)
        shutil.rmtree(root)
