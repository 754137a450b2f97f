"""Hand sites over to other controllers, which is the only way in which a site leaves a ledger without its removal.

A sleeping site goes to the node that rendezvous hashing selects. Of two copies that a partition has caused, the losing
one goes to the node with the other copy, which merges them.

1. The giver stores an offer in the site's row. An agent that has lost its ledger cannot get past this step.
2. The receiver stores the site. It refuses while its own copy is on offer, so two nodes never delete each other's copy.
3. The giver deletes its copy only after that write is durable. In any other case it keeps the site.

An offered site accepts no request, so the receiver gets its latest definition. Without HA, the offer of a site
that writes lasting files stands until the receiver has responded, because both nodes could otherwise start the site.
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.model.actions import MoveSite
from scheduler.model.config import SETTLE_S
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import AdoptSite, EnsureSite, RemoteSitesReported, SiteOfferEnded
from scheduler.model.site import ControlledSite, SitePhase, SiteRecord
from scheduler.settings.shared import Component, Shared
from scheduler.sites.claims import loses_to
from scheduler.sites.hosts import with_claims
from scheduler.sites.rendezvous import controller_of
from scheduler.sites.site_state import SiteState
from scheduler.sites.site_table import SiteTable
from scheduler.sites.steps import RETRY_S, SiteSteps


class SiteHandover(Component):
    """Both sides of a handover. `ensure` updates a site, and `restore` adds one from its record."""

    def __init__(
        self,
        shared: Shared,
        sites: SiteTable,
        steps: SiteSteps,
        ensure: Callable[[Effects, EnsureSite], object],
        restore: Callable[[Effects, SiteRecord], SiteState],
    ) -> None:
        super().__init__(shared)
        self._sites = sites
        self._steps = steps
        self._ensure = ensure
        self._restore = restore

    # --- The giver

    def on_members(self, fx: Effects) -> None:
        """Schedule a check of each sleeping site, because a membership change may give it another controller.

        The checks are staggered, so that only a few sites are handed over at a time.
        """
        for number, (key, state) in enumerate(self._sites.items()):
            if state.phase is SitePhase.ASLEEP:
                self._timers.set_if_unset(("site", key), fx.now + SETTLE_S + number / 100)

    def on_asleep(self, fx: Effects, state: SiteState) -> None:
        """Offer a sleeping site to its preferred controller, if that is another node and no container can write."""
        controller = controller_of(state.site.key, self._view.site_controllers())
        if controller == self._me:
            return
        self._timers.set(("site", state.site.key), fx.now + RETRY_S)
        if not state.retired and not self._sites.live_jobs.has_sole_writer(state.site.key):
            self._offer(fx, state, controller)

    def resume_offer(self, fx: Effects, state: SiteState, controller: str) -> None:
        """Repeat the stored offer of a sleeping sole writer, which `controller` may have taken before a restart."""
        is_idle = state.phase is SitePhase.ASLEEP and not state.wake_pending
        if controller not in ("", self._me) and is_idle and state.site.spec.is_sole_writer:
            self._offer(fx, state, controller)

    def on_peer_sites(self, fx: Effects, event: RemoteSitesReported) -> Sequence[ControlledSite]:
        """Offer another node the local copies that lose against its own. Return the summaries of all local copies."""
        summaries = []
        for other in event.sites:
            state = self._sites.get(other.key)
            if state is not None:
                summaries.append(state.summary())
                if loses_to(state.summary(), self._me, other, event.node):
                    self._offer(fx, state, event.node)
        return summaries

    def _offer(self, fx: Effects, state: SiteState, controller: str) -> None:
        if state.offered_to:
            return
        state.offered_to = controller
        offered_row = self._steps.write(fx, state)
        plain_row = fx.row(replace(state.record(), offered_to=""))
        fx.act(MoveSite(state.site.key, controller, offered_row, plain_row))

    def on_offer_ended(self, fx: Effects, event: SiteOfferEnded) -> None:
        state = self._sites.require(event.key)
        state.offered_to = ""
        if event.is_taken:
            self._steps.drop(fx, state)
        else:
            self._steps.write(fx, state)
            state.notify_changed(fx)

    # --- The receiver

    def check_adoption(self, record: SiteRecord) -> None:
        """Raise OperationNotAllowed or Overloaded unless this node can take a site."""
        key = record.site.key
        state = self._sites.get(key)
        if state is not None and state.offered_to:
            raise OperationNotAllowed(f"This node is handing site {key} over to {state.offered_to}.")
        if state is None and record.job:
            raise OperationNotAllowed(f"Site {key} has a container, and this node has no copy that could replace it.")
        if state is None:
            self._sites.check_site_limits(record.site)

    def on_adopt(self, fx: Effects, event: AdoptSite) -> None:
        """Store a site that passed `check_adoption`. Of two copies, the one that was changed last has priority."""
        record = event.record
        state = self._sites.get(record.site.key)
        if state is None:
            state = self._restore(fx, record)
            state.notify_changed(fx, everywhere=True)
        else:
            self.check_adoption(record)
            self._merge(fx, state, record)
        self._steps.write(fx, state)

    def _merge(self, fx: Effects, state: SiteState, other: SiteRecord) -> None:
        older, newer = sorted((other, state.record()), key=lambda record: record.changed_unix_s)
        site = with_claims(newer.site, older.site, self._wall.unix_s(fx.now))
        self._ensure(fx, EnsureSite(site, wake=False))
        state.changed_unix_s = newer.changed_unix_s
        if other.history.peak_bytes > state.history.peak_bytes:
            state.history = other.history
