"""Pass changes of the cluster's members and hosts to the roles and controllers of this node, in a fixed order."""

from collections.abc import Callable
from typing import Any

from scheduler.components import Components
from scheduler.core.effects import Effects
from scheduler.model import events
from scheduler.model.timeline import Timeline
from scheduler.placement.node import Membership
from scheduler.queries.stored_usage import StoredUsage


class MemberEvents:
    def __init__(self, node: str, parts: Components, stored_usage: StoredUsage) -> None:
        self._me = node
        self._parts = parts
        self._stored_usage = stored_usage
        parts.timers.handle(expected_homes=self._forget_expected)

    def handlers(self) -> dict[type[events.Event], Callable[[Effects, Any], Any]]:
        return {
            events.MemberUp: self.on_change,
            events.MemberDown: self.on_change,
            events.MemberFailed: self.on_change,
            events.MemberLeft: self.on_change,
            events.MemberForgotten: lambda fx, event: self.forget(fx, event.node),
            events.HostsChanged: self.on_hosts_changed,
            events.BeginTimeline: self.on_begin_timeline,
        }

    def on_change(
        self, fx: Effects, event: events.MemberUp | events.MemberDown | events.MemberFailed | events.MemberLeft
    ) -> None:
        if event.node == self._me:
            return
        if isinstance(event, events.MemberUp):
            self._parts.view.set_membership(event.node, Membership.ALIVE, event.number)
            self._update_timelines(fx, event.node, event.timelines, event.boot_epoch)
            self._parts.leader.on_home_up(fx, event.node)
            self._parts.home.on_up(fx, event.node)
            self._parts.executor.on_up(fx, event.node)
            self._parts.services.on_up(event.node, event.boot_epoch)
        else:
            self._on_member_unreachable(fx, event)
        self._parts.home.on_home_changed(fx, event.node)
        self._parts.schedules.on_membership(fx, event.node)
        self._parts.leader.on_members(fx)
        self._stored_usage.on_members()
        review_controllers(self._parts, fx, event.node)
        if not isinstance(event, events.MemberUp):
            self._parts.sites.on_gateway_unreachable(event.node)

    def on_hosts_changed(self, fx: Effects, event: events.HostsChanged) -> None:
        view = self._parts.view
        home = self._parts.home
        view.removed -= {*event.active, *event.expired}
        view.removed |= event.removed.keys()
        still_handing_over = (view.handing_over & view.removed) - event.removed.keys()
        view.handing_over = still_handing_over | event.with_work
        if self._parts.executor.orphans.on_hosts_changed():
            self._parts.executor.reporter.refresh()
        for node, number in event.active.items():
            home.known_homes.on_recorded(fx, node, number, is_expected=True)
        for node, number in (*event.expired.items(), *event.removed.items()):
            home.known_homes.on_recorded(fx, node, number, is_expected=False)
            if view.get(node) is None:
                continue
            if view.membership(node) is Membership.UNHEARD:
                self.forget(fx, node)
            elif node in event.removed and view.alive(node):
                review_controllers(self._parts, fx, node)
            elif node in event.removed:
                self._release_removed(fx, node)

    def _release_removed(self, fx: Effects, node: str) -> None:
        """Stop waiting for a removed host. It stays in the view until gossip drops it, so that users can see it."""
        self._parts.home.on_forgotten(fx, node)
        self._parts.leader.on_forgotten(node)
        self._parts.services.table.on_member(node)
        self._stored_usage.on_members()

    def on_begin_timeline(self, fx: Effects, event: events.BeginTimeline) -> None:
        self._parts.home.on_begin_timeline(fx, event)
        boot_epoch = self._parts.executor.reporter.boot_epoch
        self._update_timelines(fx, self._me, self._parts.home.job_ids.timelines, boot_epoch)
        if event.first > 1:
            self._parts.schedules.on_older_ledger(fx)

    def _update_timelines(self, fx: Effects, home: str, timelines: tuple[Timeline, ...], boot_epoch: int) -> None:
        old_ids = {timeline.id for timeline in self._parts.view.timelines(home)}
        if self._parts.view.set_timelines(home, timelines, boot_epoch):
            self._parts.executor.on_timelines(fx, home)
            if old_ids and old_ids.isdisjoint(timeline.id for timeline in timelines):
                self._parts.leader.on_forgotten(home)
            self._stored_usage.on_members()

    def _on_member_unreachable(
        self, fx: Effects, event: events.MemberDown | events.MemberFailed | events.MemberLeft
    ) -> None:
        match event:
            case events.MemberDown():
                self._parts.view.set_membership(event.node, Membership.DOWN)
                self._parts.home.on_down(fx, event.node)
            case events.MemberFailed():
                self._parts.view.set_membership(event.node, Membership.FAILED)
                self._parts.home.on_node_unreachable(fx, event.node, self._parts.config.lost_grace_s)
            case events.MemberLeft():
                failed = self._parts.view.membership(event.node) is Membership.FAILED
                self._parts.view.set_membership(event.node, Membership.LEFT)
                if not failed:  # Removing a failed host does not restart the grace period.
                    self._parts.home.on_node_unreachable(fx, event.node, self._parts.config.left_grace_s)
        self._parts.leader.on_home_unreachable(fx, event.node)
        self._parts.executor.on_home_unreachable(fx, event.node)
        self._parts.executor.reporter.clock_check.forget(event.node)
        if event.node in self._parts.view.removed:
            self._release_removed(fx, event.node)

    def forget(self, fx: Effects, node: str) -> None:
        """Discard the state of a node that gossip has dropped permanently, once no local job has a task on it."""
        if node != self._me and not self._parts.view.alive(node) and not self._parts.view.may_be_off(node):
            self._parts.home.on_forgotten(fx, node)
            self._parts.leader.on_forgotten(node)
            self._parts.executor.on_forgotten(node)
            self._parts.services.on_forgotten(node)
            self._parts.view.forget(node)
            self._parts.releases.forget(node)
            self._stored_usage.on_members()

    def _forget_expected(self, fx: Effects) -> None:
        for node in self._parts.home.known_homes.unseen_nodes():
            self.forget(fx, node)


def review_controllers(parts: Components, fx: Effects, node: str) -> None:
    """Check the controllers of sites, services and schedules after a change of a node's availability."""
    parts.sites.handover.on_members(fx)
    parts.services.on_member(fx, node)
    parts.schedules.definitions.on_member(fx, node)
    if node in parts.view.removed and parts.view.alive(node):  # Its service instances need new homes.
        for service in parts.services.definitions.all():
            parts.services.on_timer(fx, service.key)
