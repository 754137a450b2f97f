"""Vote on other nodes' write leases (see `model/write_lease.py`), and report when those votes have expired.

Usual votes are not stored, so they continue while the ledger is unavailable. A restarted witness assumes that it has
just voted on every lease. Only the long votes for an agent's restart have a row.
"""

from dataclasses import dataclass
from math import inf

from scheduler.core.effects import Effects
from scheduler.core.records import LONG_VOTE, META, Rows
from scheduler.model.messages import LongRenewal, Renewal, RenewalRequest, Revocation, RevocationAck
from scheduler.model.write_lease import CLOCK_DRIFT_FACTOR, ENFORCEMENT_S, REFUSAL_S
from scheduler.settings.shared import Component, Shared

LeaseKey = tuple[str, str]
"""The node that holds a lease, and the home node of its tasks."""


@dataclass(slots=True)
class _Vote:
    until_s: float = -inf
    """The time from which the node's tasks are frozen, unless other witnesses have voted."""
    refuses_until_s: float = -inf
    request: RenewalRequest | None = None
    is_stored: bool = False


class Witness(Component):
    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._votes: dict[LeaseKey, _Vote] = {}
        self._started_s = 0.0
        self._is_leaving = False
        self._timers.handle(vote_expiry=self._on_expired)

    @property
    def has_votes(self) -> bool:
        return bool(self._votes)

    def restore(self, fx: Effects, rows: Rows) -> None:
        self._started_s = fx.now
        for row_key in rows.get(META, {}):
            if row_key.startswith(LONG_VOTE):
                node, _, home = row_key.removeprefix(LONG_VOTE).partition("/")
                vote = self._votes[node, home] = _Vote(_expiry_s(fx.now, self._config.left_grace_s), is_stored=True)
                self._timers.set(("vote_expiry", (node, home)), vote.until_s)

    def on_renewal_request(self, fx: Effects, node: str, request: RenewalRequest) -> None:
        # The previous agent may have promised a refusal. An expired lease also needs the home node's confirmation.
        may_have_refused = fx.now < self._started_s + REFUSAL_S and not request.is_expired
        if self._config.is_failover_agent or may_have_refused:
            return
        vote = self._votes.setdefault((node, request.home), _Vote())
        latest = vote.request
        if latest is None or (latest.boot_epoch, latest.clock_s) <= (request.boot_epoch, request.clock_s):
            self._vote(fx, node, vote, request)

    def on_agent_leaving(self, fx: Effects) -> None:
        """Announce the stop to the holders, and extend the votes without which their tasks would be frozen."""
        self._is_leaving = True
        for (node, _), vote in self._votes.items():
            if vote.request is not None:
                self._vote(fx, node, vote, vote.request)

    def _vote(self, fx: Effects, node: str, vote: _Vote, request: RenewalRequest) -> None:
        if fx.now < vote.refuses_until_s:
            return
        is_long = (self._is_leaving and not request.is_spare) or request.is_leaving
        lease_s = self._config.left_grace_s if is_long else self._config.write_lease_s
        needs_row = is_long or request.relied_s > self._config.write_lease_s
        if needs_row and not vote.is_stored:
            fx.put(META, _row_key((node, request.home)), b"1")
        elif vote.is_stored and not needs_row:
            fx.delete(META, _row_key((node, request.home)))
        vote.is_stored = needs_row
        vote.request = request
        vote.until_s = _expiry_s(fx.now, max(lease_s, request.relied_s))
        self._timers.set(("vote_expiry", (node, request.home)), vote.until_s)
        fields = request.home, request.boot_epoch, request.clock_s, lease_s
        fx.send(node, LongRenewal(*fields) if is_long else Renewal(*fields, self._is_leaving))

    def on_revocation(self, fx: Effects, home: str, revocation: Revocation) -> None:
        """Refuse to vote on a lease for a while, and acknowledge that if all earlier votes have expired."""
        if self._config.is_failover_agent:
            return
        key = revocation.node, home
        vote = self._votes.setdefault(key, _Vote())
        vote.refuses_until_s = fx.now + REFUSAL_S * CLOCK_DRIFT_FACTOR
        self._timers.set(("vote_expiry", key), max(vote.until_s, vote.refuses_until_s))
        if fx.now >= max(vote.until_s, _expiry_s(self._started_s, self._config.write_lease_s)):
            fx.send(home, RevocationAck(revocation.node, revocation.boot_epoch, revocation.clock_s))

    def _on_expired(self, fx: Effects, key: LeaseKey) -> None:
        if self._votes.pop(key).is_stored:
            fx.delete(META, _row_key(key))


def _expiry_s(voted_s: float, lease_s: float) -> float:
    return voted_s + lease_s * CLOCK_DRIFT_FACTOR + ENFORCEMENT_S


def _row_key(key: LeaseKey) -> str:
    return LONG_VOTE + "/".join(key)
