"""Take snapshots of a host, and compare them to check that Fofoca leaves alone what it did not create.

    python3 host_state.py          print a snapshot as JSON

This file uses only the standard library, so that it can be piped into a lab node or an emulated host. A snapshot maps
each kind of state to a list of lines. The lines omit counters, timers and IDs, which change without anyone's action.
"""

import json
import os
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

Snapshot = dict[str, list[str]]

VOLATILE_SYSCTLS = re.compile(
    r"kernel/(ns_last_pid|tainted|random|perf_event_max_sample_rate|perf_cpu_time_max_percent)$"
    r"|kernel/hung_task_(warnings|detect_count)$"
    r"|vm/(stat_refresh|drop_caches|compact_memory|\w+_reserve_kbytes)$|fs/(binfmt_misc|nfs)$|sunrpc$|dev$"
    r"|net/(ipv4/tcp_fastopen_key|netfilter/nf_log)$"
)
"""The kernel changes these settings itself, or reading them has an effect."""
INIT_SYSTEM = re.compile(
    r"mounts: (/run/(user|credentials|systemd)/|/proc/sys/fs/binfmt_misc|/sys/kernel/)"
    r"|cgroups: \S+\.(slice|scope|mount|service)\b"
)
"""systemd adds and removes these whenever a user logs in or a service starts."""
LINK = r"(ff[\w-]+|fofoca[\w.-]*)"
CREATED_BY_FOFOCA = re.compile(
    r"mounts: /(var/lib|run)/fofoca|loop devices: /var/lib/fofoca|cgroups: \S+/fofoca"
    rf"|(links|addresses): {LINK} |routes: .*(\bproto 247\b|\bdev {LINK} )|firewall: table \w+ fofoca"
    r"|firewall: table ip6? filter: chain DOCKER-USER: .*(fofoca|mark)"
)
"""The state that exists while an agent is installed, with the default names and directories."""
SET_UP_STEPS = re.compile(
    r"sysctls: net/(ipv4/ip_forward|ipv[46]/conf/[^/]+/(force_)?forwarding|ipv4/conf/all/accept_redirects) "
    r"|sysctls: net/(core/netdev_max_backlog|ipv[46]/neigh/default/gc_thresh[23]) "
    r"|sysctls: (kernel/(keys/max(keys|bytes)|pid_max|(dmesg|kptr)_restrict)|fs/(inotify/\w+|protected_\w+links)) "
    r"|sysctls: net/ipv6/conf/[^/]+/accept_ra |controllers: .*\(added\)$"
)
"""The changes that docs/operations/network.md documents, with their side effects in the kernel."""


def snapshot() -> Snapshot:
    """Return the state of the host, as this process sees it."""
    return {
        "mounts": list(_mounts()),
        "loop devices": list(_loop_devices()),
        "cgroups": [entry.path for top in _cgroup_roots() for entry in os.scandir(top) if entry.is_dir()],
        "controllers": [
            f"{top} {controller}"
            for top in _cgroup_roots()
            for controller in _read(f"{top}/cgroup.subtree_control").split()
        ],
        **_interfaces(),
        "routes": list(_routes()),
        "firewall": list(_firewall()),
        "sysctls": list(_sysctls()),
    }


def differences(before: Snapshot, after: Snapshot, installed: bool = True, ignore: str = "") -> list[str]:
    """Return one line, such as `mounts: /home nfs4 ... (removed)`, for each change that Fofoca must not make.

    While Fofoca is `installed`, its own mounts, cgroups, interfaces, routes and firewall tables may exist. Otherwise
    they are reported as leftovers. Lines in which the regular expression `ignore` is found are not reported.
    """
    allowed = [INIT_SYSTEM, SET_UP_STEPS, *([CREATED_BY_FOFOCA] if installed else [])]
    lines = (line for line in _changes(before, after) if not any(pattern.match(line) for pattern in allowed))
    return [line for line in lines if not (ignore and re.search(ignore, line))]


def _changes(before: Snapshot, after: Snapshot) -> Iterator[str]:
    for kind in before:
        if kind == "sysctls":  # they appear and disappear with kernel modules and interfaces, so only values count
            old, new = (dict(line.split(" = ", 1) for line in state[kind]) for state in (before, after))
            changed = (name for name in old if new.get(name, old[name]) != old[name])
            yield from (f"{kind}: {name} = {new[name]} (was {old[name]})" for name in changed)
        else:
            old = Counter(before[kind])
            new = Counter(after[kind])
            yield from (f"{kind}: {line} (removed)" for line in (old - new).elements())
            yield from (f"{kind}: {line} (added)" for line in (new - old).elements())


def _read(path: str) -> str:
    """Return a file's content, or "" if it has disappeared or is not readable."""
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.read().decode(errors="replace")
    return ""


def _output(program: str, *arguments: str) -> str:
    """Return a program's output, or "" if it is not installed or needs root."""
    path = shutil.which(program, path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")
    if path is None:
        return ""
    for _ in range(5):  # a listing can fail if the state changes meanwhile
        done = subprocess.run([path, *arguments], capture_output=True, text=True, check=False)
        if done.returncode == 0 or os.geteuid() != 0:
            break
    return done.stdout


def _mounts() -> Iterator[str]:
    for line in _read("/proc/self/mountinfo").splitlines():
        left, _, right = line.partition(" - ")
        _, _, _, root, point, options, *tags = left.split(" ")
        kind, source, *_ = right.split(" ")
        yield " ".join([point, kind, source, root, options, *(tag.partition(":")[0] for tag in tags)])


def _loop_devices() -> Iterator[str]:
    names = os.listdir("/sys/block") if os.path.isdir("/sys/block") else []
    return filter(None, (_read(f"/sys/block/{name}/loop/backing_file").strip() for name in names))


def _cgroup_roots() -> list[str]:
    mounts = (line.split() for line in _read("/proc/self/mounts").splitlines())
    return sorted(
        {point for _, point, kind, *_ in mounts if kind in ("cgroup", "cgroup2") and point.startswith("/sys/")}
    )


def _interfaces() -> Snapshot:
    links = []
    addresses = []
    for link in json.loads(_output("ip", "-json", "address") or "[]"):
        if name := link.get("ifname"):
            links.append(
                f"{name} mtu {link['mtu']} {'up' if 'UP' in link['flags'] else 'down'} {link.get('master', '')}".strip()
            )
            lasting = (
                address
                for address in link["addr_info"]
                if address.get("scope") != "link" and not address.get("temporary")
            )
            addresses += [f"{name} {address['local']}/{address['prefixlen']}" for address in lasting]
    return {"links": links, "addresses": addresses}


def _routes() -> Iterator[str]:
    """Yield routes and routing rules, except those that the kernel derives from addresses."""
    for family in ("-4", "-6"):
        for line in _output("ip", family, "-oneline", "route", "show", "table", "all").splitlines():
            if " proto kernel " not in line:
                yield " ".join(re.sub(r"expires \S+|linkdown", "", line).split())
        yield from (f"rule {family} {' '.join(line.split())}" for line in _output("ip", family, "rule").splitlines())


def _firewall() -> Iterator[str]:
    """Yield each line of the rule set with its table and chain. The elements of sets are omitted."""
    blocks: list[str] = []
    for line in map(str.strip, _output("nft", "--stateless", "--terse", "list", "ruleset").splitlines()):
        if line == "}":
            blocks.pop()
        elif line.endswith("{"):
            blocks.append(line[:-2])
            yield ": ".join(blocks)
        elif line:
            yield ": ".join([*blocks, line])
    if _read("/proc/net/ip_tables_names"):
        rules = _output("iptables-legacy-save").splitlines()
        yield from (re.sub(r" \[\d+:\d+\]", "", line) for line in rules if not line.startswith("#"))


def _sysctls(directory: str = "") -> Iterator[str]:
    """Yield the writable kernel settings."""
    with suppress(OSError):  # an interface was removed during the scan
        for entry in list(os.scandir(f"/proc/sys/{directory}")):
            name = f"{directory}{entry.name}"
            if VOLATILE_SYSCTLS.match(name) or re.fullmatch(rf"net/ipv./(conf|neigh)/{LINK}", name):
                continue
            if entry.is_dir():
                yield from _sysctls(f"{name}/")
            elif entry.stat().st_mode & 0o200 and (value := _read(entry.path)):
                yield f"{name} = {' '.join(value.split())}"


if __name__ == "__main__":
    print(json.dumps(snapshot()))
