"""Translate an LXC configuration into the options of `fofoca container create`.

Each line is translated, describes what every container has anyway, or gets a warning.
"""

import os
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fofoca.errors import InvalidArgument
from fofoca.limit_syntax import parse_rlimit
from fofoca_cli.lxc_import.config_file import locate
from fofoca_cli.lxc_import.file_owners import IdRange
from fofoca_cli.lxc_import.line import Line
from fofoca_cli.lxc_import.mounts import Mounts
from fofoca_cli.lxc_import.proxmox import mount_options, properties
from fofoca_cli.lxc_import.values import Unsupported, format_bytes, parse_bytes, parse_count
from node.base.notation.signal_names import is_systemd_halt_signal, signal_name
from scheduler.model.spec.files import USER_ID_MAX
from scheduler.model.spec.limits import RLIMITS
from scheduler.model.spec.networking import HOSTNAME_PATTERN, SYSCTL
from scheduler.model.spec.security import CAPABILITIES, CAPABILITIES_DEFAULT

CPU_MILLI = 100
"""The CPU request for LXC's default weight. LXC reserves nothing, so a whole core would leave hosts nearly empty."""
CPU_MILLI_MIN = 10
DEFAULT_WEIGHTS = {"cpu.shares": 1024, "cpu.weight": 100}
PERIOD_US = 100_000
SINGLE_KEYS = re.compile(
    r"uts\.name|rootfs\.(path|options)|init\.(cmd|uid|gid|cwd)|signal\.halt|net\.\d+\.type"
    r"|(prlimit|sysctl|cgroup2?\.(memory|cpu|pids)).*"
)
"""The translated keys whose last line counts. The lines of other keys add up. An empty value clears any key."""
PROVIDED = re.compile(
    r"(arch=(amd64|x86_64|linux64)|autodev=1|kmsg=0|start\.auto=0|mount\.auto=((proc|sys|cgroup)(:(mixed|ro))? *)+"
    r"|net\.0\.(type=veth|flags=up|name=eth0)|rootfs\.backend=.*|pivotdir=.*|no_new_privs=0"
    r"|proxmox\.((ostype|parent|description|digest)=.*|unprivileged=1|lock=mounted|(protection|template|debug)=0)"
    r"|apparmor\.(allow_nesting=0|profile=generated)|ephemeral=0|cgroup2?\.devices\.deny=a"
    r"|cgroup2?\.devices\.allow=c (1:[35789]|5:[012]|136:\*) \w+)"
)
"""The settings that every container has, or that have no effect on it."""
REASONS = {
    r"net\.0\.(ipv[46].*|link|type|veth\..*)": "the container joins the cluster's network, which assigns its address. "
    "To reach it from outside, add --publish or --ingress",
    r"net\.0\.hwaddr": "Fofoca assigns the MAC address, unless you add --mac",
    r"net\.0\.mtu": "eth0 has the MTU of the node's bridge, unless you add --mtu",
    r"net\.[1-9].*": "for another interface, add --join-network with a network that an operator has defined",
    r"cgroup2?\.devices\..*|proxmox\.dev\d+": "for a device that an operator has defined, add --device",
    r"cgroup2?\.(blkio|io)\..*": "disks differ between nodes. Add --disk-limit or --disk-weight",
    r"cgroup2?\.memory\.(high|swappiness)": "not all nodes support it. Add --memory-high or --swappiness",
    r"cgroup2\.memory\.min": "to reserve memory, add --memory and --limit-memory",
    r"hook\..*": "users cannot run programs on a node",
    r"apparmor\.allow_nesting|proxmox\.features": "for nested containers, add --nesting",
    r"(apparmor|selinux|seccomp|se_context).*": "Fofoca's own confinement applies",
    r"no_new_privs": "set-user-ID programs work, with privileges only inside the container",
    r"execute\.cmd": "only lxc-execute uses it. To run that command, add it after --",
    r"proxmox\.section": "only the current configuration is imported, without snapshots and pending changes",
    r"proxmox\.unprivileged": "every container is unprivileged",
    r"proxmox\.(nameserver|searchdomain)": "the container uses the cluster's DNS",
    r"proxmox\.unused\d+": "the disk is not attached, so its files are not copied",
    r"(tty|pts|pty|console|devttydir).*": "the container has no consoles. Use `fofoca container attach`",
    r"start\.auto": "run `fofoca container start` once. A started container starts again after a reboot",
    r"start\..*": "containers start independently of each other",
    r"signal\..*|stopsignal|rebootsignal": "Fofoca sends only --stop-signal, and then KILL",
    r"": "it is not of the form lxc.KEY = VALUE",
}


@dataclass
class Translation:
    """The result of a translation. `options` has the values as a user would type them, by parameter name."""

    mounts: Mounts
    options: dict[str, Any] = field(default_factory=dict)
    command: tuple[str, ...] = ()
    root: Line | None = None
    id_ranges: list[IdRange] = field(default_factory=list)
    invalid_user: str = ""
    """The warning about a user that cannot be applied, in which case the command would run as root."""
    warnings: list[str] = field(default_factory=list)


def translate(lines: Sequence[Line], mounts: Mounts, root: Path | None = None) -> Translation:
    """Translate the lines of a configuration, and add its mounts to `mounts`. `root` overrides `lxc.rootfs.path`."""
    return _Translator(_effective(lines), mounts, root).run()


def root_directory(line: Line) -> Path:
    """Return the directory of `lxc.rootfs.path`. Raises Unsupported if the root is stored in another form."""
    kind, colon, path = line.value.partition(":")
    if colon and kind not in ("dir", "btrfs") and not kind.startswith("/"):
        raise Unsupported(f"its storage type is {kind}")
    directory = locate(line, path if colon and not kind.startswith("/") else line.value)
    if not directory.is_dir():
        raise Unsupported(f"{directory} is not a directory that you can read")
    return directory


def _effective(lines: Sequence[Line]) -> list[Line]:
    """Return the lines that no later line overrides or clears."""
    effective = []
    closed_keys: set[str] = set()
    for line in reversed(lines):
        is_cleared = line.key in closed_keys or (line.key.startswith("net.") and "net" in closed_keys)
        if not is_cleared and (line.value or not line.key):
            effective.append(line)
        if line.key and (SINGLE_KEYS.fullmatch(line.key) or not line.value):
            closed_keys.add(line.key)
    return effective[::-1]


def _id(text: str) -> str:
    if parse_count(text.strip()) > USER_ID_MAX:
        raise Unsupported(f"the IDs in a container end at {USER_ID_MAX}")
    return text.strip()


def _reason(key: str) -> str:
    return next((reason for pattern, reason in REASONS.items() if re.fullmatch(pattern, key)), "")


class _Translator:
    def __init__(self, lines: Sequence[Line], mounts: Mounts, root: Path | None) -> None:
        self._typed_root = root
        self._lines = lines
        self._values = {line.key: line.value for line in lines}
        self._result = Translation(mounts)
        self._options = self._result.options
        self._cpu_milli = CPU_MILLI
        self._cpu_limits_milli: list[int] = []
        self._rules: dict[str, Callable[[Line], None]] = {
            r"uts\.name": self._hostname,
            r"rootfs\.path": lambda _: None,
            r"idmap": self._id_range,
            r"include": self._stock_include,
            r"init\.cmd": self._command,
            r"init\.(uid|gid)": self._user,
            r"init\.groups": lambda line: self._append("group_add", *map(_id, line.value.split(","))),
            r"init\.cwd": self._directory,
            r"rootfs\.options": self._root_options,
            r"cap\.keep": self._kept_capabilities,
            r"proxmox\.rootfs": self._proxmox_root,
            r"proxmox\.mp\d+": self._proxmox_mount,
            r"proxmox\.(cores|cpulimit)": self._proxmox_cpus,
            r"signal\.halt": self._stop_signal,
            r"environment": self._variable,
            r"cap\.drop": self._dropped_capabilities,
            r"prlimit\..*": self._rlimit,
            r"sysctl\..*": self._sysctl,
            r"mount\.entry": self._mount,
            r"net\.0\.type": self._network_type,
            r"cgroup2?\.memory\.(limit_in_bytes|max)": lambda line: self._size("limit_memory", line),
            r"cgroup2?\.memory\.(soft_limit_in_bytes|low)": lambda line: self._size("memory_soft", line),
            r"cgroup2?\.memory\.(memsw\.limit_in_bytes|swap\.max)": self._swap,
            r"cgroup2?\.cpu\.(shares|weight)": self._cpu_weight,
            r"cgroup2?\.cpu\.(cfs_quota_us|max)": self._cpu_quota,
            r"cgroup\.cpu\.cfs_period_us": self._cpu_period,
            r"cgroup2?\.cpuset\.cpus": self._cores,
            r"cgroup2?\.pids\.max": self._processes,
        }

    def run(self) -> Translation:
        self._result.root = next((line for line in self._lines if line.key == "rootfs.path"), None)
        for line in self._lines:
            try:
                self._translate(line)
            except Unsupported as error:
                self._warn(line, f"Not applied: {error}")
        self._options["cpu"] = f"{min([self._cpu_milli, *self._cpu_limits_milli])}m"
        if self._cpu_limits_milli:
            self._options["limit_cpu"] = f"{min(self._cpu_limits_milli)}m"
        return self._result

    def _translate(self, line: Line) -> None:
        if PROVIDED.fullmatch(f"{line.key}={line.value}"):
            return
        for pattern, rule in self._rules.items():
            if re.fullmatch(pattern, line.key):
                rule(line)
                return
        raise Unsupported(_reason(line.key) or "Fofoca has no equivalent")

    def _warn(self, line: Line, text: str) -> None:
        self._result.warnings.append(f"{line}. {text.rstrip('.')}.")

    def _append(self, option: str, *values: str) -> None:
        self._options.setdefault(option, []).extend(values)

    def _hostname(self, line: Line) -> None:
        label = line.value.partition(".")[0]
        if not HOSTNAME_PATTERN.fullmatch(label):
            raise Unsupported("a host name has up to 63 letters, digits or hyphens")
        self._options["hostname"] = label
        if label != line.value:
            self._warn(line, f"The host name is {label}, because it cannot have a domain")

    def _id_range(self, line: Line) -> None:
        words = line.value.split()
        if len(words) != 4 or words[0] not in ("u", "g", "b"):
            raise Unsupported("the form is u|g FIRST_INSIDE FIRST_ON_HOST COUNT")
        for kind in words[0].replace("b", "ug"):
            self._result.id_ranges.append(IdRange(kind, *map(parse_count, words[1:])))

    def _stock_include(self, line: Line) -> None:
        if not line.value.endswith(("common.conf", "userns.conf")):
            raise Unsupported("Fofoca's own confinement applies. For nested containers, add --nesting")

    def _command(self, line: Line) -> None:
        try:
            self._result.command = tuple(shlex.split(line.value))
        except ValueError:
            raise Unsupported("a quotation mark is not closed") from None

    def _user(self, line: Line) -> None:
        try:
            _id(line.value)
        except Unsupported as error:
            self._result.invalid_user = f"{line}. Cannot run the container as this user: {error}."
            raise
        user = ":".join(self._values.get(key, "0") for key in ("init.uid", "init.gid"))
        if user != "0:0":
            self._options["user"] = user

    def _directory(self, line: Line) -> None:
        self._options["chdir"] = os.path.join("/", line.value)

    def _root_options(self, line: Line) -> None:
        self._mount_root(line.value.split(","))

    def _mount_root(self, options: Sequence[str]) -> None:
        if "ro" in options:
            self._options["read_only_root"] = True
        if others := [option for option in options if option not in ("", "ro", "rw", "defaults", "idmap=container")]:
            raise Unsupported(f"the options {', '.join(others)}")

    def _proxmox_root(self, line: Line) -> None:
        options = properties(line.value)
        if options.get("ro") == "1":
            self._options["read_only_root"] = True
        if size_bytes := parse_bytes(options.get("size", "0")):
            self._options["root_size"] = format_bytes(size_bytes)
        self._mount_root(mount_options(line.value, ["size"]))

    def _proxmox_mount(self, line: Line) -> None:
        options = properties(line.value)
        if not options.get("mp") or not options["volume"]:
            raise Unsupported("the form is VOLUME,mp=PATH")
        target = os.path.normpath(f"/{options['mp'].strip('/')}")
        source = options["volume"]
        is_stored = not source.startswith("/")
        if is_stored:  # `pct mount` and backups have a storage's volumes below the root.
            configured = self._result.root
            root = self._typed_root or (locate(configured) if configured else Path("/nonexistent"))
            source = f"{root.resolve()}{target}"
        flags = mount_options(line.value, ["mp"]) + ["ro"] * (options.get("ro") == "1")
        if remark := self._result.mounts.add_directory(Path(source), target, flags, is_stored=is_stored):
            self._warn(line, remark)

    def _proxmox_cpus(self, line: Line) -> None:
        if not re.fullmatch(r"[0-9]{1,4}(\.[0-9]+)?", line.value):
            raise Unsupported(f"{line.value[:80]!r} is not a number of cores")
        if float(line.value):
            self._cpu_limits_milli.append(max(CPU_MILLI_MIN, round(1000 * float(line.value))))

    def _kept_capabilities(self, line: Line) -> None:
        kept = " ".join(other.value for other in self._lines if other.key == "cap.keep").lower()
        names = set(kept.rpartition("none")[2].split())
        self._append("cap_drop", *sorted(CAPABILITIES_DEFAULT - names - set(self._options.get("cap_drop", ()))))
        if others := sorted(names - CAPABILITIES_DEFAULT):
            self._warn(line, f"The container lacks {', '.join(others)}, unless you add --cap-add")

    def _stop_signal(self, line: Line) -> None:
        if name := signal_name(line.value):
            self._options["stop_signal"] = name
        elif not is_systemd_halt_signal(line.value):
            raise Unsupported("--stop-signal does not offer this signal")

    def _variable(self, line: Line) -> None:
        if "=" not in line.value[1:]:
            raise Unsupported("the host's variables are not passed on. Add --env NAME=VALUE")
        self._append("env", line.value)

    def _dropped_capabilities(self, line: Line) -> None:
        names = line.value.lower().split()
        self._append("cap_drop", *(name for name in names if name in CAPABILITIES))
        if unknown := [name for name in names if name not in CAPABILITIES]:
            raise Unsupported(f"{unknown[0]} is not the name of a capability. The valid names are dropped")

    def _rlimit(self, line: Line) -> None:
        name = line.key.removeprefix("prlimit.")
        if name not in RLIMITS:
            raise Unsupported(f"{name} is not a resource limit")
        try:
            parse_rlimit(f"{name}={line.value}")
        except InvalidArgument as error:
            raise Unsupported(f"the value is not valid. {error.expected}") from None
        self._append("rlimit", f"{name}={line.value}")

    def _sysctl(self, line: Line) -> None:
        setting = f"{line.key.removeprefix('sysctl.')}={line.value}"
        if not SYSCTL.fullmatch(setting):
            raise Unsupported("a container can set only the parameters that start with net.")
        self._append("sysctl", setting)

    def _mount(self, line: Line) -> None:
        roots = {self._values.get("rootfs.path", "").rpartition(":")[2], os.path.abspath(line.path.parent / "rootfs")}
        if remark := self._result.mounts.add(line.value, roots - {""}):
            self._warn(line, remark)

    def _network_type(self, line: Line) -> None:
        if line.value != "empty":
            raise Unsupported(_reason(line.key))
        types = {value for key, value in self._values.items() if re.fullmatch(r"net\.\d+\.type", key)}
        if types == {"empty"}:
            self._options["network"] = "none"

    def _size(self, option: str, line: Line) -> None:
        if size_bytes := parse_bytes(line.value):
            self._options[option] = format_bytes(size_bytes)

    def _swap(self, line: Line) -> None:
        swap_bytes = parse_bytes(line.value)
        if swap_bytes and "memsw" in line.key:
            swap_bytes -= parse_bytes(self._values.get("cgroup.memory.limit_in_bytes", "0")) or 0
        if swap_bytes != 0:
            size = format_bytes(swap_bytes) if swap_bytes and swap_bytes > 0 else "SIZE"
            raise Unsupported(f"nodes offer no swap by default. If yours do, add --swap {size}")

    def _cpu_weight(self, line: Line) -> None:
        default = DEFAULT_WEIGHTS[line.key.partition(".")[2]]
        self._cpu_milli = max(CPU_MILLI_MIN, CPU_MILLI * parse_count(line.value) // default)

    def _cpu_quota(self, line: Line) -> None:
        quota, *rest = line.value.split()
        period = rest[0] if rest else self._values.get("cgroup.cpu.cfs_period_us", str(PERIOD_US))
        if quota not in ("max", "-1"):
            self._cpu_limits_milli.append(max(CPU_MILLI_MIN, 1000 * parse_count(quota) // (parse_count(period) or 1)))

    def _cpu_period(self, line: Line) -> None:
        parse_count(line.value)  # `_cpu_quota` uses the value.

    def _cores(self, line: Line) -> None:
        count = 0
        for span in line.value.split(","):
            first, _, last = span.strip().partition("-")
            count += max(1, parse_count(last or first) - parse_count(first) + 1)
        self._cpu_limits_milli.append(1000 * count)
        self._warn(line, f"This became a CPU limit of {count}, because cores differ between nodes. To pin, add --cores")

    def _processes(self, line: Line) -> None:
        if line.value == "max":
            raise Unsupported("every container has a process limit. To raise it, add --pids")
        self._options["pids"] = parse_count(line.value)
