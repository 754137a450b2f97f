"""`fofoca cp`: copy files to and from running tasks as tar streams."""

from __future__ import annotations

import io
import os
import sys
import tarfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import click

from fofoca.transport.agents import Agents
from node.base.errors import ClientError
from node.base.plain_text import printable
from node.cli.arguments import find_task
from node.command_support import connect
from node.command_support.exec_session import ExecSession
from node.command_support.exit_codes import TASK_FAILED, CommandError
from scheduler.model.formatting import abbreviate_list

BLOCK_BYTES = 64 * 1024


@click.command()
@click.argument("source")
@click.argument("target")
@connect.connection_options
def cp(source: str, target: str) -> None:
    """Copy a file or directory to or from a running task. Use `-` for a tar stream on standard input or output.

    If TARGET is a directory, the copy is created inside it. Otherwise the copy is named TARGET. Local owners are not
    preserved, but a tar on standard input keeps its numeric owners. Symbolic links that point outside the copied
    directory are not copied from the task.

    \b
    fofoca cp notes.txt 12001:/tmp/
    fofoca cp 12001.3:/var/log logs
    fofoca cp 12001:/data - | tar tv
    """
    agents = connect.agents()
    remote_source, remote_target = _parse_task_path(agents, source), _parse_task_path(agents, target)
    if (remote_source is None) == (remote_target is None):
        raise CommandError(
            "Exactly one of SOURCE and TARGET must be a path in a task: ID:/PATH, ID.INDEX:/PATH or SERVICE:/PATH."
        )
    job, index, path = cast(tuple[int, int, str], remote_source or remote_target)
    request = {"copy": "get" if remote_source else "put", "path": path, "task": index}
    if remote_target and source != "-" and not os.path.lexists(source):
        raise CommandError(f"Cannot copy {source}: no such file or directory.")
    session = ExecSession(agents, job, request)
    try:
        _get(session, target) if remote_source else put(session, source)
    finally:
        session.close()


def _parse_task_path(agents: Agents, text: str) -> tuple[int, int, str] | None:
    name, colon, path = text.partition(":")
    if not colon or not path.startswith("/"):
        return None
    return (*find_task(agents, name), path)


def put(session: ExecSession, source: str, archive_name: str = "") -> None:
    """Copy `source` into a task under the name `archive_name`, which defaults to the source's own name."""
    if source == "-":
        session.feed(lambda size: os.read(sys.stdin.fileno(), size))
        finish(session, lambda _data: None)
        return
    reader, writer = os.pipe()
    tar_writer = TarWriter(source, archive_name or os.path.basename(os.path.abspath(source)), writer)

    def read(size: int) -> bytes:
        chunk = os.read(reader, size)
        if not chunk and tar_writer.failed is not None:
            session.close()  # otherwise a truncated copy would look complete
            raise OSError(str(tar_writer.failed))
        return chunk

    session.feed(read)
    try:
        finish(session, lambda _data: None)
    except (OSError, ClientError):
        if tar_writer.failed is None:
            raise
    if tar_writer.failed is not None:
        raise CommandError(f"Cannot copy all of {source}: {tar_writer.failed}.", TASK_FAILED)


class TarWriter(threading.Thread):
    """A thread that writes a file or directory to a pipe as a tar stream.

    On error, it sets `failed` before it closes the pipe.
    """

    def __init__(self, source: str, archive_name: str, writer: int) -> None:
        super().__init__(daemon=True)
        self._source = source
        self._archive_name = archive_name
        self._writer = writer
        self.failed: Exception | None = None
        self.start()

    def run(self) -> None:
        with os.fdopen(self._writer, "wb") as pipe:
            try:
                with tarfile.open(fileobj=pipe, mode="w|", bufsize=BLOCK_BYTES) as tar:
                    tar.add(self._source, arcname=self._archive_name, filter=_reset_owner)
            except (OSError, tarfile.TarError) as error:
                self.failed = error


def _reset_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Make the entry owned by root inside the task, regardless of its local owner.

    The set-ID bits and the write access of other users are removed, because they were meant for the local owner.
    """
    entry.mode &= 0o755
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def _get(session: ExecSession, target: str) -> None:
    session.end_input()
    if target == "-":
        finish(session, sys.stdout.buffer.write)
        sys.stdout.buffer.flush()
        return
    reader, writer = os.pipe()
    extractor = TarExtractor(reader, Path(target))
    with os.fdopen(writer, "wb") as pipe:
        finish(session, pipe.write)
    extractor.join()
    if extractor.failed is not None:
        raise CommandError(f"{target}: {extractor.failed}", TASK_FAILED)
    if extractor.skipped_links:
        links = abbreviate_list(extractor.skipped_links, 1)
        click.echo(f"fofoca: Skipped links that point outside the copied directory: {printable(links)}", err=True)
    if extractor.skipped_pipes:
        click.echo(f"fofoca: Skipped named pipes: {printable(abbreviate_list(extractor.skipped_pipes, 1))}", err=True)


class TarExtractor(threading.Thread):
    """A thread that extracts an untrusted tar stream from a task.

    It never writes outside the target, creates devices, or restores owners or set-ID bits.
    """

    def __init__(self, reader: int, target: Path) -> None:
        super().__init__(daemon=True)
        self._reader = reader
        self._target = target
        self.failed: Exception | None = None
        self.skipped_links: list[str] = []
        """Symbolic links that point outside the copy. On this host they would dangle or refer to a different file."""
        self.skipped_pipes: list[str] = []
        self.start()

    def run(self) -> None:
        with os.fdopen(self._reader, "rb") as pipe:
            try:
                self._unpack(pipe)
            except tarfile.ReadError as error:
                self.failed = None if "empty" in str(error) else error
            except (OSError, tarfile.TarError) as error:
                self.failed = error
            while pipe.read(BLOCK_BYTES):
                pass

    def _unpack(self, pipe: io.BufferedReader) -> None:
        directory, name = (self._target, "") if self._target.is_dir() else (self._target.parent, self._target.name)
        links: list[tarfile.TarInfo] = []
        with tarfile.open(fileobj=pipe, mode="r|", bufsize=BLOCK_BYTES) as tar:
            for entry in tar:
                if name:
                    _, slash, below = entry.name.partition("/")
                    entry.name = name + slash + below
                    if entry.islnk():
                        entry.linkname = name + "/" + entry.linkname.partition("/")[2]
                if entry.issym():
                    links.append(entry)
                elif entry.isfifo():
                    self.skipped_pipes.append(entry.name)
                elif hasattr(tarfile, "data_filter"):
                    tar.extract(entry, directory, filter="data")
                else:
                    _extract(tar, entry, directory)
        for step in (_link, _unlink_if_escaping):  # a later link can make an earlier one escape
            for link in links:
                try:
                    step(link, directory)
                except PathEscapeError:
                    self.skipped_links.append(link.name)


class PathEscapeError(tarfile.TarError):
    """A path or link in the archive points outside the target directory."""


def _extract(tar: tarfile.TarFile, entry: tarfile.TarInfo, directory: Path) -> None:
    """Extract an entry safely on Python versions before 3.11.4, which have no extraction filters."""
    if not (entry.isreg() or entry.isdir() or entry.islnk()):
        raise tarfile.TarError(f"{entry.name} is a device or a pipe, which cannot be copied.")
    _require_inside(directory, entry.name, entry.name)
    if entry.islnk():
        _require_inside(directory, entry.linkname, entry.name)
    entry.mode = entry.mode & 0o755 | (0o700 if entry.isdir() else 0o600)
    entry.uid, entry.gid, entry.uname, entry.gname = os.geteuid(), os.getegid(), "", ""
    tar.extract(entry, directory)


def _link(entry: tarfile.TarInfo, directory: Path) -> None:
    """Create a symbolic link. Links are created last, so that no file is written through them."""
    _require_inside(directory, entry.name, entry.name)
    _require_inside(directory, os.path.join(os.path.dirname(entry.name), entry.linkname), entry.name)
    path = directory / entry.name
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.is_symlink() or path.is_file():
        path.unlink()
    path.symlink_to(entry.linkname)


def _unlink_if_escaping(entry: tarfile.TarInfo, directory: Path) -> None:
    path = directory / entry.name
    if path.is_symlink():
        try:
            _require_inside(directory, entry.name, entry.name)
        except PathEscapeError:
            path.unlink()
            raise


def _require_inside(directory: Path, name: str, entry: str) -> None:
    if os.path.isabs(name) or not Path(os.path.realpath(directory / name)).is_relative_to(os.path.realpath(directory)):
        raise PathEscapeError(f"{entry} points outside the target directory.")


def finish(session: ExecSession, on_stdout: Callable[[bytes], Any]) -> None:
    """Wait until a copy is complete. Raises CommandError if it fails."""
    stderr = b""
    for out, err, code in session.output():
        on_stdout(out)
        stderr += err
        if code:
            text = stderr.decode(errors="replace").strip().splitlines()
            raise CommandError(text[-1] if text else f"The copy failed with exit code {code}.", TASK_FAILED)
