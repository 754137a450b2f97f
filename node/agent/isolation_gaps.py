"""Find what this host lacks to isolate its containers, although they would start without it.

A node with such a gap accepts no new tasks, unless `security.accept_missing` lists the gap. Its agent still starts, so
running tasks continue. `fofoca node check` reports the same gaps.
"""

import os
import time
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from fofoca.discovery import IN_LAB
from node.base import lab_hints, logs
from node.config.agent import AgentConfig
from node.host.cgroups.devices import can_load_filter
from node.host.devices.device_files import host_gpus
from node.host.preflight.checks import Finding, Severity
from node.host.preflight.host_view import HostView
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.formatting import abbreviate_list

CONTAINER_IDS = 1_000 * 65_536
"""The number of host ids for containers, from runtime.first_user_id: one range for each of the first 1,000 owners."""
REFRESH_S = 30.0

log = logs.get("agent")


class Gap(NamedTuple):
    """A missing protection."""

    name: str
    """Its name in `security.accept_missing`."""
    effect: str
    """A short phrase that fits into a node's report."""
    cause: str
    fix: str


class GapWatch:
    """Follows the gaps of a running agent, because accounts, swap and GPUs can be added at any time."""

    def __init__(self, host: HostView, config: AgentConfig, apparmor_error: str, version: ActiveVersion) -> None:
        self._host = host
        self._config = config
        self._apparmor_error = apparmor_error
        self._version = version
        self._gaps: list[Gap] = []
        self._read_s = -inf

    def fault(self) -> str:
        """Return the reason why the node must not accept tasks, or "". This call blocks briefly."""
        if time.monotonic() - self._read_s >= REFRESH_S:
            self._read_s = time.monotonic()
            self._refresh()
        if not self._version.allows(11):
            return ""
        for gap in self._gaps:
            if not _is_accepted(gap, self._config):
                return f'{gap.effect} (run `fofoca node check` there, or add "{gap.name}" to security.accept_missing)'
        return ""

    def _refresh(self) -> None:
        gaps = list(_find_gaps(self._host, self._config, self._apparmor_error))
        for gap in gaps:
            if gap not in self._gaps:
                log.warning(gap.effect, why=gap.cause, fix=gap.fix)
        self._gaps = gaps


def check_gaps(host: HostView, config: AgentConfig, apparmor_error: str) -> Iterator[Finding]:
    # A host without a configuration is about to get one, which has other user ids.
    severity = Severity.WARNING if config == AgentConfig() else Severity.ERROR
    for gap in _find_gaps(host, config, apparmor_error):
        if _is_accepted(gap, config):
            yield Finding(gap.name, Severity.NOTE, gap.cause, f"{gap.effect}, which is accepted", gap.fix)
        else:
            meaning = f"{gap.effect}, so from cluster version 11 the node accepts no new tasks"
            fix = f'{gap.fix}. To run tasks anyway, add "{gap.name}" to security.accept_missing'
            yield Finding(gap.name, severity, gap.cause, meaning, fix)


def _is_accepted(gap: Gap, config: AgentConfig) -> bool:
    accepted = config.security.accept_missing
    if accepted is None:
        return lab_hints.AGENT_VARIABLE in os.environ or IN_LAB in os.environ  # The latter is for `node check`.
    return gap.name in accepted


def _find_gaps(host: HostView, config: AgentConfig, apparmor_error: str) -> Iterator[Gap]:
    if apparmor_error:
        fix = "install the apparmor package, let the agent load profiles, and restart the agent"
        yield Gap("apparmor", "the AppArmor profile of containers is not loaded", apparmor_error, fix)
    # Other containers have only their own device files, and cannot create more.
    if config.host.is_login and _has_assignable_devices(host, config) and not _has_device_filter(host):
        cause = "the host has neither the devices controller of cgroup v1, nor pure cgroup v2 with BPF"
        fix = 'mount that controller, run the agent outside a container, or set host.isolation = "sandbox"'
        yield Gap("device-filter", "jobs of local accounts can open every GPU", cause, fix)
    if _has_unlimited_swap(host):
        fix = "add swapaccount=1 to the kernel command line, or run swapoff -a"
        yield Gap("swap-limit", "containers can use unlimited swap", "the kernel does not account for swap", fix)
    if users := sorted(set(_users_with_container_ids(host))):
        cause = f"the subordinate ids of {abbreviate_list(users, 5)} overlap the ids of containers"
        fix = (
            "remove those ranges from /etc/subuid and /etc/subgid, or drain the node and set runtime.first_user_id "
            "above them (such as 1900000000)"
        )
        yield Gap("private-ids", "local users can access the files and processes of containers", cause, fix)


def _has_assignable_devices(host: HostView, config: AgentConfig) -> bool:
    return bool(host_gpus(host.root)) or not all(map(str.isdigit, config.resources.extra.values()))


def _has_device_filter(host: HostView) -> bool:
    """LXC silently omits its BPF filter if the kernel refuses it, or if the host has any v1 hierarchy."""
    if host.exists("/sys/fs/cgroup/cgroup.controllers"):
        return can_load_filter()
    return host.exists("/sys/fs/cgroup/devices/devices.list")


def _has_unlimited_swap(host: HostView) -> bool:
    if len((host.text("/proc/swaps") or "").splitlines()) <= 1:  # The first line is a header.
        return False
    if not host.exists("/sys/fs/cgroup/cgroup.controllers"):
        return not host.exists("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes")
    groups = host.root / "sys/fs/cgroup"  # The root group has neither file.
    return any(groups.glob("*/memory.max")) and not any(groups.glob("*/memory.swap.max"))


def _users_with_container_ids(host: HostView) -> Iterator[str]:
    """Yield the local users who can map the ids of containers. The agent writes its maps without subordinate ids."""
    for path in ("/etc/subuid", "/etc/subgid"):
        for line in (host.text(path) or "").splitlines():
            match line.split(":"):
                case [user, first, count] if user not in ("root", "0") and first.isdecimal() and count.isdecimal():
                    if host.first_user_id - int(count) < int(first) < host.first_user_id + CONTAINER_IDS:
                        yield user
