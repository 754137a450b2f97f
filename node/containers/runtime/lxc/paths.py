"""The inputs of an LXC configuration other than the spec: prepared paths and host features."""

from dataclasses import dataclass
from pathlib import Path

from node.host.devices.cdi import HostFile

Line = tuple[str, object]
LXC_LOCKS = Path("/run/lxc/lock")
CONTAINER_GROUP = "lxc"
"""The name of the cgroup that LXC uses for a container, below its payload group."""
PROGRAM = "/dev/.fofoca-user"
"""The path of `LxcPaths.program` inside a container."""
QUEUES = "/dev/mqueue"
"""The mount point of POSIX message queues. A reused container empties it after each task."""
OPEN_FILES_SOFT = 1024
OPEN_FILES_HARD = 65_536


@dataclass(frozen=True, slots=True)
class LxcPaths:
    """The absolute paths that the runtime has prepared for one container."""

    lowers: tuple[Path, ...]
    """The images, topmost first, idmapped if there is a user namespace."""
    delta: Path
    """The container's writable layer. LXC puts the overlayfs work directory next to it."""
    ready: Path
    """A FIFO that is opened for writing when the container is set up and its command is about to run."""
    seccomp: Path
    cgroup: str
    """The container's cgroup, relative to the hierarchy roots, such as "fofoca/n1/12001.3.1"."""
    cgroup_pivot: str
    overlay_options: str = ""
    """Additional mount options of the root file system."""
    joins: bool = False
    """Whether the supervisor creates the cgroups and join.c signals readiness, instead of LXC doing both."""
    own_limits: tuple[tuple[bool, str, str], ...] = ()
    """The (is v2, file name, value) writes that LXC performs in the container's own cgroup."""
    own_groups: tuple[tuple[str, str], ...] = ()
    """The container's cgroups, each with its mount path below /sys/fs/cgroup. "" means that directory itself."""
    group_points: Path = Path("/nowhere")
    """A directory with an empty subdirectory for each name in `own_groups`."""
    devices: Path = Path("/dev")
    """The directory that holds the container's device files."""
    in_memory: tuple[tuple[str, int], ...] = ()
    """The targets and sizes of new tmpfs mounts."""
    mounts: tuple[tuple[Path, str], ...] = ()
    """Directories staged on the host, each with its target in the container."""
    files: tuple[HostFile, ...] = ()
    """The host files and directories of device drivers, with resolved targets."""
    host_folders: tuple[tuple[Path, str], ...] = ()
    """Host directories that are mounted with all their submounts."""
    program: Path | None = None
    """The program that gives the command supplementary groups, if it has any."""
    masked_files: tuple[str, ...] = ()
    masked_directories: tuple[str, ...] = ()
    """The directories in /proc and /sys to mask. All must exist, or LXC prints errors in the job's output."""
    network_of: int | None = None
    """A process whose network and user namespaces the container shares."""
    upper: Path | None = None
    """The writable layer in the container's root volume. If it is set, `delta` is the topmost read-only layer."""
    network_up: Path | None = None
    """A script that LXC runs for the host end of eth0 before the container starts."""
    staged_layer: Path = Path("/nowhere")
    """For the login profile, a mount of `delta` on which programs can run."""
    data: Path = Path("/nowhere")
    """For the login profile, the agent's directory, which is hidden."""


@dataclass(frozen=True, slots=True)
class HostFacts:
    devices_v2: tuple[str, ...] = ()
    """The devices to allow in LXC's BPF filter. It is empty if a v1 controller filters devices."""
    io_v2: bool = False
    """Whether the `io` controller is on cgroup v2."""
    apparmor_profile: str | None = None
    """The AppArmor profile, or None if the kernel has no AppArmor."""
    open_files_max: int = OPEN_FILES_HARD
    lxcfs: Path | None = None
    """The mount point of lxcfs, whose files show a container its own limits. lxcfs does not have to be running."""
