"""Choose the witnesses of the nodes' write leases (see `model/write_lease.py`), and revoke a silent node's lease.

A node's row lists all terms under which it may hold the lease. The row is committed before the node receives them, so
a restarted home or a failover agent asks the right witnesses.
"""

from collections import Counter
from collections.abc import Callable
from math import inf
from random import Random

import msgspec
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import META, WRITE_LEASE, Rows
from scheduler.model.messages import Revocation, RevocationAck, TermsRequest, TermsResponse
from scheduler.model.write_lease import POLL_S, REFUSAL_S, WITNESSES_MAX, LeaseTerms
from scheduler.settings.shared import Component, Shared

RACK = "rack"


class LeaseRecord(msgspec.Struct, frozen=True):
    """The row of one node's lease."""

    epoch: int = 0
    """The number of revocations. The node refuses admission requests from an earlier epoch."""
    serial: int = 0
    """The highest serial of any terms."""
    terms: tuple[LeaseTerms, ...] = ()


NO_RECORD = LeaseRecord()


class WriteLeases(Component):
    def __init__(self, shared: Shared, home_until_s: Callable[[], float]) -> None:
        super().__init__(shared)
        self._home_until_s = home_until_s
        """Returns the time from which a failover agent may have taken over this home."""
        self._records: dict[str, LeaseRecord] = {}
        self._revoked: set[str] = set()
        """The nodes on which no attempt of this home can write."""
        self._acks: dict[str, dict[str, float]] = {}
        """For each revocation in progress, the time of the latest request that each witness has acknowledged."""
        self._requested_s: dict[str, float] = {}
        self._confirmed_s: dict[str, float] = {}

    def restore(self, rows: Rows) -> None:
        for key, row in rows.get(META, {}).items():
            if key.startswith(WRITE_LEASE):
                self._records[key.removeprefix(WRITE_LEASE)] = msgspec.msgpack.decode(row, type=LeaseRecord)

    def epoch_for_admission(self, node: str) -> int:
        """Return the epoch for an admission request. An earlier revocation does not cover its attempts."""
        self._revoked.discard(node)
        return self._records.get(node, NO_RECORD).epoch

    # --- Revocation

    def may_write(self, fx: Effects, node: str, *, is_unresponsive: bool = False) -> bool:
        """Return whether this home's attempts on a node may still write. Repeat the call every `POLL_S` while they may.

        Each call advances the revocation of the lease. A live node instead reports the exits of its attempts, so its
        lease is revoked only if it `is_unresponsive`.
        """
        if not self._cluster_version.allows(11) or node in self._revoked:
            return False
        if self._view.has_host(node):
            if not is_unresponsive:
                return True
        elif node in self._view.removed:  # The operator has accepted the risk that the host is still running.
            return False
        if self._revoke_if_blocked(fx, node):
            return False
        if fx.now >= self._requested_s.get(node, -inf) + POLL_S / 2:
            self._requested_s[node] = fx.now
            for witness in filter(self._view.alive, self._witnesses(node)):
                fx.send(witness, Revocation(node, self._boot_epoch, fx.now))
        return True

    def on_revocation_ack(self, fx: Effects, witness: str, ack: RevocationAck) -> None:
        is_recent = ack.boot_epoch == self._boot_epoch and ack.clock_s > self._confirmed_s.get(ack.node, -inf)
        if is_recent and ack.node not in self._revoked:
            self._acks.setdefault(ack.node, {})[witness] = ack.clock_s
            self._revoke_if_blocked(fx, ack.node)

    def _revoke_if_blocked(self, fx: Effects, node: str) -> bool:
        """Record a revocation if enough witnesses refuse at this moment, and return whether they do."""
        acks = self._acks.get(node, {})
        refusing = {witness for witness, requested_s in acks.items() if fx.now < requested_s + REFUSAL_S}
        if not self._are_enough(node, refusing):
            return False
        record = self._records.get(node, NO_RECORD)
        self._store(fx, node, replace(record, epoch=record.epoch + 1))
        self._revoked.add(node)
        self._acks.pop(node, None)
        return True

    def _are_enough(self, node: str, refusing: set[str]) -> bool:
        return all(
            sum(witness in refusing or self._is_off(witness) for witness in terms.witnesses) >= terms.votes_to_revoke
            for terms in self._records.get(node, NO_RECORD).terms
        )

    def _is_off(self, node: str) -> bool:
        return node in self._view.removed and not self._view.has_host(node)

    def _witnesses(self, node: str) -> list[str]:
        return sorted({witness for terms in self._records.get(node, NO_RECORD).terms for witness in terms.witnesses})

    def describe_wait(self, node: str) -> str:
        """Describe what the next attempt of a task on an unreachable node waits for."""
        reachable = set(filter(self._view.has_host, self._witnesses(node)))
        if self._are_enough(node, reachable):
            return (
                f"its tasks can be replaced when their write lease expires, {self._config.write_lease_s:g} s after the "
                f"failure, or up to {self._config.left_grace_s:g} s if an agent had just been stopped"
            )
        return (
            "too few hosts are reachable to rule out that its tasks still write their files; "
            f"restore the other hosts, or run `fofoca node rm {node}` if it is switched off"
        )

    # --- Terms

    def on_terms_request(self, fx: Effects, node: str, request: TermsRequest, *, are_current: bool) -> None:
        """Send a node its terms. Let it resume an expired lease if all of the request's attempts `are_current`."""
        if fx.now >= self._home_until_s():
            return
        record = self._records.get(node, NO_RECORD)
        serial = max(record.serial, request.oldest_serial)  # The node's serial is higher if this ledger is new.
        in_use = tuple(terms for terms in record.terms if terms.serial >= request.oldest_serial)
        if request.is_release:
            self._store(fx, node, replace(record, terms=in_use))
            return
        has_known_terms = bool(in_use) and in_use[0].serial == request.oldest_serial
        witnesses = self._choose_witnesses(node, in_use[-1].witnesses if in_use else ())
        if not in_use or in_use[-1].witnesses != witnesses:
            serial += 1
            in_use += (LeaseTerms(serial, witnesses),)
        self._store(fx, node, LeaseRecord(record.epoch, serial, in_use))
        confirmed_until_s = -inf
        if request.voted_until_s > -inf and are_current and has_known_terms and request.epoch == record.epoch:
            confirmed_until_s = request.voted_until_s
            self._confirmed_s[node] = fx.now
            self._revoked.discard(node)
            self._acks.pop(node, None)
        fx.send(node, TermsResponse(request.boot_epoch, request.clock_s, in_use[-1], record.epoch, confirmed_until_s))

    def _choose_witnesses(self, node: str, present: tuple[str, ...]) -> tuple[str, ...]:
        """Return live hosts from as many racks as possible, so that one failure rarely includes most of them."""
        if node == self._me and self._home_until_s() == inf:
            return ()  # Without a failover agent, nobody can replace the tasks on the home's own host.
        if len(present) == WITNESSES_MAX and all(map(self._view.has_host, present)):
            return present
        hosts = sorted(filter(self._view.has_host, self._view.alive_nodes()))
        Random(node).shuffle(hosts)  # All homes choose alike, so a node needs few connections.
        in_rack = Counter[str]()
        turns = {}
        for name in (node, *hosts):
            host = self._view.get(name)
            if name not in turns:
                rack = host.labels.get(RACK, "") if host is not None else ""
                in_rack[rack] += 1
                turns[name] = in_rack[rack]
        del turns[node]
        return tuple(sorted(sorted(turns, key=turns.__getitem__)[:WITNESSES_MAX]))

    def _store(self, fx: Effects, node: str, record: LeaseRecord) -> None:
        if record != self._records.get(node, NO_RECORD):
            self._records[node] = record
            fx.put(META, WRITE_LEASE + node, fx.row(record))
