"""Move a site to a chosen node, because its own node is short of memory or for a rebalance.

The move is a replacement (see `replacement.py`). Unlike in a drain, the site stays where it is if the move fails. Moves
are not stored, because both the node and the rebalance repeat their requests.
"""

from scheduler.core.effects import Effects
from scheduler.model.errors import SchedulerError
from scheduler.model.rebalance import SITE_PREFIX, MoveInstance, MoveStatus
from scheduler.model.site import SitePhase
from scheduler.settings.shared import Component, Shared
from scheduler.sites.replacement import SiteReplacement
from scheduler.sites.site_state import HomeJobs, SiteMove, SiteState
from scheduler.sites.site_table import SiteTable
from scheduler.sites.steps import SiteSteps

PATIENCE_S = 30.0
"""How long a move waits for its site to settle, and then for capacity."""


class SiteMoves(Component):
    """Manages the latest move of each site that this node controls."""

    def __init__(
        self, shared: Shared, jobs: HomeJobs, sites: SiteTable, replacement: SiteReplacement, steps: SiteSteps
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._sites = sites
        self._replacement = replacement
        self._steps = steps
        self._timers.handle(site_move=self._on_timer)

    def on_move(self, fx: Effects, event: MoveInstance) -> MoveStatus:
        """Start or continue a rebalance's move, and return its status. A frozen site is stopped instead."""
        state = self._sites.get(event.service.removeprefix(SITE_PREFIX))
        if state is None or event.instance not in (state.job, *state.retired):
            return MoveStatus(is_finished=True, replacement=state.job if state is not None else 0)
        if event.instance != state.job:
            return MoveStatus()  # The old container is finishing its requests.
        key = f"{event.key}/{event.target}"
        if state.move is None or (state.move.key, state.move.job) != (key, event.instance):
            if state.next_job:
                return MoveStatus(is_finished=True, failure="its container is already being replaced")
            state.move = SiteMove(key, state.job, event.target, event.reason or "rebalance", fx.now)
        move = state.move
        if not (move.successor or move.failure):
            self._advance(fx, state, move)
        return MoveStatus(bool(move.failure), move.successor, move.failure)

    def relieve(self, fx: Effects, state: SiteState, source: str, target: str) -> None:
        """Move an awake site at the request of its node. A repeated request has no effect."""
        is_repeated = state.move is not None and fx.now - state.move.since_s < PATIENCE_S
        if state.phase is SitePhase.AWAKE and not state.next_job and not (is_repeated and state.is_moving_its_job):
            state.move = SiteMove("", state.job, target, f"{source} was short of memory", fx.now)
            self._advance(fx, state, state.move)

    def check_successor(self, fx: Effects, state: SiteState) -> None:
        """Abandon a move whose new container was placed on another node than the target."""
        job = self._jobs.running_job(state.next_job)
        move = state.move
        if move is not None and job is not None and job.id == move.successor and job.task(0).node != move.target:
            self._replacement.reject_successor(fx, state, f"{move.target} has no capacity for it")

    def _advance(self, fx: Effects, state: SiteState, move: SiteMove) -> None:
        if state.phase is SitePhase.FROZEN:
            self._steps.stop(fx, state)
        elif state.phase is SitePhase.AWAKE and not state.next_job:
            try:
                self._replacement.start_move(fx, state, move)
            except SchedulerError as error:
                move.failure = f"its replacement was refused: {error}"
                return
            self._timers.set(("site_move", state.site.key), fx.now + PATIENCE_S)
            self._steps.write(fx, state)
        elif fx.now - move.since_s > PATIENCE_S:
            move.failure = f"it is still {state.phase}"
        self._steps.arm(state)

    def _on_timer(self, fx: Effects, key: str) -> None:
        state = self._sites.get(key)
        if state is None or state.move is None or state.next_job != state.move.successor:
            return
        job = self._jobs.get(state.next_job)
        if job is not None and job.waiting:
            self._replacement.reject_successor(fx, state, f"{state.move.target} has no capacity for it")
            self._steps.write(fx, state)
            self._steps.arm(state)
