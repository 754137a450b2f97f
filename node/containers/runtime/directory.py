"""A container's directory, which holds the files that the agent and the container's supervisor share.

This module defines the names, formats and atomicity of these files:

    spec        The ContainerSpec as JSON, written by the agent. The supervisor holds a
                flock on it from before its first instruction until it exits.
    changed     The spec after a change of limits, if any. For a task that has left a
                range, this is the only spec.
    orders      The supervisor's directives as "key value" lines, written before the start:
                when to stop the container and which cgroups to create.
    command     The command to run, if the task uses a warm container (lxc/warm_containers.py).
    supervisor  The supervisor's pid, and the boot that the pid belongs to.
    running     Written when the command is executed.
    stop        A request to stop, with the grace period in ms.
    lease       The lease deadline in ms of CLOCK_BOOTTIME.
    signal      A request to send a signal. The supervisor removes it when done.
    time_limit  A new time limit in ms from the start. The supervisor removes it when done.
    exit        How the container exited. It never changes once written.
    stdout, stdout.OFFSET, reader.stdout, stderr, ...   See logs.py.

SIGHUP makes the supervisor read `stop`, `lease`, `signal` and `time_limit`. SIGTERM means that the host is shutting
down: the supervisor stops the container gracefully and records it as lost. SIGUSR1 ends the input of a command
with `stdin_open`.

The existence of `supervisor`, `running` and `exit` is itself a signal. The supervisor therefore writes each under its
name with a leading dot, possibly overwriting an old file, and then renames it. `exit` is not synced, because a power
loss also kills the container, and its home node then starts a new attempt.
"""

import errno
import fcntl
import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec
from node.host.boot import boot_id
from node.host.durable_file import write_all

EXIT_BYTES_MAX = 1024
FIELDS_BYTES_MAX = 16 * 1024
REMOVED_SUFFIX = ".removed"
SIGNAL_EXIT_BASE = 128
"""As in a shell, a command that a signal killed has this exit code plus the signal's number."""
SIGNAL_MAX = 64


class ContainerDirectory:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.name = path.name

    def exists(self) -> bool:
        return os.path.isdir(self.path)

    def create(self, spec: ContainerSpec, spare: Path | None = None) -> None:
        """Create the directory, or reuse the `spare` directory (see directory_pool.py).

        Raises FileExistsError if the directory exists, and OSError on other failures.
        """
        if spare is None:
            self.path.mkdir()
            self._write_initial_files(spec)
        elif self.exists():
            raise FileExistsError(self.path)
        else:
            ContainerDirectory(spare)._write_initial_files(spec)
            os.rename(spare, self.path)
        # Allow a container's root user only to traverse it, regardless of the agent's umask and the spare's mode.
        self.path.chmod(0o711)

    def _write_initial_files(self, spec: ContainerSpec) -> None:
        self.write_in_place(".exit", b" " * EXIT_BYTES_MAX)  # reserve space in case the disk fills up
        self.write_in_place("spec", msgspec.json.encode(spec, enc_hook=str))

    def write_in_place(self, name: str, content: bytes) -> None:
        """Write a file non-atomically. Use this only for files that are not read before the agent's next step.

        An earlier container's file is overwritten in place, because a file that is truncated to zero is flushed to disk
        when it is closed.
        """
        descriptor = os.open(f"{self.path}/{name}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            write_all(descriptor, content)
            os.ftruncate(descriptor, len(content))
        finally:
            os.close(descriptor)

    def write(self, name: str, content: bytes) -> None:
        """Write a file atomically."""
        temporary = self.path / f".{name}.new"
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            write_all(descriptor, content)
        finally:
            os.close(descriptor)
        temporary.replace(self.path / name)

    def write_directives(self, directives: Iterable[tuple[str, object]], name: str = "orders") -> None:
        self.write_in_place(name, "".join(f"{key} {value}\n" for key, value in directives).encode())

    def write_updated_spec(self, spec: ContainerSpec) -> None:
        """Write an updated spec to a separate file, because the original file holds the lock."""
        self.write("changed", msgspec.json.encode(spec, enc_hook=str))

    def spec(self) -> ContainerSpec | None:
        for name in ("changed", "spec"):
            with suppress(OSError, msgspec.MsgspecError, ValueError):
                return msgspec.json.decode((self.path / name).read_bytes(), type=ContainerSpec, dec_hook=_path)
        return None

    def exit(self) -> Exit | None:
        fields = self._fields("exit")
        return parse_exit(fields) if fields.get("ended_unix_ms") else None

    def write_exit(self, exit_: Exit) -> None:
        """Record an exit that the supervisor could not record. An existing exit is not replaced."""
        if self.exit() is not None:
            return
        fields = {
            "exit_code": -1 if exit_.exit_code is None else exit_.exit_code,
            "started_unix_ms": int((exit_.started_unix_s or 0) * 1000),
            "ended_unix_ms": int((exit_.ended_unix_s or time.time()) * 1000),
            "error": (exit_.error or "").replace("\n", " "),
        }
        self.write("exit", "".join(f"{key} {value}\n" for key, value in fields.items()).encode())

    def started_unix_s(self) -> float | None:
        text = self._fields("running").get("started_unix_ms")
        return int(text) / 1000 if text else None

    def recorded_usage(self) -> tuple[int, ...]:
        """Return the CPU nanoseconds of earlier tasks in the same container, and this task's peak and OOM kills."""
        fields = self._fields("running")
        return tuple(int(fields.get(name, 0)) for name in ("former_cpu_ns", "memory_peak_bytes", "oom_kills"))

    def write_lease(self, deadline_ms: int) -> None:
        """Write the lease deadline. If the disk is full, overwrite the old one in place, which has the same length."""
        text = b"%020d" % deadline_ms
        try:
            self.write("lease", text)
        except OSError:
            if self.lease_deadline_ms() is None:
                raise
            descriptor = os.open(self.path / "lease", os.O_WRONLY | os.O_CLOEXEC)
            try:
                write_all(descriptor, text)
            finally:
                os.close(descriptor)

    def lease_deadline_ms(self) -> int | None:
        with suppress(FileNotFoundError, ValueError):
            return int((self.path / "lease").read_text())
        return None

    def supervisor_pid(self) -> int | None:
        """Return the supervisor's pid, or None if it has not been written or belongs to an earlier boot.

        The pid refers to a live supervisor only while `is_locked` is true.
        """
        fields = self._fields("supervisor")
        if fields.get("boot") == boot_id() and "pid" in fields:
            return int(fields["pid"])
        return None

    def had_supervisor(self) -> bool:
        return (self.path / "supervisor").exists()

    def is_from_this_boot(self) -> bool:
        return self._fields("supervisor").get("boot") in (None, boot_id())

    def lock(self) -> int:
        """Return a locked descriptor to pass to the supervisor.

        Raises BlockingIOError if a supervisor already exists.
        """
        descriptor = os.open(f"{self.path}/spec", os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def is_locked(self) -> bool:
        """Return whether a supervisor is running or starting.

        The check uses a shared lock, so checks can be concurrent.
        """
        try:
            descriptor = os.open(f"{self.path}/spec", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(descriptor)
        return False

    def discard(self) -> None:
        """Remove the directory. It is renamed first, so that an interrupted removal can be recognized."""
        trash = self.path.with_name(f".{self.name}{REMOVED_SUFFIX}")
        with suppress(FileNotFoundError):
            try:
                self.path.rename(trash)
            except OSError as error:
                if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                    raise
                shutil.rmtree(trash, ignore_errors=True)
                self.path.rename(trash)
            _remove(trash)

    def _fields(self, name: str) -> dict[str, str]:
        try:
            descriptor = os.open(f"{self.path}/{name}", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError, NotADirectoryError:
            return {}
        try:
            text = os.read(descriptor, FIELDS_BYTES_MAX).decode(errors="replace")
        finally:
            os.close(descriptor)
        fields = {}
        for line in text.splitlines():
            key, _, value = line.partition(" ")
            fields[key] = value
        return fields


def _remove(path: Path) -> None:
    """Remove a container's directory.

    Subdirectories may hold untrusted files, so they go through the safe but slow `shutil.rmtree`.
    """
    with os.scandir(path) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path)
            else:
                os.unlink(entry.path)
    path.rmdir()


def strip_removal_marker(name: str) -> str:
    """Return a container's name without the prefix and suffix that mark its directory for deletion."""
    return name.removeprefix(".").removesuffix(REMOVED_SUFFIX)


def all_directories(root: Path) -> list[ContainerDirectory]:
    """Return every container's directory below the root, sorted by name."""
    entries = (entry for entry in sorted(root.iterdir()) if not entry.name.startswith("."))
    return [ContainerDirectory(entry) for entry in entries if entry.is_dir()]


def finish_removals(root: Path) -> None:
    """Delete the directories below the root whose removal was interrupted."""
    for entry in root.iterdir():
        if entry.name.endswith(REMOVED_SUFFIX):
            shutil.rmtree(entry, ignore_errors=True)


def parse_exit(fields: dict[str, str]) -> Exit:
    def number(key: str) -> int:
        text = fields.get(key, "0")
        return int(text) if text.lstrip("-").isdigit() else 0

    code = number("exit_code")
    started_unix_ms = number("started_unix_ms")
    has_output_sizes = "stdout_bytes" in fields
    was_signalled = SIGNAL_EXIT_BASE < code <= SIGNAL_EXIT_BASE + SIGNAL_MAX and not number("exited")
    exit_code = code if started_unix_ms and code >= 0 else None
    exit_signal = code - SIGNAL_EXIT_BASE if started_unix_ms and was_signalled else None
    started_unix_s = started_unix_ms / 1000 if started_unix_ms else None
    written = (number("stdout_bytes"), number("stderr_bytes")) if has_output_sizes else None
    return Exit(
        exit_code=exit_code,
        signal=exit_signal,
        oom_killed=number("oom_killed") > 0,
        killed_for_others=number("killed_for_others") > 0,
        timed_out=number("timed_out") > 0,
        lease_expired=number("lease_expired") > 0,
        node_fault=number("node_fault") > 0,
        launch_failed=number("launch_failed") > 0,
        memory_peak_bytes=max(0, number("memory_peak_bytes")),
        cpu_ns=max(0, number("cpu_ns")),
        system_ns=number("system_ns") if fields.get("system_ns", "").isdecimal() else None,
        started_unix_s=started_unix_s,
        ended_unix_s=number("ended_unix_ms") / 1000,
        error=fields.get("error") or None,
        written=written,
        output_lost=number("output_lost") > 0,
        result=fields.get("result", ""),
    )


def _path(kind: type, value: str) -> Path:
    assert kind is Path, "Path is the only type that JSON cannot represent"
    return Path(value)
