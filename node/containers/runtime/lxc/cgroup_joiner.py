"""Move containers into their cgroups instead of letting LXC do it, which is slow with the many hierarchies of v1.

The mechanism is the preloaded library join.c, which has the details. This module decides which processes join which
groups, and generates the supervisor's directives to create those groups.
"""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from node.containers.runtime import compiler
from node.containers.runtime.lxc.limits import device_rules, group_limits
from node.containers.runtime.lxc.paths import CONTAINER_GROUP
from node.containers.runtime.spec import ContainerSpec
from node.host.cgroups import PAYLOAD, PIVOT, Cgroups
from node.host.cgroups.layouts import Hierarchy

LIBRARY = compiler.Program(
    "join",
    shared=("sockets.c",),
    compilers=("cc", "gcc", "clang"),
    flag_sets=(("-Os", "-s", *compiler.HARDENING, "-shared", "-fPIC"), ("-shared", "-fPIC")),
)
SHARED_CONTROLLERS = ("memory", "pids")
"""The controllers in which LXC's own processes share one group, so that they count towards neither a container nor the
agent.
"""
TIMEOUT_S = 10
Directives = list[tuple[str, object]]


def build(cache: Path, lxc_execute: str) -> Path | None:
    """Return the library's path, or None if it cannot be compiled or LXC does not load it. This call blocks briefly."""

    def works(library: Path) -> bool:
        """Return whether LXC loads the library, which then makes it exit with a special code."""
        if not library.exists():
            return False
        env = {"LD_PRELOAD": str(library), "FOFOCA_GROUPS": "?"}
        try:
            result = subprocess.run([lxc_execute], env=env, capture_output=True, timeout=TIMEOUT_S, check=False)
        except OSError, subprocess.TimeoutExpired:
            return False
        return result.returncode == compiler.USAGE_ERROR

    return compiler.ensure_compiled(LIBRARY, cache, works)


class CgroupJoiner:
    """Applies join.c to one agent's containers. Without the library, LXC handles all cgroups itself."""

    def __init__(self, library: Path | None, cgroups: Cgroups) -> None:
        self._built = library
        self._library = library if cgroups.layout.has_v1 else None
        self._cgroups = cgroups
        controllers = SHARED_CONTROLLERS if self._library is not None else ()
        hierarchies = dict.fromkeys(map(cgroups.layout.hierarchy_for, controllers))
        self._monitors = ":".join(map(self._ensure_pivot_group, hierarchies))

    @property
    def has_library(self) -> bool:
        return self._built is not None

    def variables(self, spec: ContainerSpec) -> dict[str, str]:
        """Return the variables that preload the library into lxc-execute and set whether the command runs as PID 1."""
        if self._built is None:
            return {}
        variables = {"LD_PRELOAD": str(self._built)}
        if self.runs_as_init(spec):
            variables["FOFOCA_FIRST"] = "1"
        return variables

    def runs_as_init(self, spec: ContainerSpec) -> bool:
        """Return whether the command runs as PID 1 in the container. Without the library, LXC's init does."""
        return self._built is not None and spec.first and not spec.within

    def applies_to(self, spec: ContainerSpec) -> bool:
        """Return whether the library moves this container into its cgroups.

        It does not for a container that shares a network. On Linux 5.15 and older, LXC's first process would then lack
        the permission to join. Neither does it for a system container, which operators also enter with a plain
        `lxc-attach`. That command stays within the container's limits only if LXC manages the groups.
        """
        shares_network = spec.host_network or (spec.network is not None and spec.network.group)
        return self._library is not None and not (spec.within or shares_network or spec.files.root_volume)

    def creates_groups(self, spec: ContainerSpec) -> bool:
        """Return whether the supervisor can create all cgroups. Otherwise the groups with limits must already exist."""
        return self.applies_to(spec) and self._planned_writes(spec) is not None

    def directives(self, spec: ContainerSpec) -> Directives:
        """Return the supervisor's directives for the cgroups to create before it starts LXC and to remove
        afterwards.
        """
        if not self.applies_to(spec):
            return []
        layout = self._cgroups.layout
        home = layout.hierarchy_for("name=systemd") or layout.hierarchies[0]
        return [
            ("library", self._library),
            ("monitor", self._monitors),
            ("home", f"{home.mount}/{self._cgroups.root}/{spec.name}/monitor"),
            *(("limit", f"{file} {value}") for file, value in self._planned_writes(spec) or self._inner_writes(spec)),
        ]

    def _planned_writes(self, spec: ContainerSpec) -> list[tuple[str, str]] | None:
        if device_rules(spec):
            return None
        return self._cgroups.plan_writes(spec.name, group_limits(spec), CONTAINER_GROUP)

    def _inner_writes(self, spec: ContainerSpec) -> Iterator[tuple[str, str]]:
        """Yield the (file, value) writes for the container's own group."""
        for unified, file, value in self._cgroups.inner_writes(spec.name, group_limits(spec)):
            group = self._cgroups.directory(file.partition(".")[0], spec.name)
            if group is not None and not unified:
                yield f"{group}/{CONTAINER_GROUP}/{file}", value

    def environment(self, name: str, workdir: str, owner: int) -> tuple[str, ...]:
        """Return the variables that configure join.c for lxc-attach.

        The command joins the container's control groups and starts in `workdir`. Its pipes or its terminal belong to
        the host uid `owner`.
        """
        if self._built is None:
            return ()
        groups = (
            f"{hierarchy.mount}/{self._cgroups.root}/{name}/{PAYLOAD}/{CONTAINER_GROUP}/{_join_file(hierarchy)}"
            for hierarchy in self._cgroups.layout.hierarchies
            if self._library is not None
        )
        variables = {"GROUPS": ":".join(groups), "WORKDIR": workdir, "OWNER": owner}
        return f"LD_PRELOAD={self._built}", *(f"FOFOCA_{key}={value}" for key, value in variables.items())

    def _ensure_pivot_group(self, hierarchy: Hierarchy | None) -> str:
        assert hierarchy is not None, "factory.py has verified that the controller exists"
        group = f"{hierarchy.mount}/{self._cgroups.root}/{PIVOT}"
        os.makedirs(group, exist_ok=True)
        return f"{group}/{_join_file(hierarchy)}"


def _join_file(hierarchy: Hierarchy) -> str:
    """Return the file through which a single-threaded process joins a group.

    On v1, `tasks` avoids waiting for all concurrent forks.
    """
    return "cgroup.procs" if hierarchy.unified else "tasks"
