"""A read-only view of the host for the host checks: its files, its programs and the current user.

Tests pass a different root directory to simulate a host.
"""

import os
import platform
import re
import shutil
import stat
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from node.host import bundled_programs
from node.host.errors import HostError
from node.host.mounts import mount_calls
from node.host.mounts.idmap import MountError
from node.host.mounts.image_layers import directory_changes_error, probe_overlay
from node.host.preflight import lxc_release
from node.host.privileges import Privileges, probe

READ_BYTES_MAX = 1 << 20
KERNEL_PATH_PREFIXES = ("/proc/", "/sys/devices/", "/sys/firmware")
HELPERS_DIRECTORY = Path(__file__).parents[2] / "containers" / "runtime"


@dataclass(frozen=True, slots=True)
class HostView:
    """The real host, or a simulated host below `root`.

    `programs` lists the installed programs. If it is None, they are looked up in the PATH.
    """

    root: Path = Path("/")
    programs: frozenset[str] | None = None
    privileges: Privileges = field(default_factory=probe)
    release: str = platform.release()
    lxc: str | None = None
    """The LXC version. If it is None, LXC is queried."""
    data_directory: str = "/var/lib/fofoca"
    first_user_id: int = 100_000
    selinux_context: str | None = None
    selinux_host_accounts: bool = True
    bridge: str = "fofoca0"
    """The bridge that containers are attached to."""
    nodes_network: str = ""
    """The network of the other nodes, or "" if there are none."""
    nodes_link: str = ""
    nodes_port: int = 7946
    """The port on which other nodes connect to this node."""
    other_ports: tuple[tuple[str, range], ...] = ()
    """The protocols and ports that other nodes need besides `nodes_port`."""
    has_mount_setattr: bool = field(default_factory=mount_calls.has_mount_setattr)
    """Whether the kernel has the newest system call that containers need. Distributions may have backported it."""

    def text(self, path: str) -> str | None:
        """Return a file's content without surrounding whitespace, or None if it is missing or unreadable."""
        try:
            with (self.root / path.lstrip("/")).open(errors="replace") as file:
                return file.read(READ_BYTES_MAX).strip()
        except OSError:
            return None

    def exists(self, path: str) -> bool:
        return (self.root / path.lstrip("/")).exists()

    def is_mount(self, path: str) -> bool:
        return path in self._mount_points()

    def _mount_points(self) -> list[str]:
        lines = (self.text("/proc/self/mounts") or "").splitlines()
        return [line.split(" ")[1] for line in lines if " " in line]

    def masked_kernel_path(self) -> str:
        """Return a path in /proc or /sys that is hidden by another mount, or "" if there is none.

        Linux lets a user namespace mount these file systems only if they are fully visible somewhere.
        """
        for mount_point in self._mount_points():
            if mount_point.startswith(KERNEL_PATH_PREFIXES) and "binfmt_misc" not in mount_point:
                return mount_point
        return ""

    def has_program(self, program: str) -> bool:
        """Return whether a program is installed. /usr/sbin and /sbin are searched even if they are not in the PATH."""
        if self.programs is not None:
            return program in self.programs
        return bundled_programs.find(program, "/usr/sbin", "/sbin") is not None

    def can_compile(self) -> bool:
        """Return whether the host has a C compiler, or a package installed prebuilt helper programs."""
        return self.has_program("cc") or (self.programs is None and any(HELPERS_DIRECTORY.glob("supervise-*")))

    @property
    def can_probe(self) -> bool:
        """Whether mounts and firewall rules can be tried, which needs the real host and full privileges."""
        return self.root == Path("/") and self.privileges.can_isolate

    def lxc_version(self) -> str:
        """Return the LXC version, such as 5.0.2, or "" if it is unknown."""
        return lxc_release.installed_version() if self.lxc is None else self.lxc

    def has_module(self, name: str) -> bool:
        """Return whether a kernel module is built in or can be loaded on demand."""
        lists = [self.text(f"/lib/modules/{self.release}/modules.{kind}") or "" for kind in ("dep", "builtin")]
        return any(f"/{name}.ko" in text for text in lists)

    def overlay_error(self, *, idmapped: bool) -> str | None:
        """Return the reason why overlayfs cannot use layers in the data directory, or None if it can."""
        try:
            return probe_overlay(self.nearest_existing(self.data_directory), idmapped=idmapped)
        except (OSError, HostError) as error:
            return str(error)

    def directory_changes_error(self) -> str | None:
        """Return why containers cannot remove or rename an image's directories, or None if they can."""
        try:
            return directory_changes_error(self.nearest_existing(self.data_directory))
        except (OSError, MountError) as error:
            return str(error)

    def untraversable_parent(self, path: str) -> str | None:
        """Return the topmost directory on the way to `path` that other users cannot traverse, or None."""
        nearest_existing = self.nearest_existing(path)
        parents = [
            directory
            for directory in (nearest_existing, *nearest_existing.parents)
            if directory.is_relative_to(self.root) and directory != self.root
        ]
        untraversable_parents = [parent for parent in parents if not parent.stat().st_mode & stat.S_IXOTH]
        return f"/{untraversable_parents[-1].relative_to(self.root)}" if untraversable_parents else None

    def ruleset(self) -> str:
        """Return the output of `nft list ruleset`, or "" if it is unavailable or the host is simulated."""
        return self._output("nft", "list", "ruleset")

    def legacy_ruleset(self) -> str:
        """Return the iptables-legacy rules, which the kernel applies in addition to nftables, or "" if there are
        none.
        """
        if not self.text("/proc/net/ip_tables_names"):
            return ""
        return self._output("iptables-legacy-save")

    def agent_locked_memory(self) -> str:
        """Return the agent's hard limit on locked memory as systemd or Linux prints it, or "" if it is unknown.

        On a host without systemd, the agent is assumed to start with the limits of this process.
        """
        if self.exists("/run/systemd/system"):
            unit = self._output("systemctl", "show", "--property=LoadState,LimitMEMLOCK", "fofoca.service")
            match = re.search(r"LimitMEMLOCK=(\w+)", unit) if "LoadState=loaded" in unit else None
        else:
            match = re.search(r"Max locked memory +\w+ +(\w+)", self.text("/proc/self/limits") or "")
        return match[1] if match else ""

    def _output(self, program: str, *arguments: str) -> str:
        if not self.can_probe or not self.has_program(program):
            return ""
        command = [bundled_programs.find(program, "/usr/sbin", "/sbin") or program, *arguments]
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout

    def free_bytes(self, path: str) -> int:
        return shutil.disk_usage(self.nearest_existing(path)).free

    def free_inodes(self, path: str) -> int | None:
        """Return the number of free inodes, or None if the file system does not count inodes."""
        status = os.statvfs(self.nearest_existing(path))
        return status.f_favail if status.f_files else None

    def mount_options(self, path: str) -> frozenset[str]:
        """Return the options of the innermost mount that contains a path."""
        enclosing_mounts = []
        for line in (self.text("/proc/self/mounts") or "").splitlines():
            match line.split(" "):
                case [_source, mount_point, _kind, options, *_] if _contains(mount_point, path):
                    enclosing_mounts.append((len(mount_point), options))
        _length, options = max(enclosing_mounts, default=(0, ""))
        return frozenset(options.split(","))

    def nearest_existing(self, path: str) -> Path:
        """Return the path if it exists, and otherwise its nearest existing ancestor."""
        candidate = self.root / path.lstrip("/")
        while not candidate.exists():
            candidate = candidate.parent
        return candidate


def _contains(mount: str, path: str) -> bool:
    return mount == "/" or path == mount or path.startswith(f"{mount}/")
