"""The context that the components of a node's scheduler share, and their base class."""

from collections.abc import Callable, Hashable
from typing import NamedTuple

from scheduler.core.clock import WallClock
from scheduler.core.effects import Effects
from scheduler.core.retransmit import Retransmitter
from scheduler.core.timers import Timers
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.config import SchedulerConfig
from scheduler.model.job import Constraint
from scheduler.model.messages import BATCH_MAX, WakeHosts
from scheduler.model.resources import Resources
from scheduler.placement.after_boot import hosts_after_boot
from scheduler.placement.cluster_view import ClusterView
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.store import ClusterSettings


class Shared(NamedTuple):
    """The dependencies that all components share."""

    config: SchedulerConfig
    view: ClusterView
    timers: Timers
    number: int
    """This node's number."""
    boot_epoch: int
    """Distinguishes this run of the agent from earlier runs."""
    job_policy: JobPolicy
    version: ActiveVersion

    @property
    def settings(self) -> ClusterSettings:
        return self.job_policy.settings

    @property
    def wall(self) -> WallClock:
        return self.job_policy.wall


class Component:
    """Base class of the scheduler's components. Each component owns its state and its timer handlers."""

    def __init__(self, shared: Shared) -> None:
        self._config = shared.config
        self._view = shared.view
        self._timers = shared.timers
        self._job_policy = shared.job_policy
        self._settings = shared.settings
        self._wall = shared.wall
        self._me = shared.view.me
        self._number = shared.number
        self._boot_epoch = shared.boot_epoch
        self._cluster_version = shared.version

    def _wake_for(self, fx: Effects, request: Resources, constraints: tuple[Constraint, ...], count: int = 1) -> bool:
        """Request `count` standby hosts for a task that is about to move, and return whether there are enough."""
        names = hosts_after_boot(self._view, request, constraints)[:count]
        if len(names) < count:
            return False
        fx.send(self._view.leader, WakeHosts(names[:BATCH_MAX]))
        return True

    def _retransmitter[K: Hashable](
        self,
        kind: str,
        send_items: Callable[[Effects, str, list[K]], None],
        wait_s: float | None = None,
        wait_max_s: float | None = None,
        *,
        follows_load: bool = False,
    ) -> Retransmitter[K]:
        return Retransmitter(
            kind=kind,
            config=self._config,
            timers=self._timers,
            reachable=self._view.alive,
            send_items=send_items,
            wait_s=wait_s,
            wait_max_s=wait_max_s,
            follows_load=follows_load,
        )
