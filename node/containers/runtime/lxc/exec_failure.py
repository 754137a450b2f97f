"""Diagnose why a container did not start or its command could not be executed.

Start errors come from LXC's log. If the command cannot be executed, LXC's init only exits with 255, so this module
inspects the image, including the ELF program header (PT_INTERP). It only reads, and follows symlinks only within the
image.
"""

import os
import re
import stat
import struct
from dataclasses import replace
from pathlib import Path

from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec
from node.images.archive import platforms
from node.images.stack import locate

NOT_EXECUTED = 255
NOT_EXECUTABLE = 126
NOT_FOUND = 127
"""LXC's init exits with NOT_EXECUTED if it cannot execute the command, although a command can also exit with that code.

The other two are a shell's exit codes.
"""
FIRST_SYSCTL = 70
"""The hook's exit code if it cannot set the container's first sysctl. Later sysctls use the following codes."""
HEAD_BYTES = 4_096
INTERPRETER_BYTES_MAX = 256
_MACHINES = {3: "386", 21: "ppc64le", 22: "s390x", 40: "arm", 62: "amd64", 183: "arm64", 243: "riscv64", 258: "loong64"}
"""Maps ELF e_machine values to the architecture names that images use."""
_ALSO_RUNS = {"amd64": "386", "arm64": "arm"}
REASON_LINES = 2
LOG_BYTES_MAX = 65_536
ERROR_LINE = re.compile(r"^\S+ \S+ [\d.]+ ERROR +\S+ - \S+ - (.*)$")
NOISE = (
    "Failed run an application",
    "Failed to create the network",
    "Received container state",
    "Failed to spawn container",
    "Failed to setup the container",
    "Child process failed",
)
_ELF64 = b"\x7fELF\x02\x01"
_PT_INTERP = 3
_PROGRAM_HEADER_BYTES = 56


def start_error(log: Path, sysctls: tuple[str, ...] = ()) -> str:
    """Return the first errors in LXC's log. Later errors are only consequences of them."""
    try:
        with log.open(errors="replace") as file:
            lines = file.read(LOG_BYTES_MAX).splitlines()
    except OSError:
        return ""
    errors = [match.group(1) for match in map(ERROR_LINE.match, lines) if match]
    for code, setting in enumerate(sysctls, FIRST_SYSCTL):
        if f"Script exited with status {code}" in errors:
            return (
                f"cannot set sysctl {setting}: this kernel has no such setting for a container's network, or rejects "
                "the value"
            )
    relevant = [error for error in errors if not error.startswith(NOISE)] or errors
    return "; ".join(relevant[:REASON_LINES])


def explain_exec_failure(spec: ContainerSpec | None, exit_: Exit) -> Exit:
    """Return the exit with a shell's exit code and a reason, if the image shows why the command could not run.

    Otherwise the exit is returned unchanged.
    """
    if spec is None or spec.rootfs is None or exit_.exit_code != NOT_EXECUTED:
        return exit_
    command = spec.argv[0]
    path = dict(spec.env).get("PATH", DEFAULT_PATH)
    if "/" in command:
        candidates = [command]
    else:
        candidates = [f"{path_entry}/{command}" for path_entry in path.split(":")]
    roots = (spec.rootfs, *spec.bases)
    located = (locate(roots, os.path.join(spec.workdir, candidate)) for candidate in candidates)
    files = [file for file in located if file is not None]
    if not files:
        return replace(exit_, exit_code=NOT_FOUND, error=f"command {command} was not found in the image")
    reasons = [_not_executable_reason(roots, file) for file in files]
    if all(reasons):
        return replace(exit_, exit_code=NOT_EXECUTABLE, error=f"cannot execute {command}: {reasons[0]}")
    return exit_


def _not_executable_reason(roots: tuple[Path, ...], file: Path) -> str:
    """Return the reason why the kernel cannot execute a file of the image, or "" if there is no evident reason."""
    status = file.lstat()
    if not stat.S_ISREG(status.st_mode):
        if stat.S_ISDIR(status.st_mode):
            return "it is a directory"
        return "it is not a regular file"
    if not status.st_mode & 0o111:
        return "it has no execute permission"
    with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW), "rb") as opened:
        head = opened.read(HEAD_BYTES)
    if head.startswith(b"#!") and head.partition(b"\n")[0].endswith(b"\r"):
        return "its first line has a Windows line ending (\\r\\n), so its interpreter is not found"
    if machine := _foreign_architecture(head):
        return f"it was built for {machine}, but this node is {platforms.host_platform().architecture}"
    interpreter = _script_interpreter(head) if head.startswith(b"#!") else elf_loader(head)
    if interpreter and locate(roots, interpreter) is None:
        return f"it needs {interpreter}, which is not in the image"
    return ""


def _foreign_architecture(head: bytes) -> str:
    """Return a program's architecture if this host cannot run it, and otherwise ""."""
    if not head.startswith(b"\x7fELF") or len(head) < 20:
        return ""
    is_little_endian = head[5] == 1  # EI_DATA
    (machine,) = struct.unpack_from("<H" if is_little_endian else ">H", head, 18)  # e_machine
    name = _MACHINES.get(machine, "another architecture")
    native = platforms.host_platform().architecture
    return "" if name in (native, _ALSO_RUNS.get(native)) else name


def _script_interpreter(head: bytes) -> str:
    words = head[2:INTERPRETER_BYTES_MAX].split(b"\n")[0].split()
    return os.fsdecode(words[0]) if words else ""


def elf_loader(head: bytes) -> str:
    """Return an ELF program's dynamic loader, or "" if `head` does not name one."""
    if not head.startswith(_ELF64) or len(head) < 64:
        return ""
    (table,) = struct.unpack_from("<Q", head, 32)  # e_phoff
    size, count = struct.unpack_from("<HH", head, 54)  # e_phentsize and e_phnum
    end = min(table + size * count, len(head) - _PROGRAM_HEADER_BYTES + 1)
    for start in range(table, end, size or HEAD_BYTES):
        kind, _, offset, _, _, length = struct.unpack_from("<IIQQQQ", head, start)
        if kind == _PT_INTERP and length <= INTERPRETER_BYTES_MAX:
            return os.fsdecode(head[offset : offset + length].rstrip(b"\0"))
    return ""
