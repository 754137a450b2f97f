"""Hold this node's write leases (see `model/write_lease.py`).

Votes extend a lease only while it is valid. Once it has expired, the home node may have replaced its tasks. The node
then first collects votes, which prevent a new revocation, and then has the home node confirm every frozen task.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from scheduler.core.effects import Effects
from scheduler.executor.part import NodePart, NodeShared, emit_task_event
from scheduler.executor.status_reports import StatusReports
from scheduler.model.actions import DropWriteLease, SetWriteLease
from scheduler.model.events import WriteLeasesFound
from scheduler.model.messages import Admit, LongRenewal, Renewal, RenewalRequest, TermsRequest, TermsResponse
from scheduler.model.notice import NoticeKind
from scheduler.model.task import AllocationId
from scheduler.model.task_range import RangeId
from scheduler.model.write_lease import POLL_S, HeldLease, LeaseTerms

RENEWALS = 6
"""The number of renewals within the duration of one lease."""
IDLE_S = 60.0
"""How long a lease is renewed without a task, so that a series of short jobs acquires it only once."""


@dataclass(slots=True)
class _Lease:
    """A lease on this node. `HeldLease` describes the fields that it shares."""

    home: str
    used_s: float
    until_s: float = -inf
    terms: LeaseTerms | None = None
    oldest_serial: int = 0
    epoch: int = 0
    inherited_s: float = -inf
    """The expiry from earlier terms or from the previous agent. It applies until the present witnesses have voted."""
    votes: dict[str, float] = field(default_factory=dict)
    """The time until which each witness has voted."""
    requested_s: float = -inf
    """The time of the latest request for votes."""
    terms_s: float = -inf
    """The time of the request to which `terms` responded."""
    leaving: set[str] = field(default_factory=set)
    """The witnesses whose agents have announced their stop."""
    frozen: dict[AllocationId, None] = field(default_factory=dict)
    """The tasks for which an event has reported the lease's expiry."""

    def relies_until_s(self, witness: str) -> float:
        return max(self.votes.get(witness, -inf), self.inherited_s)

    @property
    def voted_until_s(self) -> float:
        """The time until which enough witnesses have voted."""
        if self.terms is None:
            return -inf
        latest_first = sorted((self.votes.get(witness, -inf) for witness in self.terms.witnesses), reverse=True)
        return min(latest_first[: self.terms.votes_to_renew], default=inf)


class WriteLeaseHolder(NodePart):
    def __init__(self, node: NodeShared, statuses: StatusReports, ranges_of: Callable[[str], list[RangeId]]) -> None:
        super().__init__(node)
        self._statuses = statuses
        self._ranges_of = ranges_of
        """Returns the running ranges of a home node that need its lease."""
        self._leases: dict[str, _Lease] = {}
        self._is_leaving = False
        self._timers.handle(write_lease=self._on_timer)

    def on_found(self, fx: Effects, event: WriteLeasesFound) -> None:
        for held in event.leases:
            self._leases[held.home] = _Lease(
                held.home, fx.now, held.until_s, held.terms, held.oldest_serial, held.epoch, inherited_s=held.until_s
            )
            self._renew_now(fx, held.home)

    def acquire(self, fx: Effects, home: str) -> None:
        """Hold the lease for a home node's task. The task's supervisor runs the command once the lease is valid."""
        if home in self._leases:
            self._leases[home].used_s = fx.now
        else:
            self._leases[home] = _Lease(home, fx.now)
            self._renew_now(fx, home)

    def is_outdated(self, home: str, request: Admit) -> bool:
        """Return whether an admission request precedes a revocation, which may have replaced its attempts."""
        lease = self._leases.get(home)
        return lease is not None and request.spec.has_write_lease and request.lease_epoch < lease.epoch

    def on_up(self, fx: Effects, node: str) -> None:
        for lease in self._leases.values():
            lease.leaving.discard(node)
            is_involved = node == lease.home or (lease.terms is not None and node in lease.terms.witnesses)
            if is_involved:
                self._renew_now(fx, lease.home)

    def on_agent_leaving(self, fx: Effects) -> None:
        self._is_leaving = True
        for home in self._leases:
            self._renew_now(fx, home)

    def outlast_restart(self, now: float) -> bool:
        """Return whether every valid lease has been extended for the time in which the agent may be absent."""
        return not any(now < lease.until_s <= now + self._config.write_lease_s for lease in self._leases.values())

    def on_renewal(self, fx: Effects, witness: str, renewal: Renewal | LongRenewal) -> None:
        lease = self._leases.get(renewal.home)
        if lease is None or renewal.boot_epoch != self._boot_epoch:
            return
        is_leaving = renewal.is_leaving if isinstance(renewal, Renewal) else not self._is_leaving
        if (
            is_leaving and witness not in lease.leaving
        ):  # The other witnesses are no longer spare, nor perhaps this one.
            lease.leaving.add(witness)
            self._renew_now(fx, renewal.home)
        had_votes = lease.voted_until_s > fx.now
        relied_s = lease.relies_until_s(witness)
        if renewal.clock_s == lease.requested_s:
            lease.votes[witness] = renewal.clock_s + renewal.lease_s
        else:  # A later request has allowed the witness to withdraw anything beyond the usual duration.
            until_s = renewal.clock_s + min(renewal.lease_s, self._config.write_lease_s)
            lease.votes[witness] = max(until_s, lease.votes.get(witness, -inf))
        if lease.until_s > fx.now:
            self._extend(fx, lease)
        elif not had_votes and lease.voted_until_s > fx.now:
            self._request_terms(fx, lease)
        if lease.relies_until_s(witness) < relied_s:  # Until the witness learns this, a revocation waits for it.
            self._renew_now(fx, renewal.home)

    def on_terms(self, fx: Effects, home: str, response: TermsResponse) -> None:
        lease = self._leases.get(home)
        if lease is None or response.boot_epoch != self._boot_epoch or response.clock_s < lease.terms_s:
            return
        lease.terms_s = response.clock_s
        if lease.until_s <= fx.now < response.confirmed_until_s:
            self._report_freeze(fx, lease)
            lease.inherited_s = response.confirmed_until_s
            self._store(fx, lease, response.confirmed_until_s, is_confirmed=True)
            self._timers.set(("write_lease", home), fx.now + self._renewal_interval_s)
        if (response.terms, response.epoch) != (lease.terms, lease.epoch):
            lease.terms = response.terms
            lease.epoch = response.epoch
            lease.inherited_s = lease.until_s
            self._store(fx, lease, lease.until_s)
            self._renew_now(fx, home)

    @property
    def _renewal_interval_s(self) -> float:
        return self._config.write_lease_s / RENEWALS

    def _renew_now(self, fx: Effects, home: str) -> None:
        self._timers.set(("write_lease", home), fx.now)

    def _on_timer(self, fx: Effects, home: str) -> None:
        lease = self._leases[home]
        if self._is_leaving or fx.now > lease.used_s + IDLE_S:
            if not self._writers(home) and not self._ranges_of(home):
                self._release(fx, lease)
                return
            lease.used_s = fx.now
        self._report_freeze(fx, lease)
        has_no_home = home in self._view.removed - self._view.handing_over and not self._view.alive(home)
        if has_no_home or not self._cluster_version.allows(11):
            lease.inherited_s = inf
            self._store(fx, lease, inf, is_confirmed=True)
        else:
            if lease.until_s > fx.now:
                self._extend(fx, lease)
            self._request_votes(fx, lease)
            self._request_terms(fx, lease)
        interval_s = self._renewal_interval_s if lease.until_s > fx.now else min(POLL_S, self._renewal_interval_s)
        self._timers.set(("write_lease", home), fx.now + interval_s)

    def _extend(self, fx: Effects, lease: _Lease) -> None:
        """Apply the votes to a valid lease. That shortens a lease which was extended for an agent's restart."""
        until_s = lease.voted_until_s
        if lease.terms is not None and until_s > fx.now + self._renewal_interval_s:
            lease.inherited_s = -inf
            lease.oldest_serial = lease.terms.serial
        until_s = max(until_s, lease.inherited_s)
        if until_s != lease.until_s:
            self._store(fx, lease, until_s)

    def _store(self, fx: Effects, lease: _Lease, until_s: float, *, is_confirmed: bool = False) -> None:
        lease.until_s = until_s
        self._report_freeze(fx, lease)
        fx.act(
            SetWriteLease(HeldLease(lease.home, until_s, lease.terms, lease.oldest_serial, lease.epoch), is_confirmed)
        )

    def _report_freeze(self, fx: Effects, lease: _Lease) -> None:
        if -inf < lease.until_s <= fx.now:
            text = f"frozen: {self._me} could not renew the task's write lease"
            frozen_unix_s = self._wall.unix_s(lease.until_s)
            for id_ in self._writers(lease.home):
                local = self._allocations[id_]
                if local.running and id_ not in lease.frozen:
                    lease.frozen[id_] = None
                    emit_task_event(fx, self._me, local, NoticeKind.TASK_FROZEN, text, frozen_unix_s)
        elif lease.frozen:
            text = f"resumed: {self._me} has the task's write lease again"
            for id_ in filter(lease.frozen.__contains__, self._writers(lease.home)):
                emit_task_event(fx, self._me, self._allocations[id_], NoticeKind.TASK_THAWED, text)
            lease.frozen.clear()

    def _request_votes(self, fx: Effects, lease: _Lease) -> None:
        lease.requested_s = fx.now
        if lease.terms is None:
            return
        staying = {
            witness
            for witness in lease.terms.witnesses
            if self._view.alive(witness) and witness not in lease.leaving and lease.votes.get(witness, -inf) > fx.now
        }
        for witness in lease.terms.witnesses:
            relied_s = max(lease.relies_until_s(witness) - fx.now, 0.0)
            request = RenewalRequest(
                lease.home,
                self._boot_epoch,
                fx.now,
                relied_s=min(relied_s, self._config.left_grace_s),
                is_expired=lease.until_s <= fx.now,
                is_leaving=self._is_leaving,
                is_spare=len(staying - {witness}) >= lease.terms.votes_to_renew,
            )
            if self._view.alive(witness):
                fx.send(witness, request)

    def _request_terms(self, fx: Effects, lease: _Lease) -> None:
        """Request the present terms, and for an expired lease with enough votes also the confirmation of its tasks."""
        if not self._view.alive(lease.home):
            return
        if lease.until_s <= fx.now and lease.terms is not None:
            lease.oldest_serial = lease.terms.serial
        request = TermsRequest(self._boot_epoch, fx.now, lease.oldest_serial, lease.epoch)
        if lease.until_s <= fx.now < lease.voted_until_s:
            ids, ranges = tuple(self._writers(lease.home)), tuple(self._ranges_of(lease.home))
            request = request.to_confirm(lease.voted_until_s, ids, ranges)
            if lease.until_s > -inf:  # The status makes the home node reinstate or stop each frozen attempt.
                self._statuses.send_now(fx, lease.home)
        fx.send(lease.home, request)

    def _writers(self, home: str) -> list[AllocationId]:
        return [
            id_
            for id_, local in self._allocations.items()
            if local.result is None and local.allocation.home == home and local.allocation.spec.has_write_lease
        ]

    def _release(self, fx: Effects, lease: _Lease) -> None:
        del self._leases[lease.home]
        fx.act(DropWriteLease(lease.home))
        if lease.terms is not None and self._view.alive(lease.home):
            fx.send(lease.home, TermsRequest(self._boot_epoch, fx.now, lease.terms.serial + 1, is_release=True))
