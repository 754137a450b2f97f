"""Verify and change the cgroup limits, rlimits and OOM scores of running LXC containers."""

from node.containers.runtime.errors import UpdateError
from node.containers.runtime.limits import find_rlimit_mismatch, set_rlimits, update_oom_scores
from node.containers.runtime.lxc import config
from node.containers.runtime.lxc.access import is_command
from node.containers.runtime.lxc.limits import group_limits, rlimits
from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.lxc.paths import CONTAINER_GROUP
from node.containers.runtime.spec import ContainerSpec, Feature
from node.containers.runtime.updates import LimitUpdates
from node.host.cgroups import CgroupError
from scheduler.model.spec.limits import Rlimit

RLIMIT_ROUNDS_MAX = 10
VERIFIED_RLIMITS_MAX = 64


class LxcLimits(LimitUpdates):
    def __init__(self, parts: LxcParts, features: frozenset[Feature]) -> None:
        super().__init__(parts.index, "lxc", features)
        self._cgroups = parts.cgroups
        self._joiner = parts.joiner
        self._warm = parts.warm
        self._host = parts.host
        self._verified_rlimits: set[tuple[Rlimit, ...]] = set()
        """The sets of rlimits that LXC has applied correctly before, and that need no further verification."""

    def verify(self, spec: ContainerSpec) -> str | None:
        """Verify that LXC placed the container in every cgroup that has limits and applied its rlimits.

        If the supervisor created the groups, it has already verified the limits, and join.c starts nothing that has not
        joined them.
        """
        expected = rlimits(spec, self._host.open_files_max)
        if not self._joiner.creates_groups(spec):
            problem = self._find_unenforced_limit(spec)
            if problem:
                return problem
        if expected in self._verified_rlimits:
            return None
        pids = self._cgroups.payload_processes(spec.name)
        if spec.session is not None:  # the command may already have applied the limits of the submitting shell
            pids = {pid for pid in pids if not is_command(pid)}
        mismatches = (find_rlimit_mismatch(expected, pid) for pid in pids)
        problem = next(filter(None, mismatches), None)
        if pids and not problem and len(self._verified_rlimits) < VERIFIED_RLIMITS_MAX:
            self._verified_rlimits.add(expected)
        return problem

    def _find_unenforced_limit(self, spec: ContainerSpec) -> str | None:
        limits = group_limits(spec)
        controller = self._cgroups.find_missing_controller(spec.name, limits, CONTAINER_GROUP)
        if controller:
            return f"LXC did not place it in the {controller} cgroup, so its limit would not be enforced"
        return self._cgroups.find_mismatch(spec.name, limits)

    def _change(self, old: ContainerSpec, new: ContainerSpec) -> None:
        before = group_limits(old)
        after = group_limits(new)
        self._warm.retire(old.name)
        container = self._warm.container_of(old.name)
        try:
            self._cgroups.update(container, before, after)
        except CgroupError as error:
            raise UpdateError(old.name, str(error)) from error
        try:
            if new.limits.rlimits != old.limits.rlimits:  # otherwise processes keep the limits that they have set
                self._change_rlimits(new)
            self._change_score(old, new)
        except (OSError, ValueError) as error:
            self._change_rlimits(old)
            self._cgroups.update(container, after, before)
            raise UpdateError(old.name, f"cannot set rlimits: {error}") from error

    def _change_rlimits(self, spec: ContainerSpec) -> None:
        """Set the rlimits of all processes.

        Repeat until none differs, because new processes can inherit the old limits.
        """
        expected = rlimits(spec, self._host.open_files_max)
        for _ in range(RLIMIT_ROUNDS_MAX):
            pids = self._cgroups.payload_processes(self._warm.container_of(spec.name))
            outdated = [pid for pid in pids if find_rlimit_mismatch(expected, pid)]
            if not outdated:
                return
            set_rlimits(expected, outdated)

    def _change_score(self, old: ContainerSpec, new: ContainerSpec) -> None:
        """Change the OOM score of all processes, and in the configuration, which LXC applies to processes that
        attach.
        """
        if old.oom_score == new.oom_score:
            return
        container = self._warm.container_of(old.name)
        directory = self._index.existing(container)
        text = (directory.path / "config").read_text()
        directory.write("config", text.replace(config.oom_score_line(old), config.oom_score_line(new)).encode())
        for _ in range(RLIMIT_ROUNDS_MAX):
            if not update_oom_scores(self._cgroups.payload_processes(container), old.oom_score, new.oom_score):
                return
