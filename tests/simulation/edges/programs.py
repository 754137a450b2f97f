"""Substitutes for restic, for Caddy, for exec sessions, and for the programs that copy volumes."""

import hashlib
import io
import secrets
import shutil
import tarfile
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import trio

from node.base.errors import Conflict, NodeError, NotFound, PeerRefused
from node.containers.allocations.sessions.exec_process import ExecSession
from node.containers.runtime import session_holder
from node.features.backup.volumes.repositories import CONFIG
from node.features.backup.volumes.restic import TOP, Restic, StorageRefused
from node.features.ingress.caddy_process import SHARED_FILE, CaddyProcess
from node.host.durable_file import read_text_or_empty, write_durably
from tests.simulation.edges.process import current_host

RUN_S = 0.2


def _without_time(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.mtime = 0
    return entry


def _archive(directory: Path) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w", format=tarfile.GNU_FORMAT) as archive:
        archive.add(directory, ".", filter=_without_time)
    return content.getvalue()


def _extract(content: bytes, directory: Path) -> None:
    try:
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python lacks filters.
            archive.extractall(directory)
    except (tarfile.TarError, OSError) as error:
        raise Conflict(f"cannot extract the archive: {error}") from error


async def pack(directory: Path, send: Callable[[bytes], Awaitable[object]], advice: str = "") -> list[str]:
    await trio.sleep(RUN_S)
    await send(_archive(directory))
    return []


async def unpack(directory: Path, chunks: AsyncIterable[bytes], advice: str = "") -> list[str]:
    _extract(b"".join([chunk async for chunk in chunks]), directory)
    await flush(directory)
    return []


async def copy(source: Path, target: Path) -> None:
    _extract(_archive(source), target)
    await flush(target)


async def flush(directory: Path) -> None:
    await trio.to_thread.run_sync(current_host().disk.sync_tree, directory)


def delete(path: Path) -> None:
    if path.exists():
        shutil.rmtree(path)


async def usage_by_directory(_root: Path, **_: object) -> dict[str, int]:
    await trio.sleep(RUN_S)
    return {}


async def run_program(_command: Sequence[str], *_: object, **__: object) -> tuple[int, bytes, str]:
    """Succeed without output, in place of `sync`, `find` and the commands that precede backups."""
    await trio.sleep(RUN_S)
    return 0, b"", ""


async def size_of_files(directory: Path) -> int:
    def measure() -> int:
        statuses = [path.lstat() for path in directory.rglob("*") if not path.is_dir()]
        return sum({status.st_ino: status.st_blocks * 512 for status in statuses}.values())

    return await trio.to_thread.run_sync(measure)


async def listing_digest(volume: Path) -> str:
    await trio.sleep(RUN_S)
    return hashlib.sha256(_archive(volume)).hexdigest()


class SimulatedView:
    """A view that has a copy of every file."""

    def __init__(self, volume: Path, directory: Path) -> None:
        self._volume = volume
        self._directory = directory

    async def scan(self) -> None:
        await trio.sleep(RUN_S)
        self._scanned = _archive(self._volume)

    async def capture(self) -> int:
        await trio.sleep(2 * RUN_S)
        self._captured = _archive(self._volume)
        return int(self._captured != self._scanned)

    async def store(self, restic: Restic, live: str) -> str:
        _extract(self._captured, self._directory)
        return (await restic.store(self._directory, live)).snapshot_id


@asynccontextmanager
async def open_view(volume: Path, views: Path, *_: float) -> AsyncIterator[SimulatedView]:
    directory = views / secrets.token_hex(8)
    try:
        yield SimulatedView(volume, directory)
    finally:
        delete(directory)


class SessionHolders:
    """Holds exec sessions whose commands accept all input, print nothing and succeed."""

    def __init__(self, directory: Path) -> None:
        self._sessions = current_host().workloads.sessions.setdefault(directory, {})

    def close(self) -> None:
        """Do nothing, because sessions outlive the agent."""

    def tokens(self) -> list[str]:
        return list(self._sessions)

    async def start(self, token: str, _command: Sequence[str], session: ExecSession, _request: object) -> None:
        await trio.sleep(RUN_S)
        self._sessions[token] = session.about.encode()

    async def request(
        self, token: str, kind: bytes, first: int = 0, second: int = 0, wait_s: float = 0.0, data: bytes = b""
    ) -> tuple[int, bytes, bytes]:
        await trio.lowlevel.checkpoint()
        if token not in self._sessions:
            raise NotFound("The session does not exist or has ended.")
        match kind:
            case session_holder.METADATA:
                return 0, self._sessions[token], b""
            case session_holder.WRITE:
                return first + len(data), b"", b""
            case session_holder.END:
                self.remove_socket(token)
        return 0, b"", b""

    def remove_socket(self, token: str) -> None:
        self._sessions.pop(token, None)


class SimulatedRestic(Restic):
    """Stores the files of each snapshot as one archive in the real repository of a node. S3 is unreachable."""

    async def _execute(self, arguments: Sequence[str], mounted: Path | None) -> tuple[int, bytes, str]:
        await trio.sleep(RUN_S)
        if arguments[0] == "version":
            return 0, b"restic 0.16.0", ""
        if isinstance(self.location, str):
            return 1, b"", "Fatal: the S3 server is unreachable"
        try:
            return 0, msgspec.json.encode(await self._perform(arguments, mounted)), ""
        except PeerRefused as error:
            raise StorageRefused(f"its repository is unavailable: {error}") from error
        except NodeError as error:
            return 1, b"", f"Fatal: {error}"

    async def _open(self, *, creates: bool) -> None:
        password = hashlib.sha256(self._env["RESTIC_PASSWORD"].encode()).digest()
        if creates:
            if await self.location.size(CONFIG) is not None:
                raise Conflict("the repository already exists")
            await self._save("keys", secrets.token_hex(8))
            await self._write(CONFIG, password)
        elif await self._read(CONFIG) != password:
            raise Conflict("wrong password")

    async def _perform(self, arguments: Sequence[str], mounted: Path | None) -> object:
        await self._open(creates=arguments[0] == "init")
        match [word for word in arguments if not word.startswith("--")]:
            case ["snapshots"]:
                return [{"id": name, "tags": (await self._load(name))["tags"]} for name in await self._find("")]
            case ["backup", *_]:
                data = await self._save("data", _archive(mounted))
                snapshot = {"tags": [], "data": data, "nonce": secrets.token_hex(8)}
                return {"snapshot_id": await self._save("snapshots", snapshot)}
            case ["tag", tags, prefix]:
                for name in await self._find(prefix):
                    await self._save("snapshots", {**await self._load(name), "tags": tags.split(",")})
                    await self.location.delete(f"snapshots/{name}")
            case ["forget" | "prune", *prefixes]:
                await self._prune(prefixes)
            case ["check"]:
                for name in await self._find(""):
                    await self._read_files(name)
            case ["restore", target, prefix]:
                for name in await self._find(prefix):
                    _extract(await self._read_files(name), Path(target) / TOP)
            case [command, *_] if command not in ("init", "cat", "unlock", "rebuild-index"):
                raise NotImplementedError(f"The simulated restic lacks the command {command}.")
        return None

    async def _find(self, *prefixes: str) -> list[str]:
        return sorted(name for name in await self.location.sizes("snapshots/") if name.startswith(prefixes))

    async def _load(self, name: str) -> dict[str, Any]:
        return await self._read(f"snapshots/{name}")

    async def _read_files(self, snapshot: str) -> bytes:
        return await self._read(f"data/{(await self._load(snapshot))['data']}")

    async def _prune(self, forgotten: Sequence[str]) -> None:
        for name in await self._find(*forgotten):
            await self.location.delete(f"snapshots/{name}")
        used = {(await self._load(name))["data"] for name in await self._find("")}
        stored = set(await self.location.sizes("data/"))
        if used - stored:
            raise Conflict("packs from index missing in repo")
        for name in sorted(stored - used):
            await self.location.delete(f"data/{name}")

    async def _save(self, directory: str, value: object) -> str:
        name = hashlib.sha256(msgspec.msgpack.encode(value)).hexdigest()
        if await self.location.size(f"{directory}/{name}") is None:
            await self._write(f"{directory}/{name}", value)
        return name

    async def _read(self, name: str) -> Any:
        size_bytes = await self.location.size(name) or 0
        content = b"".join([chunk async for chunk in self.location.read(name, 0, size_bytes)])
        if not content or (name != CONFIG and not name.endswith(hashlib.sha256(content).hexdigest())):
            raise Conflict("repository contains errors")
        return msgspec.msgpack.decode(content)

    async def _write(self, name: str, value: object) -> None:
        async def chunks() -> AsyncIterator[bytes]:
            yield msgspec.msgpack.encode(value)

        await self.location.write(name, chunks())


class SimulatedCaddy(CaddyProcess):
    """Stores the configuration and the shared files, and serves no requests."""

    def is_running(self) -> bool:
        return False

    def preserves_websockets(self) -> bool:
        return True

    async def request_certificates(self, config: bytes, hosts: Sequence[str]) -> dict[str, str]:
        await trio.sleep(RUN_S)
        return dict.fromkeys(hosts, "the ACME server is unreachable")

    def apply(self, config: bytes, acme_root: str, files: Mapping[str, bytes]) -> None:
        self._storage.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            if SHARED_FILE.fullmatch(name):
                (self._storage / name).parent.mkdir(parents=True, exist_ok=True)
                write_durably(self._storage / name, content)
        if read_text_or_empty(self._config) != config.decode():
            write_durably(self._config, config)
