"""Export, import, move and copy user volumes. The agent does this itself, so it works on a full or drained node.

A transfer is cancelled when its client stops sending requests. New files are staged in a hidden directory, which is
renamed into place when it is complete.

The source node alone decides a move. The target first stores a complete copy. The source then writes the registry
entry that names the target, and the target installs its copy when it receives that entry. The source deletes its own
copy only after the target has confirmed this. A failure at any point therefore leaves at least one complete copy.
"""

import os
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, Conflict, NodeError, NotFound, PeerError
from node.peers.method import NOTHING, Method, msgpack
from node.peers.rpc import Peers
from node.volumes import staging
from node.volumes.registry import UserVolume
from node.volumes.transfer import (
    NO_TRANSFER,
    WAIT_S,
    Transfer,
    TransferDocument,
    TransferState,
    copy,
    flush,
    merge,
    pack,
    unpack,
)
from node.volumes.user_volumes import UserVolumes
from scheduler.model.job_warning import as_cost
from scheduler.model.system_container import ROOT_LAYER, container_of

TRANSFERS_MAX = 16
TRANSFERS_PER_OWNER_MAX = 4
IDLE_S = 60.0
"""How long a transfer continues after its client's last request, and how long its result is stored."""
CLEANUP_INTERVAL_S = 600.0
CALL_TIMEOUT_S = 4 * WAIT_S
RECEIVE_METHOD = Method("volumes.receive", msgpack(UserVolume), msgpack(TransferDocument))
WRITE_METHOD = Method("volumes.write", msgpack(tuple[str, int, bytes]), msgpack(TransferDocument))
"""Takes the ID of a transfer, an offset and a chunk."""
CANCEL_METHOD = Method("volumes.cancel", msgpack(UserVolume), NOTHING)
COMMIT_METHOD = Method("volumes.commit", msgpack(UserVolume), NOTHING)
Fetch = Callable[[Transfer, Path], Awaitable[Path]]
"""Receives an empty directory, and returns the subdirectory that it has filled."""

log = logs.get("volumes")


class VolumeTransfers:
    """The transfers of one node. The methods that start one raise Conflict or Busy if it cannot start."""

    def __init__(self, volumes: UserVolumes, peers: Peers) -> None:
        self._volumes = volumes
        self._peers = peers
        self._root = volumes.directory
        self._transfers: dict[str, Transfer] = {}
        self._nursery: trio.Nursery | None = None
        peers.register(RECEIVE_METHOD, self._on_receive)
        peers.register(WRITE_METHOD, self._on_write)
        peers.register(CANCEL_METHOD, self._on_cancel)
        peers.register(COMMIT_METHOD, self._on_commit)

    async def run(self) -> None:
        """Run the transfers, and delete the files that interrupted ones have left."""
        async with trio.open_nursery() as self._nursery:
            while True:
                for path in await trio.to_thread.run_sync(self._hidden_directories):
                    try:
                        await self._clean_up(path)
                    except OSError as error:
                        log.warning("cannot delete an incomplete volume", directory=str(path), why=str(error))
                await trio.sleep(CLEANUP_INTERVAL_S)

    def _hidden_directories(self) -> list[Path]:
        return [*self._root.glob("[!.]*/.*"), *self._root.glob(f"[!.]*/[!.]*/{staging.PENDING}")]

    def get(self, id_: str) -> Transfer:
        """Return a transfer and postpone its expiry. Raises NotFound if there is none."""
        transfer = self._transfers.get(id_)
        if transfer is None:
            raise NotFound(NO_TRANSFER)
        transfer.scope.deadline = trio.current_time() + IDLE_S
        return transfer

    def export(self, entry: UserVolume, advice: str = "") -> Transfer:
        """Start an export. Tasks can use the volume meanwhile. With `advice`, an inexact copy fails."""

        async def work(transfer: Transfer) -> None:
            if self._volumes.has_directory(entry.owner, entry.name):
                transfer.status.warnings += await pack(self._root / entry.key, transfer.sender.send, advice)
            else:  # no task has used it yet
                await transfer.sender.send(bytes(10_240))  # An empty tar archive is one record of zeros.

        with ExitStack() as locks:
            locks.enter_context(self._volumes.locked(entry.owner, entry.name, "exported", exclusive=False))
            return self._start(entry.owner, entry.name, locks, work)

    def import_(self, owner: str, name: str, advice: str = "") -> Transfer:
        """Start an import, which creates the volume here if it does not exist. With `advice`, an inexact copy fails."""

        async def overwrite(transfer: Transfer) -> None:
            transfer.status.warnings += await merge(path, transfer.receiver, advice)

        async def create(transfer: Transfer, directory: Path) -> None:
            transfer.status.warnings += await unpack(directory, transfer.receiver, advice)
            if self._volumes.has_directory(owner, name):
                raise Conflict("a task that was already starting has created the volume. Stop it, and try again")

        for allocation in self._volumes.users(owner, name):
            # overlayfs does not allow changes below a mounted file system.
            if allocation.spec.files.root_volume == name:
                raise Conflict(
                    f"Cannot import into the volume {name}: it is the root file system of {allocation.spec.name} (task "
                    f"{allocation.id}), which is running. Stop it first."
                )
        path = self._root / owner / name
        with ExitStack() as locks:
            locks.enter_context(self._volumes.locked(owner, name, "imported"))
            if not (path.is_dir() and self._volumes.registry.get(owner, name)):
                self._volumes.check_quota(owner)
                return self._start(owner, name, locks, partial(self._fill, create))
            transfer = self._start(owner, name, locks, overwrite)
            transfer.status.has_files = any(path.iterdir())
            return transfer

    def copy(self, source: UserVolume, name: str) -> Transfer:
        """Start to copy a volume to the volume `name` on this node, whose files are replaced if it exists."""

        async def fill(_transfer: Transfer, directory: Path) -> None:
            if self._volumes.has_directory(source.owner, source.name):
                await copy(self._root / source.key, directory)
            source_container = container_of(source.name)
            target_container = container_of(name)
            if source_container and target_container and source_container != target_container:
                await trio.to_thread.run_sync(_reset_machine_id, directory)

        if self._volumes.registry.get(source.owner, name) is None:
            self._volumes.check_quota(source.owner)
        with ExitStack() as locks:
            for volume_name in (source.name, name):
                self._volumes.require_unused(source.owner, volume_name)
                locks.enter_context(self._volumes.locked(source.owner, volume_name, "copied"))
            return self._start(source.owner, name, locks, partial(self._fill, fill))

    def move(self, entry: UserVolume, target: str) -> Transfer:
        """Start to move a volume from this node to `target`."""
        self._volumes.require_unused(entry.owner, entry.name)
        with ExitStack() as locks:
            locks.enter_context(self._volumes.locked(entry.owner, entry.name, f"moved to {target}"))
            transfer = self._start(entry.owner, entry.name, locks, partial(self._move, entry, target))
        transfer.status.target = target
        return transfer

    def start(self, owner: str, name: str, work: Callable[[Transfer], Awaitable[None]]) -> Transfer:
        """Start a transfer that locks the volume itself."""
        return self._start(owner, name, ExitStack(), work)

    def create(self, owner: str, name: str, fetch: Fetch) -> Transfer:
        """Start to create a volume on this node from the files of a backup."""

        async def fill(transfer: Transfer, directory: Path) -> None:
            await self._fetch_to(directory, owner, name, partial(fetch, transfer))
            if self._volumes.has_directory(owner, name):
                raise Conflict(f"a task has created the volume {name} meanwhile. Choose another name")

        if self._volumes.registry.get(owner, name) is not None:
            raise Conflict(f"The volume {name} already exists. Choose another name.")
        self._volumes.check_quota(owner)
        with ExitStack() as locks:
            locks.enter_context(self._volumes.locked(owner, name, "restored"))
            return self._start(owner, name, locks, partial(self._fill, fill))

    def restore(self, owner: str, name: str, id_: str, fetch: Fetch) -> Transfer:
        """Start to replace a volume on any node with a new copy on this one. Its earlier files are set aside.

        The copy is committed like that of a move, so a failure leaves either the earlier volume or the complete copy.
        """
        volumes = self._volumes
        path = self._root / owner / name
        former = volumes.registry.table.get(f"{owner}/{name}") or UserVolume(owner, name, node="", version=0)

        async def work(transfer: Transfer) -> None:
            entry = volumes.registry.next_entry(owner, name, self._peers.name, time.time())
            entry = msgspec.structs.replace(entry, id=id_, created=True, moved_from=former.node or entry.node)
            received = staging.received_path(self._root, entry)
            await self._fetch_to(received, owner, name, partial(fetch, transfer))
            with trio.CancelScope(shield=True):
                # Until the files are set aside, the volume does not count as missing, so the copy is not installed.
                await volumes.commit_move(former, entry)
                if volumes.has_directory(owner, name) and await trio.Path(received).exists():
                    earlier_copy = await volumes.set_aside(path)
                    transfer.status.warnings.append(
                        as_cost(f"its earlier files are now the volume {earlier_copy.name}")
                    )
                volumes.require_present(owner, name)
                await volumes.mark_entries_created([volumes.registry.get(owner, name)], replaced=True)

        if not volumes.has_directory(owner, name):
            volumes.check_quota(owner)
        elif volumes.is_present(owner, name):
            volumes.require_unused(owner, name)
        with ExitStack() as locks:
            locks.enter_context(volumes.locked(owner, name, "restored"))
            return self._start(owner, name, locks, work)

    def _start(self, owner: str, name: str, locks: ExitStack, work: Callable[[Transfer], Awaitable[None]]) -> Transfer:
        """Run `work` in the background, and release the locks when it has finished."""
        owners = [transfer.status.owner for transfer in self._transfers.values() if not transfer.finished.is_set()]
        if self._nursery is None:
            raise Busy(f"The agent of {self._peers.name} is starting. Try again.")
        if len(owners) >= TRANSFERS_MAX or owners.count(owner) >= TRANSFERS_PER_OWNER_MAX:
            raise Busy(
                f"{self._peers.name} runs at most {TRANSFERS_MAX} volume transfers, and {TRANSFERS_PER_OWNER_MAX} for "
                "one user. Try again when one has finished."
            )
        transfer = Transfer(self._peers.name, owner, name)
        self._transfers[transfer.status.id] = transfer
        self._nursery.start_soon(self._run, transfer, locks.pop_all(), work)
        return self.get(transfer.status.id)

    async def _run(self, transfer: Transfer, locks: ExitStack, work: Callable[[Transfer], Awaitable[None]]) -> None:
        status = transfer.status
        error = f"it was cancelled, or its client sent no request for {IDLE_S:g} s"
        try:
            with locks, transfer.scope:
                await work(transfer)
                error = ""
        except (NodeError, OSError) as failure:
            error = str(failure)
            status.is_temporary = isinstance(failure, PeerError | Busy)
        except Exception as bug:
            log.exception("a volume transfer failed with an internal error", volume=status.volume)
            error = f"internal error in the node's agent ({type(bug).__name__}, see its log)"
        status.state = TransferState.FAILED if error else TransferState.SUCCEEDED
        status.error = error
        transfer.sender.close()
        if error:
            transfer.receiver.close()
        transfer.finished.set()
        self._volumes.measure_soon()
        with trio.move_on_after(IDLE_S) as transfer.scope:  # the client may still be reading the last chunks
            await trio.sleep_forever()
        del self._transfers[status.id]

    async def _fetch_to(self, path: Path, owner: str, name: str, fetch: Callable[[Path], Awaitable[Path]]) -> None:
        staged = await self._stage(owner, staging.PARTIAL + name)
        try:
            files = await fetch(staged)
            await flush(files)
            await trio.Path(files).rename(path)
        finally:
            await _discard(staged)

    async def _stage(self, owner: str, name: str) -> Path:
        await self._volumes.apply_quota(owner)
        path = self._root / owner / name
        path.parent.mkdir(mode=0o700, exist_ok=True)
        await _discard(path)
        path.mkdir()
        path.chmod(0o755)
        return path

    async def _fill(self, write: Callable[[Transfer, Path], Awaitable[None]], transfer: Transfer) -> None:
        """Create or replace a volume with the files that `write` produces. A failure leaves everything unchanged."""
        volumes = self._volumes
        owner = transfer.status.owner
        name = transfer.status.volume
        is_new = volumes.registry.get(owner, name) is None
        deleted_from = volumes.registry.deleted_from(owner, name)
        if is_new and volumes.has_directory(owner, name):
            raise Conflict(f"{self._peers.name} still has the files of a deleted volume {name}. Try again in a minute")
        staged = await self._stage(owner, (staging.CREATING if is_new else staging.PARTIAL) + name)
        try:
            with trio.CancelScope(shield=True):  # An entry that only the arbiter has stored could not be undone.
                node = await volumes.register_here(owner, name)
            if node != self._peers.name:
                raise Conflict(f"the volume {name} is on {node}")
            await write(transfer, staged)
            if container_of(name):
                _require_container_files(staged)
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(staging.install, staged, staged.with_name(name))
                entry = volumes.registry.get(owner, name)
                if entry is not None and deleted_from:  # The owner chose these files, so waiting jobs may use them.
                    entry = msgspec.structs.replace(entry, moved_from=deleted_from)
                await volumes.mark_entries_created([entry], replaced=True)
        finally:
            with trio.CancelScope(shield=True):
                await self._abandon(staged, deleted_from)

    async def _abandon(self, staged: Path, deleted_from: str = "") -> None:
        """Delete a staging directory, and the registry entry that was created for it."""
        owner = staged.parent.name
        name = staged.name.removeprefix(staging.CREATING)
        is_registered = self._volumes.registry.node_of(owner, name) == self._peers.name
        if is_registered and await trio.Path(staged).exists() and not self._volumes.has_directory(owner, name):
            await self._volumes.forget(owner, name, deleted_from)
        await _discard(staged)

    async def _clean_up(self, path: Path) -> None:
        if path.name == staging.PENDING:
            volume = path.parent
            with suppress(Conflict), self._volumes.locked(volume.parent.name, volume.name, "cleaned up"):
                await trio.to_thread.run_sync(staging.delete, path)
        for prefix in (staging.CREATING, staging.PARTIAL):
            if path.name.startswith(prefix):
                owner = path.parent.name
                name = path.name.removeprefix(prefix)
                with suppress(Conflict), self._volumes.locked(owner, name, "cleaned up"):  # else it is in progress
                    await self._abandon(path)
        if staging.is_expired(path):
            await _discard(path)

    # --- The source of a move

    async def _move(self, entry: UserVolume, target: str, transfer: Transfer) -> None:
        volumes = self._volumes
        path = self._root / entry.key
        new_entry = volumes.registry.moved_entry(
            entry, target, time.time(), created=volumes.has_directory(entry.owner, entry.name)
        )
        remote = await self._peers.call(target, RECEIVE_METHOD, new_entry, CALL_TIMEOUT_S)
        try:
            await self._replicate(entry, new_entry, partial(self._send, transfer, remote))
        except BaseException:
            with trio.CancelScope(shield=True):
                try:
                    await self._peers.call(target, CANCEL_METHOD, new_entry, CALL_TIMEOUT_S)
                except (PeerError, Busy) as error:
                    log.info("cannot cancel a move on its target, where it will expire", node=target, why=str(error))
            raise
        with trio.CancelScope(shield=True):
            await volumes.commit_move(entry, new_entry)
            try:
                await self._peers.call(target, COMMIT_METHOD, new_entry, CALL_TIMEOUT_S)
            except (PeerError, Busy) as error:
                transfer.status.warnings.append(
                    as_cost(
                        f"the move is not confirmed ({error}), so {self._peers.name} retains a copy "
                        "as a separate volume"
                    )
                )
                return
            await _discard(path)

    async def _replicate(
        self, entry: UserVolume, new_entry: UserVolume, send: Callable[[bytes], Awaitable[TransferDocument]]
    ) -> None:
        """Store a complete copy on the target. Raises Conflict or PeerError if the move must not be committed."""
        if new_entry.created:
            await pack(self._root / entry.key, send)
        status = await send(b"")  # The empty chunk ends the archive.
        if status.warnings:
            raise Conflict(f"{new_entry.node} cannot store an exact copy: {status.warnings[0]}")
        current = self._volumes.registry.get(entry.owner, entry.name)
        if current is None or current.version != entry.version:
            raise Conflict("the volume was deleted or replaced during the move")

    async def _send(self, transfer: Transfer, remote: TransferDocument, chunk: bytes) -> TransferDocument:
        """Send a chunk to the target. An empty chunk ends the archive, and waits until the target has stored it."""
        offset = transfer.status.bytes
        while True:
            request = (remote.id, offset, chunk)
            status = await self._peers.call(remote.node, WRITE_METHOD, request, CALL_TIMEOUT_S)
            if status.state is TransferState.FAILED:
                raise Conflict(f"{remote.node} cannot store it: {status.error}")
            if status.state is TransferState.SUCCEEDED or (chunk and status.bytes > offset):
                transfer.status.bytes = status.bytes
                return status

    # --- The target of a move

    async def _on_receive(self, sender: str, entry: UserVolume) -> TransferDocument:

        async def work(transfer: Transfer) -> None:
            if not entry.created:
                return
            staged = await self._stage(entry.owner, staging.PARTIAL + entry.name)
            try:
                transfer.status.warnings += await unpack(staged, transfer.receiver)
                await trio.to_thread.run_sync(staging.install, staged, staging.received_path(self._root, entry))
            finally:
                await _discard(staged)

        await trio.lowlevel.checkpoint()
        self._volumes.check_quota(entry.owner)
        if self._volumes.has_directory(entry.owner, entry.name):
            raise Conflict(f"it still has an earlier copy of {entry.name}. Try again in a minute")
        with ExitStack() as locks:
            locks.enter_context(self._volumes.locked(entry.owner, entry.name, f"moved from {sender}"))
            return self._start(entry.owner, entry.name, locks, work).status

    async def _on_write(self, sender: str, request: tuple[str, int, bytes]) -> TransferDocument:
        id_, offset, chunk = request
        transfer = self.get(id_)
        await transfer.write(offset, chunk, is_last=not chunk)
        if not chunk:
            await transfer.wait()
        return transfer.status

    async def _on_cancel(self, sender: str, entry: UserVolume) -> None:
        for transfer in list(self._transfers.values()):
            if (transfer.status.owner, transfer.status.volume) == (entry.owner, entry.name):
                transfer.scope.cancel()
                await transfer.finished.wait()
        await _discard(staging.received_path(self._root, entry))

    async def _on_commit(self, sender: str, entry: UserVolume) -> None:
        await self._volumes.registry.offer([entry])
        if entry.created and not self._volumes.has_directory(entry.owner, entry.name):
            raise Conflict(f"it does not have the files of {entry.name}")
        self._volumes.measure_soon()


def _require_container_files(directory: Path) -> None:
    """Raise Conflict if a container would ignore all files in `directory`, and start from its bare image."""
    if any(directory.iterdir()) and not (directory / ROOT_LAYER).is_dir():
        raise Conflict(
            f"the files are not those of a system container, because they have no directory {ROOT_LAYER}. Use an "
            "archive from `fofoca volume export container.NAME`"
        )


def _reset_machine_id(directory: Path) -> None:
    """Empty /etc/machine-id in a clone's files, so that it generates its own. No task can change them meanwhile."""
    path = directory / ROOT_LAYER / "etc/machine-id"
    if path.is_file() and path.resolve() == directory.resolve() / path.relative_to(directory):
        os.truncate(path, 0)


async def _discard(path: Path) -> None:
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(staging.delete, staging.set_aside(path))
