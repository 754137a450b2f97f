"""The differences between Linux, macOS and Windows that affect a client.

Every command loads this module, so it imports other modules only on use.
"""

import errno
import os
import stat
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import pairwise
lazy import _winapi
lazy import ctypes
lazy import fcntl
lazy import glob
lazy import msvcrt
lazy import pwd
lazy import select
lazy import shutil
lazy import signal
lazy import subprocess
lazy import termios
lazy import threading
lazy import tty
lazy from _socket import socket

lazy from fofoca.errors import ClientError

IS_LINUX = sys.platform == "linux"
IS_WINDOWS = sys.platform == "win32"
PRIVATE_DIRECTORIES = ("/tmp", "/run", "/dev/shm")  # noqa: S108 (names only, never written to)
"""The directories of which each job has its own empty copy."""
SYSTEM_VARIABLES = "HOME LC_CTYPE OLDPWD PATH PWD PYTHONHOME PYTHONPATH SHELL TEMP TMP TMPDIR VIRTUAL_ENV"
"""The variables whose values on macOS and Windows are wrong on Linux."""
INTERRUPT_CHECK_S = 0.25
"""On Windows, Ctrl-C does not interrupt a wait, so long waits consist of steps of this length."""
_JUNCTION = 0xA0000003
_CONSOLE_KEYS = 0x200
_CONSOLE_ESCAPES = 0x4


def is_in_private_directory(path: str) -> bool:
    return path.startswith(tuple(f"{directory}/" for directory in PRIVATE_DIRECTORIES))


# --- The process


def require_linux(action: str, *, or_macos: bool = False) -> None:
    """Raise ClientError on another system. The layer test lets the code after this call use Linux's own functions."""
    if IS_WINDOWS or not (IS_LINUX or or_macos):
        system = "Windows" if IS_WINDOWS else "macOS"
        raise ClientError(f"{action} does not work on {system}. Run it on a Linux host.")


def user_id() -> int:
    """Return the effective user ID, or -1 on Windows."""
    if sys.platform == "win32":
        return -1
    return os.geteuid()


def user_name() -> str:
    if sys.platform == "win32":
        return os.environ.get("USERNAME", "")
    else:
        return pwd.getpwuid(os.getuid()).pw_name


def current_umask() -> int:
    """Return the umask. Without /proc, reading it requires setting it temporarily, which affects other threads."""
    if IS_WINDOWS:
        return 0o022
    with suppress(OSError), open("/proc/self/status", "rb") as file:
        for line in file:
            if line.startswith(b"Umask:"):
                return int(line.split()[1], 8)
    mask = os.umask(0o077)
    os.umask(mask)
    return mask


def exportable(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the local variables that a job can inherit."""
    omitted = () if IS_LINUX else SYSTEM_VARIABLES.split()
    return {name: value for name, value in variables.items() if name not in omitted}


def known_signals(*names: str) -> dict[int, str]:
    """Return those of these signals that the system has, by their numbers."""
    return {getattr(signal, f"SIG{name}"): name for name in names if hasattr(signal, f"SIG{name}")}


def signal_main_thread(number: int) -> None:
    if sys.platform == "win32":
        signal.raise_signal(number)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def receive(connection: socket, size: int) -> bytes:
    """Receive from a socket that has a timeout, so that Ctrl-C can interrupt the wait."""
    timeout_s = connection.gettimeout() if IS_WINDOWS else None
    if timeout_s is None:
        return connection.recv(size)
    deadline_s = time.monotonic() + timeout_s
    connection.settimeout(min(timeout_s, INTERRUPT_CHECK_S))
    try:
        while time.monotonic() < deadline_s:
            with suppress(TimeoutError):
                return connection.recv(size)
        return connection.recv(size)
    finally:
        connection.settimeout(timeout_s)


# --- Files


def linux_path(path: str) -> str:
    r"""Return a local path in Linux's syntax. On Windows, `C:\data\a.csv` becomes `/c/data/a.csv`."""
    if not IS_WINDOWS:
        return path
    path = path.removeprefix("\\\\?\\").replace("\\", "/")
    return f"/{path[0].lower()}{path[2:]}" if has_drive(path) else path


def has_drive(text: str) -> bool:
    return IS_WINDOWS and text[:1].isalpha() and text[1:3] in (":/", ":\\")


def file_status(path: str | os.PathLike[str]) -> os.stat_result:
    """Return `os.lstat(path)` with the type and mode that the path should have on Linux.

    Windows has no modes, so its scripts and Linux programs count as executable. A junction counts as a link.
    """
    status = os.lstat(path)
    if not IS_WINDOWS:
        return status
    kind = stat.S_IFLNK if getattr(status, "st_reparse_tag", 0) == _JUNCTION else stat.S_IFMT(status.st_mode)
    mode = 0o644 if kind == stat.S_IFREG else 0o755
    if kind == stat.S_IFREG:
        with suppress(PermissionError), open(path, "rb") as file:  # A caller that needs the content reports this.
            mode = 0o755 if file.read(4).startswith((b"#!", b"\x7fELF")) else mode
    return with_mode(status, kind | mode)


def with_mode(status: os.stat_result, mode: int) -> os.stat_result:
    times = {name: getattr(status, name) for name in ("st_mtime", "st_mtime_ns", "st_ctime_ns")}
    return os.stat_result((mode, *status[1:]), times)


def set_mode(path: str | os.PathLike[str], mode: int) -> None:
    """Change a mode, except on Windows, where a read-only file could be neither replaced nor deleted."""
    if not IS_WINDOWS:
        os.chmod(path, mode)


def is_link(path: str | os.PathLike[str]) -> bool:
    return os.path.islink(path) or (IS_WINDOWS and os.path.isdir(path) and stat.S_ISLNK(file_status(path).st_mode))


def is_locked(path: str | os.PathLike[str]) -> bool:
    """Return whether Windows refuses to replace a file, because it is read-only or another program has it open."""
    if not (IS_WINDOWS and os.path.isfile(path)):
        return False
    try:
        os.rename(path, path)
    except PermissionError:
        return True
    return not os.access(path, os.W_OK)


def lock_file(descriptor: int) -> None:
    """Wait for an exclusive lock on a file, which lasts until the descriptor is closed. Raises OSError."""
    if sys.platform == "win32":
        while True:
            with suppress(PermissionError):
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
                return
            time.sleep(0.1)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX)


def open_files() -> dict[str, bool]:
    """Return the paths that this user's processes have open, and whether each is open for writing.

    The result is empty on Windows, where such files are locked.
    """
    paths: dict[str, bool] = {}
    if IS_LINUX:
        for link in glob.iglob("/proc/[0-9]*/fd/*"):
            with suppress(OSError):  # The process has closed the file or exited.
                path = os.readlink(link)
                paths[path] = paths.get(path, False) or bool(os.lstat(link).st_mode & stat.S_IWUSR)
    elif program := shutil.which("lsof", path=f"{os.defpath}:/usr/sbin"):
        listing = subprocess.run([program, "-wnPl", "-Fan", f"-u{user_id()}"], capture_output=True, check=False)
        lines = os.fsdecode(listing.stdout).split("\n")
        for access, name in pairwise(lines):
            if access.startswith("a") and name.startswith("n/"):
                paths[name[1:]] = paths.get(name[1:], False) or access in ("aw", "au")
    return paths


# --- Standard streams and the terminal


def prepare_streams() -> None:
    """On Windows, write UTF-8 with Linux's line endings, and let the console interpret escape sequences."""
    if sys.platform == "win32":
        for descriptor, stream in enumerate((sys.stdout, sys.stderr), 1):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace", newline="\n")  # type: ignore[union-attr]
            _set_console_mode(descriptor, keep=~0, add=_CONSOLE_ESCAPES)


def read_some(descriptor: int, size: int) -> bytes:
    """Like `os.read`, but wait if the descriptor is not blocking, and return UTF-8 from a Windows console."""
    if IS_WINDOWS:
        with open(descriptor, "rb", buffering=0, closefd=False) as file:
            return file.read(size)
    while True:
        try:
            return os.read(descriptor, size)
        except BlockingIOError:
            select.select([descriptor], [], [])


def write_some(descriptor: int, data: memoryview) -> int:
    """Like `os.write`, but wait if the descriptor is not blocking, and pass UTF-8 to a Windows console."""
    if IS_WINDOWS:
        with open(descriptor, "wb", buffering=0, closefd=False) as file:
            return file.write(data)
    try:
        return os.write(descriptor, data)
    except BlockingIOError:
        select.select([], [descriptor], [])
        return 0


def enlarge_pipe(descriptor: int, size_bytes: int) -> None:
    """Let one read return more data, if the descriptor is a pipe and the kernel allows it."""
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size_bytes)


def may_have_data(descriptor: int) -> bool:
    """Return whether a descriptor is neither a terminal nor at its end, without reading it. Raises OSError."""
    status = os.fstat(descriptor)
    if os.isatty(descriptor) or (not IS_WINDOWS and os.path.samestat(status, os.stat(os.devnull))):
        return False
    if sys.platform == "win32":
        return True
    if stat.S_ISCHR(status.st_mode):
        return True
    if stat.S_ISREG(status.st_mode):  # The files of /proc have no size.
        return bool(os.pread(descriptor, 1, os.lseek(descriptor, 0, os.SEEK_CUR)))
    is_readable = bool(select.select([descriptor], [], [], 0)[0])
    return not is_readable or has_unread_data(descriptor)


def has_unread_data(descriptor: int) -> bool:
    """Return whether a pipe or a file has data, without reading it. Raises OSError."""
    status = os.fstat(descriptor)
    if not (stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode)):
        return stat.S_ISREG(status.st_mode) and os.lseek(descriptor, 0, os.SEEK_CUR) < status.st_size
    if sys.platform == "win32":
        return bool(_winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))[0])
    else:
        return any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))


def is_closed_pipe(error: OSError) -> bool:
    return isinstance(error, BrokenPipeError) or (IS_WINDOWS and error.errno == errno.EINVAL and not error.filename)


def is_in_foreground(terminal: int) -> bool:
    """Return False in a background job, which reading from the terminal would suspend."""
    if sys.platform != "win32":
        with suppress(OSError):  # It is not the controlling terminal, so there is no job control.
            return os.tcgetpgrp(terminal) == os.getpgrp()
    return True


@contextmanager
def single_keys(terminal: int, *, with_ctrl_c: bool) -> Iterator[None]:
    """Let a terminal deliver each key at once and without an echo, optionally even Ctrl-C."""
    if sys.platform == "win32":
        mode = _set_console_mode(terminal, keep=0 if with_ctrl_c else 1, add=_CONSOLE_KEYS)
        try:
            yield
        finally:
            _set_console_mode(terminal, keep=0, add=mode)
    else:
        attributes = termios.tcgetattr(terminal)
        set_mode = tty.setraw if with_ctrl_c else tty.setcbreak
        set_mode(terminal, termios.TCSANOW)  # The default would discard what was typed ahead.
        try:
            yield
        finally:
            with suppress(termios.error):  # The terminal may have been closed.
                termios.tcsetattr(terminal, termios.TCSADRAIN, attributes)


def read_keys(terminal: int, timeout_s: float) -> bytes | None:
    """Return the next keys, b"" if the terminal was closed, or None after the timeout."""
    if sys.platform == "win32":
        time.sleep(0 if msvcrt.kbhit() else timeout_s)
        return msvcrt.getch() if msvcrt.kbhit() else None
    else:
        readable, _, _ = select.select([terminal], [], [], timeout_s)
        return os.read(terminal, 1024) if readable else None


if sys.platform == "win32":

    def _set_console_mode(descriptor: int, *, keep: int, add: int) -> int:
        """Change the flags of a console, and return the previous ones. Other streams stay unchanged."""
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))
        mode = ctypes.c_uint32()
        if ctypes.windll.kernel32.GetConsoleMode(handle, ctypes.byref(mode)):
            ctypes.windll.kernel32.SetConsoleMode(handle, mode.value & keep | add)
        return mode.value
