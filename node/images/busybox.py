"""Build the lab's image without a download, from a static busybox and a symlink for each of its commands.

Hosts with the same busybox build the same image, with the same digest.
"""

import os
import shutil
import struct
import subprocess
from pathlib import Path

from node.host import bundled_programs
from node.host.errors import HostError

BUSYBOX_PATHS = (Path("/bin/busybox"), Path("/usr/bin/busybox"), Path("/usr/lib/busybox/busybox"))
INIT_LXC_PATH = Path("/usr/sbin/init.lxc.static")
_DIRECTORIES = ("bin", "sbin", "usr/bin", "usr/sbin", "etc", "root", "dev", "proc", "sys", "run", "mnt", "work", "home")
_WORLD_WRITABLE_DIRECTORIES = ("tmp", "var/tmp")
_ETC_FILES = {
    "passwd": "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/bin/false\n",
    "group": "root:x:0:\nnogroup:x:65534:\n",
    "hosts": "",
    "resolv.conf": "",
}
_PROGRAM_INTERPRETER = 3  # ELF's PT_INTERP, present in dynamically linked programs


def build_busybox_rootfs(dest: Path) -> None:
    """Create a root file system of a few MB at `dest`.

    Raises HostError if this host has no static busybox or if `dest` exists.
    """
    busybox = _find_static_busybox()
    listing = subprocess.run([busybox, "--list-full"], check=True, capture_output=True, text=True, timeout=10)
    try:
        dest.mkdir(parents=True)
    except FileExistsError:
        raise HostError(f"{dest} already exists. Choose a new directory for the busybox image.") from None
    _make_directories(dest)
    _copy_program(busybox, dest / "bin/busybox")
    for command in listing.stdout.split():
        _link_command(dest, command)
    # The bundled busybox gives the same image on every host, whether or not the host has LXC.
    if busybox in BUSYBOX_PATHS and INIT_LXC_PATH.exists():
        _copy_program(INIT_LXC_PATH, dest / "sbin/init.lxc.static")
    for name, text in _ETC_FILES.items():
        (dest / "etc" / name).write_text(text)
    _reset_mtimes(dest)


def _find_static_busybox() -> Path:
    bundled = [directory / "busybox" for directory in bundled_programs.DIRECTORIES]
    paths = [path for path in (*bundled, *BUSYBOX_PATHS) if path.exists()]
    for path in paths:
        if _is_static(path):
            return path
    problem = f"{paths[0]} is dynamically linked" if paths else "busybox is not installed"
    raise HostError(f"The built-in image needs a static busybox, but {problem}. Install the busybox-static package.")


def _is_static(path: Path) -> bool:
    """Return whether an ELF program is statically linked, so that it can run in an otherwise empty root."""
    content = path.read_bytes()
    if content[:4] != b"\x7fELF":
        return False
    # The offsets are those of EI_DATA, EI_CLASS, e_phoff, e_phentsize and e_phnum in elf(5).
    byte_order = "<" if content[5] == 1 else ">"
    if content[4] == 2:  # 64 bits
        (table_offset,) = struct.unpack_from(byte_order + "Q", content, 32)
        entry_bytes, count = struct.unpack_from(byte_order + "HH", content, 54)
    else:
        (table_offset,) = struct.unpack_from(byte_order + "I", content, 28)
        entry_bytes, count = struct.unpack_from(byte_order + "HH", content, 42)
    for index in range(count):
        (segment_type,) = struct.unpack_from(byte_order + "I", content, table_offset + index * entry_bytes)
        if segment_type == _PROGRAM_INTERPRETER:
            return False
    return True


def _make_directories(dest: Path) -> None:
    for name in _DIRECTORIES + _WORLD_WRITABLE_DIRECTORIES:
        (dest / name).mkdir(parents=True)
    for name in _WORLD_WRITABLE_DIRECTORIES:
        (dest / name).chmod(0o1777)


def _copy_program(source: Path, target: Path) -> None:
    shutil.copyfile(source, target)
    target.chmod(0o755)


def _link_command(dest: Path, command: str) -> None:
    """Create the symlink for a busybox command. It is relative so that the tree can be moved."""
    link = dest / command
    if link.exists() or ".." in link.parts:
        return
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to("../" * (len(Path(command).parts) - 1) + "bin/busybox")


def _reset_mtimes(dest: Path) -> None:
    """Reset all modification times. They are part of the digest, which must be the same on every host."""
    for path in [*dest.rglob("*"), dest]:
        os.utime(path, (0, 0), follow_symlinks=False)
