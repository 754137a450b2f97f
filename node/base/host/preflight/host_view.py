"""What the checks of a host may look at: files, programs in the PATH, this process's user. Changes nothing.

With another root it shows a host that only exists in a test's directory.
"""

from __future__ import annotations

import os
import platform
import shutil
import stat
import subprocess
from dataclasses import dataclass
from pathlib import Path

from node.base.host.errors import HostError
from node.base.host.mounts.idmap import MountError
from node.base.host.mounts.image_layers import directory_changes_error, probe_overlay
from node.base.host.preflight import lxc_release

USER_XATTR_SINCE = (5, 11)
IDMAPPED_LAYERS = (5, 19)
"""The first Linux whose overlayfs takes them."""
READ_BYTES_MAX = 1 << 20
KERNEL_PATH_PREFIXES = ("/proc/", "/sys/devices/", "/sys/firmware")
HELPERS_DIRECTORY = Path(__file__).parents[3] / "containers" / "runtime"


@dataclass(frozen=True, slots=True)
class HostView:
    """This host, or one below `root`. `programs`: those that there are; None: those in this process's PATH."""

    root: Path = Path("/")
    programs: frozenset[str] | None = None
    is_root: bool = os.geteuid() == 0
    release: str = platform.release()
    lxc: str | None = None
    """LXC's version; None: as it says itself."""
    data_directory: str = "/var/lib/fofoca"
    first_user_id: int = 100_000
    bridge: str = "fofoca0"
    """Where containers are."""
    nodes_network: str = ""
    """Where other nodes are; "": there are none."""
    nodes_link: str = ""
    nodes_port: int = 7946
    """At which they reach this one."""

    def text(self, path: str) -> str | None:
        """A file's content without blanks around it; None where there is none to read."""
        try:
            with (self.root / path.lstrip("/")).open(errors="replace") as file:
                return file.read(READ_BYTES_MAX).strip()
        except OSError:
            return None

    def exists(self, path: str) -> bool:
        return (self.root / path.lstrip("/")).exists()

    def is_mount(self, path: str) -> bool:
        mounts = self.text("/proc/self/mounts") or ""
        return any(line.split(" ")[1:2] == [path] for line in mounts.splitlines())

    def masked_kernel_path(self) -> str:
        """One of the files that another mount hides in /proc or /sys, if there is one: Linux lets a user namespace
        mount these only while they are to be seen whole somewhere."""
        mount_points = (
            line.split(" ")[1] for line in (self.text("/proc/self/mounts") or "").splitlines() if " " in line
        )
        return next(
            (each for each in mount_points if each.startswith(KERNEL_PATH_PREFIXES) and "binfmt_misc" not in each), ""
        )

    def has_program(self, program: str) -> bool:
        """System administrators' folders count, whether or not they are in the PATH."""
        if self.programs is not None:
            return program in self.programs
        return shutil.which(program, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin") is not None

    def can_compile(self) -> bool:
        """Whether there is a compiler, or a package brought our programs compiled, beside their sources."""
        return self.has_program("cc") or (self.programs is None and any(HELPERS_DIRECTORY.glob("supervise-*")))

    @property
    def kernel(self) -> tuple[int, ...]:
        """Its version's first two numbers."""
        return tuple(int(part) for part in self.release.split("-")[0].split(".")[:2] if part.isdigit())

    def lxc_version(self) -> str:
        """Such as 5.0.2; "" where it is not known."""
        return lxc_release.installed_version() if self.lxc is None else self.lxc

    def has_module(self, name: str) -> bool:
        """Whether the kernel has it, loads it when it is asked for, or was built with it."""
        lists = [self.text(f"/lib/modules/{self.release}/modules.{kind}") or "" for kind in ("dep", "builtin")]
        return any(f"/{name}.ko" in text for text in lists)

    def overlay_error(self, *, idmapped: bool) -> str | None:
        """What keeps overlayfs from having layers in the data directory; tried where that can be, else by the kernel's
        version."""
        if self.root != Path("/") or not self.is_root:
            too_old = idmapped and self.kernel < IDMAPPED_LAYERS
            return f"Linux {self.release} does not support idmapped layers" if too_old else None
        try:
            return probe_overlay(self.nearest_existing(self.data_directory), idmapped=idmapped)
        except (OSError, HostError) as error:
            return str(error)

    def directory_changes_error(self) -> str | None:
        """Return why containers cannot remove or rename an image's directories, or None if they can.

        Only root on the real host can probe this. Otherwise the kernel version decides.
        """
        if self.root != Path("/") or not self.is_root:
            return f"Linux {self.release} has no overlayfs option userxattr" if self.kernel < USER_XATTR_SINCE else None
        try:
            return directory_changes_error(self.nearest_existing(self.data_directory))
        except (OSError, MountError) as error:
            return str(error)

    def untraversable_parent(self, path: str) -> str | None:
        """The directory on the way there that others than its owner may not pass, if there is one."""
        nearest_existing = self.nearest_existing(path)
        parents = [
            each
            for each in (nearest_existing, *nearest_existing.parents)
            if each.is_relative_to(self.root) and each != self.root
        ]
        closed = [each for each in parents if not each.stat().st_mode & stat.S_IXOTH]
        return f"/{closed[-1].relative_to(self.root)}" if closed else None

    def ruleset(self) -> str:
        """All rules of nftables as `nft` prints them; "" where it can't, or in a test's directory."""
        return self._output("nft", "list", "ruleset")

    def legacy_ruleset(self) -> str:
        """All rules of iptables-legacy, which the kernel applies beside those of nftables; "" where there are none."""
        return self._output("iptables-legacy-save") if self.text("/proc/net/ip_tables_names") else ""

    def _output(self, program: str, *arguments: str) -> str:
        if self.root != Path("/") or not self.is_root or not self.has_program(program):
            return ""
        path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
        command = [shutil.which(program, path=path) or program, *arguments]
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout

    def free_bytes(self, path: str) -> int:
        return shutil.disk_usage(self.nearest_existing(path)).free

    def free_inodes(self, path: str) -> int | None:
        """How many files and folders can still be made there; None where the file system does not count them."""
        status = os.statvfs(self.nearest_existing(path))
        return status.f_favail if status.f_files else None

    def mount_options(self, path: str) -> frozenset[str]:
        mounts = [line.split(" ") for line in (self.text("/proc/self/mounts") or "").splitlines()]
        above = [(len(fields[1]), fields[3]) for fields in mounts if len(fields) > 3 and _contains(fields[1], path)]
        return frozenset(max(above, default=(0, ""))[1].split(","))

    def nearest_existing(self, path: str) -> Path:
        """The path, or the longest part of it that exists."""
        candidate = self.root / path.lstrip("/")
        while not candidate.exists():
            candidate = candidate.parent
        return candidate


def _contains(mount: str, path: str) -> bool:
    return mount == "/" or path == mount or path.startswith(f"{mount}/")
