"""The host checks of `fofoca node check`.

Each check reports whether the host meets a requirement for running containers. A failed check has a severity, a
consequence and a fix. The checks change nothing. Kernel settings are checked separately in
node/host/preflight/sysctls.py.
"""

import enum
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from node.host.preflight import lxc_release
from node.host.preflight.host_view import HostView
from node.host.privileges import Privileges
from node.host.selinux import INSTALL_MODULE, SelinuxPolicy
from node.host.swap import read_swap

DISK_FREE_BYTES_MIN = 2 << 30
FREE_FILES_MIN = 200_000
CONTROLLERS = ("memory", "cpu", "pids")
MORE_CONTROLLERS = ("cpuset", "io", "hugetlb")
PROGRAMS = {"lxc-execute": "lxc", "ip": "iproute2", "unshare": "util-linux"}
"""The required programs, with their Debian packages."""
RPM_NAMES = {"iproute2": "iproute", "libc6-dev": "glibc-devel"}


class Severity(enum.StrEnum):
    """The severity of a finding. An error prevents containers from running on this host."""

    OK = "ok"
    NOTE = "note"
    WARNING = "warning"
    ERROR = "error"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `fix` is a command or an instruction, or "" if no action is needed."""

    name: str
    severity: Severity
    found: str
    meaning: str = ""
    fix: str = ""


def finding(name: str, state: str, passed: object, severity: Severity, meaning: str, fix: str) -> Finding:
    if passed:
        return Finding(name, Severity.OK, state)
    return Finding(name, severity, state, meaning, fix)


def check_host(host: HostView) -> Iterator[Finding]:
    """Run all checks except those of kernel settings, starting with the most important for containers."""
    yield from _programs(host)
    yield from _kernel(host)
    yield from _control_groups(host)
    yield from _confinement(host)
    yield from _optional_features(host)
    yield from _disk(host)
    yield from _memory(host)
    yield from _locked_memory(host)
    yield _crash_dumps(host)


def worst_severity(findings: Iterable[Finding]) -> Severity:
    order = list(Severity)
    return max((finding.severity for finding in findings), key=order.index, default=Severity.OK)


def _programs(host: HostView) -> Iterator[Finding]:
    version = ".".join(map(str, sys.version_info[:3]))
    yield Finding("Python", Severity.OK, version)
    yield from _privileges(host.privileges)
    for program, package in PROGRAMS.items():
        fix = _install(host, package)
        present = host.has_program(program)
        yield finding(
            name=program,
            state=_presence(present),
            passed=present,
            severity=Severity.ERROR,
            meaning="containers cannot start without this program",
            fix=fix,
        )
    has_compiler = host.can_compile()
    fix = _install(host, "gcc", "libc6-dev")
    meaning = "containers need either a compiler or the prebuilt helper programs of a Fofoca package"
    yield finding(
        name="C compiler",
        state=_presence(has_compiler),
        passed=has_compiler,
        severity=Severity.ERROR,
        meaning=meaning,
        fix=fix,
    )
    if host.has_program("lxc-execute"):
        yield _lxc(host)


def _privileges(privileges: Privileges) -> Iterator[Finding]:
    meaning = "tasks run as plain processes with no isolation"
    if not privileges.is_root:
        yield Finding("root", Severity.ERROR, "no", f"without root, {meaning}", "start the agent as root")
        return
    yield Finding("root", Severity.OK, "yes")
    if privileges.affects_only_networks:
        meaning = "containers run, but their bridges may not work, and labs run without isolation"
        yield Finding("privileges", Severity.WARNING, privileges.restriction, meaning, privileges.fix)
    elif not privileges.can_isolate:
        yield Finding("privileges", Severity.ERROR, privileges.restriction, meaning, privileges.fix)


def _lxc(host: HostView) -> Finding:
    version = host.lxc_version()
    layout, _controllers = _layout(host)
    error = lxc_release.incompatibility(version, v1=layout.startswith("v1"))
    problem, fix = error or ("", "")
    return finding(
        name="LXC", state=version or "unknown", passed=error is None, severity=Severity.ERROR, meaning=problem, fix=fix
    )


def _kernel(host: HostView) -> Iterator[Finding]:
    meaning = "mounting secrets and volumes in containers requires mount_setattr(2), which was added in Linux 5.12"
    yield finding(
        name="Linux",
        state=host.release,
        passed=host.has_mount_setattr,
        severity=Severity.ERROR,
        meaning=meaning,
        fix="install a newer kernel",
    )
    for name, path, fix in (
        ("user namespaces", "/proc/self/ns/user", "use a kernel with CONFIG_USER_NS"),
        ("seccomp filters", "/proc/sys/kernel/seccomp/actions_avail", "use a kernel with CONFIG_SECCOMP_FILTER"),
    ):
        present = host.exists(path)
        yield finding(
            name,
            state=_presence(present),
            passed=present,
            severity=Severity.ERROR,
            meaning="containers cannot be isolated",
            fix=fix,
        )
    registered = "\toverlay" in f"\t{host.text('/proc/filesystems') or ''}".replace("nodev", "")
    has_overlay = registered or host.has_module("overlay")
    meaning = "containers need it to share images"
    fix = "use a kernel with CONFIG_OVERLAY_FS"
    yield finding(
        name="overlay file system",
        state=_presence(has_overlay),
        passed=has_overlay,
        severity=Severity.ERROR,
        meaning=meaning,
        fix=fix,
    )
    if has_overlay and not host.privileges.can_isolate:
        for name in ("image layers", "image directories"):
            yield Finding(name, Severity.NOTE, "not checked", host.privileges.restriction, host.privileges.fix)
    elif has_overlay and host.can_probe:
        layers = _layers(host)
        yield layers
        if layers.severity is not Severity.ERROR:
            yield _directory_changes(host)


def _directory_changes(host: HostView) -> Finding:
    error = host.directory_changes_error()
    meaning = "containers cannot remove or rename an image's directories, so `rm -r` and package managers fail"
    fix = f"use Linux 5.11 or newer, and put {host.data_directory} on ext4, xfs or btrfs with user.* attributes enabled"
    return finding(
        name="image directories",
        state=error or "can be changed",
        passed=error is None,
        severity=Severity.WARNING,
        meaning=meaning,
        fix=fix,
    )


def _layers(host: HostView) -> Finding:
    """Check that image layers in the data directory can be mounted in containers."""
    name = "image layers"
    data_directory = host.data_directory
    if error := host.overlay_error(idmapped=False):
        meaning = f"containers cannot start with their files in {data_directory}"
        return Finding(
            name,
            Severity.ERROR,
            error,
            meaning,
            "mount ext4, xfs or btrfs there, or set node.data_dir (and host.socket) in agent.toml",
        )
    error = host.overlay_error(idmapped=True)
    meaning = (
        "images are copied for each owner, which uses more disk space and delays first starts by seconds, "
        "and system containers need another node"
    )
    fix = f"install Linux 5.19 or newer, and put {data_directory} on ext4, xfs or btrfs"
    return finding(
        name,
        state=error or "shared by all owners",
        passed=error is None,
        severity=Severity.WARNING,
        meaning=meaning,
        fix=fix,
    )


def _control_groups(host: HostView) -> Iterator[Finding]:
    layout, controllers = _layout(host)
    fix = "mount -t cgroup2 none /sys/fs/cgroup"
    yield finding(
        name="cgroup layout",
        state=layout,
        passed=layout != "none",
        severity=Severity.ERROR,
        meaning="limits cannot be enforced",
        fix=fix,
    )
    for name in (*CONTROLLERS, *MORE_CONTROLLERS):
        present = name in controllers
        severity = Severity.ERROR if name in CONTROLLERS else Severity.NOTE
        meaning = "limits of this kind cannot be enforced"
        if name not in CONTROLLERS:
            meaning += ", so jobs that request them are rejected"
        yield finding(
            name=f"cgroup {name}",
            state=_presence(present),
            passed=present,
            severity=severity,
            meaning=meaning,
            fix=_controller_fix(host, name, layout),
        )


def _controller_fix(host: HostView, name: str, layout: str) -> str:
    if layout == "v2":
        return f"remove cgroup_disable={name} from the kernel command line, or use a kernel that has this controller"
    mounted_separately = ":cpu:" in (host.text("/proc/self/cgroup") or "")
    if name == "cpu" and mounted_separately and host.exists("/sys/fs/cgroup/cpu,cpuacct"):
        # systemd in a container could not mount the two controllers together, and left symlinks that LXC does not
        # follow.
        return (
            "(cd /sys/fs/cgroup && mount -o remount,rw . && rm cpu cpuacct && mkdir cpu cpuacct"
            " && mount -t cgroup -o cpu none cpu && mount -t cgroup -o cpuacct none cpuacct)"
        )
    if name == "io":
        name = "blkio"
    return f"mkdir -p /sys/fs/cgroup/{name} && mount -t cgroup -o {name} none /sys/fs/cgroup/{name}"


def _layout(host: HostView) -> tuple[str, set[str]]:
    unified = host.text("/sys/fs/cgroup/cgroup.controllers")
    if unified is not None:
        return "v2", set(unified.split())
    names = {"memory", "cpu", "pids", "cpuset", "hugetlb", "blkio"}
    controllers = {name for name in names if host.exists(f"/sys/fs/cgroup/{name}/tasks")}
    if "blkio" in controllers:
        controllers.add("io")  # its name on v2
    hybrid_suffix = " and v2" if host.exists("/sys/fs/cgroup/unified") else ""
    v2_controllers = (host.text("/sys/fs/cgroup/unified/cgroup.controllers") or "").split()
    layout = f"v1{hybrid_suffix}" if controllers else "none"
    return layout, controllers | set(v2_controllers)


def _confinement(host: HostView) -> Iterator[Finding]:
    apparmor = host.text("/sys/module/apparmor/parameters/enabled") == "Y"
    yield _access_control(host, apparmor=apparmor)
    if apparmor and host.text("/proc/sys/kernel/apparmor_restrict_unprivileged_userns") == "1":
        yield finding(
            name="nested user namespaces",
            state="restricted by AppArmor",
            passed=host.has_program("apparmor_parser") and host.exists("/etc/apparmor.d/abi/4.0"),
            severity=Severity.WARNING,
            meaning="only an AppArmor 4 profile can allow them, so nested containers and Dockerfile builds fail",
            fix="install AppArmor 4, or run sysctl kernel.apparmor_restrict_unprivileged_userns=0",
        )


def _access_control(host: HostView, *, apparmor: bool) -> Finding:
    """Check that a security module confines containers. SELinux does not, unless the operator supplies a context."""
    name = "mandatory access control"
    enforce = host.text("/sys/fs/selinux/enforce")
    if apparmor:
        return Finding(name, Severity.OK, "AppArmor")
    if enforce is None:
        state = "none"
        fix = "use a kernel with AppArmor or SELinux"
        if host.exists("/sys/module/apparmor"):
            fix = f"add apparmor=1 security=apparmor to the kernel command line, and run {_install(host, 'apparmor')}"
    elif not host.selinux_context:
        state = "SELinux, without a context for containers"
        fix = _selinux_setup(host)
    elif enforce == "0":
        state = "SELinux in permissive mode"
        fix = "setenforce 1"
    elif not host.selinux_host_accounts:
        return Finding(name, Severity.OK, f"SELinux, as {host.selinux_context}, except for jobs of host accounts")
    else:
        return Finding(name, Severity.OK, f"SELinux, as {host.selinux_context}")
    meaning = "containers are isolated only by namespaces, seccomp and capabilities, which is one layer of defence less"
    return Finding(name, Severity.NOTE, state, meaning, fix)


def _selinux_setup(host: HostView) -> str:
    context = SelinuxPolicy(host.root).container_context
    if context is None:
        return "install a policy for containers, and repeat this check for the value of security.selinux_context"
    commands = INSTALL_MODULE
    if host.has_program("dnf"):  # Debian's default policy includes the rules for containers.
        commands = f"dnf install container-selinux && {commands}"
    settings = f'security.selinux_context = "{context}" and security.selinux_host_accounts = false'
    return f"run `{commands}`, set {settings} in agent.toml, and restart the agent"


def _optional_features(host: HostView) -> Iterator[Finding]:
    for name, present, meaning, fix in (
        (
            "nft",
            host.has_program("nft"),
            "ports cannot be published, and owners cannot be isolated from each other on the bridge",
            _install(host, "nftables"),
        ),
        (
            "tc",
            host.has_program("tc"),
            "jobs with network rate limits need another node",
            _install(host, "iproute-tc" if _uses_dnf(host) else "iproute2"),
        ),
        (
            "mkfs.ext4",
            host.has_program("mkfs.ext4"),
            "jobs that request scratch space are rejected",
            _install(host, "e2fsprogs"),
        ),
    ):
        yield finding(
            name, state=_presence(present), passed=present, severity=Severity.WARNING, meaning=meaning, fix=fix
        )
    has_loop_devices = host.exists("/dev/loop-control")
    meaning = "jobs that request scratch space are rejected"
    yield finding(
        name="loop devices",
        state=_presence(has_loop_devices),
        passed=has_loop_devices,
        severity=Severity.WARNING,
        meaning=meaning,
        fix="modprobe loop",
    )
    lxcfs = host.is_mount("/var/lib/lxcfs")
    meaning = "free and top show the host's memory inside containers (the JVM, Go and Node still detect their limits)"
    if host.has_program("lxcfs"):
        fix = "systemctl enable --now lxcfs"
    else:
        fix = _install(host, "lxcfs")
    yield finding(
        name="lxcfs",
        state="running" if lxcfs else "not running",
        passed=lxcfs,
        severity=Severity.NOTE,
        meaning=meaning,
        fix=fix,
    )


def _disk(host: HostView) -> Iterator[Finding]:
    free_bytes = host.free_bytes(host.data_directory)
    meaning = "images, container files and logs need disk space, and a node with a full disk rejects jobs"
    state = f"{free_bytes / (1 << 30):.1f}G free for {host.data_directory}"
    fix = "free some space, or set node.data_dir (and host.socket) to a larger disk"
    yield finding(
        name="disk space",
        state=state,
        passed=free_bytes >= DISK_FREE_BYTES_MIN,
        severity=Severity.WARNING,
        meaning=meaning,
        fix=fix,
    )
    free_inodes = host.free_inodes(host.data_directory)
    meaning = (
        "each image needs thousands of inodes and each container about twenty, so inodes can run out before space does"
    )
    state = "not counted" if free_inodes is None else f"{free_inodes} free for {host.data_directory}"
    enough = free_inodes is None or free_inodes >= FREE_FILES_MIN
    yield finding(name="inodes", state=state, passed=enough, severity=Severity.WARNING, meaning=meaning, fix=fix)
    untraversable_directory = host.untraversable_parent(host.data_directory)
    meaning = "container users are unprivileged on this host and must traverse this directory to reach their files"
    state = f"{untraversable_directory} is not traversable" if untraversable_directory else "traversable"
    fix = f"chmod o+x {untraversable_directory}, or set node.data_dir (and host.socket) to another directory"
    yield finding(
        name="data directory access",
        state=state,
        passed=untraversable_directory is None,
        severity=Severity.ERROR,
        meaning=meaning,
        fix=fix,
    )
    discards = "discard" in host.mount_options(host.data_directory)
    meaning = "every file deletion waits for a discard, so cleaning up short tasks takes several times as long"
    fix = "mount the file system without the discard option, and run systemctl enable --now fstrim.timer"
    state = "on every deletion" if discards else "not on every deletion"
    yield finding(name="discards", state=state, passed=not discards, severity=Severity.NOTE, meaning=meaning, fix=fix)


def _memory(host: HostView) -> Iterator[Finding]:
    yield from _compression(host)
    has_pressure = host.text("/proc/pressure/memory") is not None  # With psi=0, some kernels have an unreadable file.
    meaning = "the time that tasks wait for CPU, memory and disk cannot be measured"
    yield finding(
        name="pressure (PSI)",
        state=_presence(has_pressure),
        passed=has_pressure,
        severity=Severity.NOTE,
        meaning=meaning,
        fix="add psi=1 to the kernel command line",
    )


def _compression(host: HostView) -> Iterator[Finding]:
    compressor = read_swap(host.root).compressor
    package = "zram-generator" if _uses_dnf(host) else "systemd-zram-generator"
    fix = (
        f"{_install(host, package)}; printf '[zram0]\\nzram-size = ram\\n' >/etc/systemd/zram-generator.conf; "
        "systemctl daemon-reload; systemctl restart systemd-zram-setup@zram0"
    )
    yield finding(
        name="memory compression",
        state=compressor or "none",
        passed=compressor,
        severity=Severity.NOTE,
        meaning="if this host runs sites, zram lets it compress the frozen ones and keep more of them",
        fix=fix,
    )
    is_merging = host.text("/sys/kernel/mm/ksm/run") == "1"
    yield finding(
        name="page merging (KSM)",
        state="on" if is_merging else "off",
        passed=not is_merging,
        severity=Severity.NOTE,
        meaning="programs that request it share identical pages between users, whose access times can reveal data",
        fix="echo 2 >/sys/kernel/mm/ksm/run, and disable the service that enabled it, such as ksmtuned",
    )


def _locked_memory(host: HostView) -> Iterator[Finding]:
    limit = host.agent_locked_memory()
    if not limit:
        return
    unlimited = limit in ("infinity", "unlimited")
    severity = Severity.WARNING if host.exists("/dev/infiniband") else Severity.NOTE
    meaning = "jobs cannot lock more memory than the agent can, so RDMA and `--rlimit memlock=unlimited` do not work"
    fix = "set LimitMEMLOCK=infinity with `systemctl edit fofoca`, or run `ulimit -l unlimited` before the agent starts"
    yield finding(
        name="locked memory",
        state="unlimited" if unlimited else f"{limit} bytes",
        passed=unlimited,
        severity=severity,
        meaning=meaning,
        fix=fix,
    )


def _crash_dumps(host: HostView) -> Finding:
    loaded = host.text("/sys/kernel/kexec_crash_loaded") == "1"
    meaning = "a kernel crash cannot be diagnosed, and running many containers can expose rare kernel bugs"
    fix = (
        "apt-get install kdump-tools makedumpfile; "
        "add crashkernel=256M to the kernel's command line; reboot; kdump-config show"
    )
    if _uses_dnf(host):
        fix = "dnf install /usr/bin/kdumpctl; kdumpctl reset-crashkernel; systemctl enable kdump; reboot"
    return finding(
        name="kernel crash dumps",
        state="ready" if loaded else "none",
        passed=loaded,
        severity=Severity.NOTE,
        meaning=meaning,
        fix=fix,
    )


def _uses_dnf(host: HostView) -> bool:
    return host.has_program("dnf") and not host.has_program("apt-get")


def _install(host: HostView, *packages: str) -> str:
    """Return the command that installs these Debian packages or their equivalents."""
    if _uses_dnf(host):
        return f"dnf install {' '.join(RPM_NAMES.get(package, package) for package in packages)}"
    return f"apt-get install {' '.join(packages)}"


def _presence(present: bool) -> str:
    return "present" if present else "missing"
