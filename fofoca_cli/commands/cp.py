"""`fofoca job cp`: copy files to and from running tasks as tar streams."""

import contextlib
import io
import os
import sys
import tarfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import click

from fofoca.documents import ExecBody
from fofoca.local_system import IS_WINDOWS, file_status, has_drive
from fofoca.result_names import ResultNames
from fofoca.tar.extraction import PathEscapeError, copy_into, decode_path, path_inside, rename_top
from fofoca.tar.members import ArchiveMember, EntryKind, TarError, format_name
from fofoca.tar.reader import TarReader
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import as_advice
from fofoca_cli.arguments import find_task
from fofoca_cli.support import connect
from fofoca_cli.support.exec_session import ExecSession
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.errors import ClientError
from node.base.plain_text import printable
from scheduler.model.formatting import abbreviate_list

BLOCK_BYTES = 64 * 1024
PATH_BYTES_MAX = 4096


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
    fofoca job cp notes.txt 12001:/tmp/
    fofoca job cp 12001.3:/var/log logs
    fofoca job cp 12001:/data - | tar tv
    """
    agents = connect.agents()
    remote_source = _parse_task_path(agents, source)
    remote_target = _parse_task_path(agents, target)
    if (remote_source is None) == (remote_target is None):
        raise CommandError(
            "Exactly one of SOURCE and TARGET must be a path in a task: ID:/PATH, ID.INDEX:/PATH or SERVICE:/PATH."
        )
    job, index, path = cast(tuple[int, int, str], remote_source or remote_target)
    request: ExecBody = {"copy": "get" if remote_source else "put", "path": path, "task": index}
    if remote_target and source != "-" and not os.path.lexists(source):
        raise CommandError(f"Cannot copy {source}: no such file or directory.")
    session = ExecSession(agents, job, request)
    try:
        if remote_source:
            _get(session, target)
        else:
            put(session, source)
    finally:
        session.close()


def _parse_task_path(agents: Agents, text: str) -> tuple[int, int, str] | None:
    name, colon, path = text.partition(":")
    if not colon or not path.startswith("/") or has_drive(text):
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
    except OSError, ClientError:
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
                    tar.add(self._source, arcname=self._archive_name, filter=self._reset_owner)
            except (OSError, tarfile.TarError) as error:
                self.failed = error

    def _reset_owner(self, entry: tarfile.TarInfo) -> tarfile.TarInfo:
        """Make the entry owned by root inside the task, regardless of its local owner.

        The set-ID bits and the write access of other users are removed, because they were meant for the local owner.
        """
        path = self._source + entry.name.removeprefix(self._archive_name)
        entry.mode = file_status(path).st_mode & 0o755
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
    for warning in extractor.warnings:
        print_warning(as_advice(warning))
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
        self.warnings: list[str] = []
        self.start()

    def run(self) -> None:
        with os.fdopen(self._reader, "rb") as pipe:
            try:
                if pipe.peek(1):  # The stream is empty if the task could not read the source.
                    self._unpack(pipe)
            except (OSError, TarError) as error:
                self.failed = error
            while pipe.read(BLOCK_BYTES):  # Drain the pipe, so that its writer can finish.
                pass

    def _unpack(self, pipe: io.BufferedReader) -> None:
        target = Path(os.path.realpath(self._target))
        if target.is_dir():
            directory, name = str(target), ""
        else:
            directory, name = str(target.parent), target.name
        links: list[ArchiveMember] = []
        names = ResultNames(directory, chosen=name)
        for member in TarReader(pipe).members():
            if name:
                rename_top(member, name)
            is_link = member.kind is EntryKind.SYMLINK
            member.name = os.fsencode(names.local(decode_path(member.name), is_link=is_link))
            if member.kind is EntryKind.HARD_LINK:
                member.target = os.fsencode(names.local(decode_path(member.target)))
            if is_link and not IS_WINDOWS:
                links.append(_checked_link(member))
            elif member.kind is EntryKind.FIFO:
                self.skipped_pipes.append(decode_path(member.name))
            elif member.kind in (EntryKind.CHARACTER_DEVICE, EntryKind.BLOCK_DEVICE):
                raise TarError(f"{format_name(member.name)} is a device, which cannot be copied.")
            else:
                copy_into(directory, member, _set_attributes)
        self.warnings = names.warnings()
        for step in (_link, _unlink_if_escaping):  # a later link can make an earlier one escape
            for link in links:
                try:
                    step(link, directory)
                except PathEscapeError:
                    self.skipped_links.append(decode_path(link.name))


def _set_attributes(path: str, member: ArchiveMember) -> None:
    if not os.path.islink(path):
        with contextlib.suppress(PermissionError, OverflowError):  # another user's file, or an impossible time
            os.chmod(path, member.mode & 0o755 | 0o600)
            os.utime(path, ns=(member.mtime_ns, member.mtime_ns))


def _checked_link(member: ArchiveMember) -> ArchiveMember:
    """Return only the name and target of a link, which stay in memory until the end of the copy."""
    if max(len(member.name), len(member.target)) > PATH_BYTES_MAX:
        raise TarError(f"The name or target of the link {format_name(member.name)} is too long.")
    return ArchiveMember(member.name, member.kind, target=member.target)


def _link(link: ArchiveMember, directory: str) -> None:
    """Create a symbolic link. Links are created last, so that no file is written through them."""
    if link.target.startswith(b"/"):
        raise PathEscapeError(format_name(link.name))
    path_inside(directory, os.path.join(os.path.dirname(link.name), link.target))  # raises if the target is outside
    copy_into(directory, link, _set_attributes)


def _unlink_if_escaping(link: ArchiveMember, directory: str) -> None:
    path = path_inside(directory, link.name, follow=False)
    if os.path.islink(path) and os.readlink(path) == decode_path(link.target):
        try:
            path_inside(directory, link.name)
        except PathEscapeError:
            os.unlink(path)
            raise


def finish(session: ExecSession, on_stdout: Callable[[bytes], Any]) -> None:
    """Wait until a copy is complete. Raises CommandError if it fails."""
    stderr = b""
    for out, err, code in session.output():
        on_stdout(out)
        stderr += err
        if code:
            lines = stderr.decode(errors="replace").strip().splitlines()
            message = lines[-1] if lines else f"The copy failed with exit code {code}."
            raise CommandError(message, TASK_FAILED)
