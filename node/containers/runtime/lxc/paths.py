"""The paths and host features that go into an LXC configuration beside the spec."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

Line = tuple[str, object]
LXC_LOCKS = Path("/run/lxc/lock")
CONTAINER_GROUP = "lxc"
"""LXC's name for the control group of a container, below its payload."""
PROGRAM = "/dev/.fofoca-user"
"""The path of `LxcPaths.program` inside a container."""
QUEUES = "/dev/mqueue"
"""The mount point of POSIX message queues. A reused container empties it after each task."""
OPEN_FILES_SOFT, OPEN_FILES_HARD = 1024, 65_536


@dataclass(frozen=True, slots=True)
class LxcPaths:
    """The absolute paths that the runtime has made for one container."""

    lowers: tuple[Path, ...]
    """The images, topmost first, idmapped if there is a user namespace."""
    delta: Path
    """The container's own layer; LXC puts overlayfs's work directory beside it."""
    ready: Path
    """Opened for writing when the container is set up and its command is about to run."""
    seccomp: Path
    cgroup: str
    """Below the hierarchies' root: "fofoca/n1/12001.3.1"."""
    cgroup_pivot: str
    overlay_options: str = ""
    """Additional mount options of the root file system."""
    joins: bool = False
    """Whether its supervisor makes its control groups, and hears from join.c when it is set up: LXC does neither."""
    own_limits: tuple[tuple[bool, str, str], ...] = ()
    """Files of control groups that LXC is to write in its own group: whether the file is v2's, its name, the value."""
    own_groups: tuple[tuple[str, str], ...] = ()
    """Its control groups, each with its place inside below /sys/fs/cgroup; "": that folder itself."""
    group_points: Path = Path("/nowhere")
    """A directory with empty folders named as in `own_groups`."""
    devices: Path = Path("/dev")
    """The directory of the container's own device files."""
    in_memory: tuple[tuple[str, int], ...] = ()
    """Targets of new file systems in memory, with their sizes."""
    mounts: tuple[tuple[Path, str], ...] = ()
    """Directories prepared on the host, each with its target inside."""
    files: tuple[tuple[Path, str], ...] = ()
    """Files and folders of the host that are read inside."""
    host_folders: tuple[tuple[Path, str], ...] = ()
    """The host's own folders, with everything that is mounted in them."""
    program: Path | None = None
    """The program that gives the command supplementary groups, if it has any."""
    masked_files: tuple[str, ...] = ()
    masked_folders: tuple[str, ...] = ()
    """Folders below /proc and /sys that this kernel has. LXC would complain about others in the job's output."""
    network_of: int | None = None
    """A process whose network and user namespaces the container shares."""
    network_up: Path | None = None
    """A script for the host's end of eth0, which LXC runs before the container starts."""


@dataclass(frozen=True, slots=True)
class HostFacts:
    devices_v2: tuple[str, ...] = ()
    """Devices to allow by LXC's BPF filter; empty where a v1 controller does it."""
    io_v2: bool = False
    """Whether control groups of version 2 have the controller of disks."""
    apparmor_profile: str | None = None
    """None: the kernel has no AppArmor."""
    open_files_max: int = OPEN_FILES_HARD
    lxcfs: tuple[Path, ...] = ()
    """Files that show a container its own limits where the kernel shows the host's; empty without lxcfs."""
