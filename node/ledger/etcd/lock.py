"""The lock that lets only one agent at a time write a home node's ledger in etcd.

The lock uses three keys:

- `holder` names the agent that acquired the ledger last, and never expires. Every write is conditional on it, so a
  replaced agent can never write again, however late its messages arrive (fencing).
- `alive` has the same value but is attached to the holder's lease. Another agent may acquire the lock only when this
  key is gone. A lease that expires without a takeover is harmless, and the holder creates the key again.
- `wanted` is set by a home node that has returned, to request the lock from its failover node.
"""

import fcntl
import os
import secrets
from collections.abc import Callable
from math import ceil, inf
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.ledger.etcd.client import Body, EtcdClient, EtcdError, get, is_value, put, transact
from node.ledger.protocol import LedgerError, LedgerLocked, LedgerTaken

LEASE_S = 20.0
RENEWALS_PER_LEASE = 4
SAFE_FRACTION = 0.9
"""Fraction of a lease that the holder relies on. Clock rates differ by far less than the remainder."""
POLL_S = 0.5
ACQUIRE_TIMEOUT_S = 30.0

log = logs.get("ledger")


class LockHolder(msgspec.Struct, frozen=True, kw_only=True):
    """An agent that holds a ledger. `token` is random for each start, and `node` is used in messages."""

    token: str
    node: str
    stand_in: bool = False

    def encoded(self) -> bytes:
        """Return the bytes that are stored and compared in etcd."""
        return msgspec.json.encode(self)


_decode = msgspec.json.Decoder(LockHolder).decode


def read_holder(stored: bytes | None) -> LockHolder | None:
    """Decode a stored holder, or return None if there is none."""
    try:
        return None if stored is None else _decode(stored)
    except msgspec.DecodeError as error:
        raise LedgerError(
            f"Cannot decode the ledger's lock in etcd ({error}). Check that no other application uses the same key "
            "prefix."
        ) from None


class AgentLockFile:
    """A local lock on the data directory. It also records the agent's token for the next agent."""

    def __init__(self, path: Path) -> None:
        """Lock the file. Raises LedgerLocked if another agent holds it."""
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._fd)
            raise LedgerLocked(f"Cannot lock {path}: another agent is using this data directory.") from None
        self.previous_token = os.pread(self._fd, 200, 0).decode("ascii", "replace").strip()
        self.token = secrets.token_hex(16)

    def save_token(self) -> None:
        """Record this agent's token, so that the next agent in this directory can replace it without waiting."""
        os.pwrite(self._fd, f"{self.token}\n".encode(), 0)
        os.fsync(self._fd)

    def close(self) -> None:
        """Release the lock on the directory."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class RecordLock:
    """The lock on one home node's ledger in etcd. Call `acquire` to take it."""

    def __init__(self, etcd: EtcdClient, prefix: str, holder: LockHolder, lease_s: float = LEASE_S) -> None:
        self._etcd = etcd
        self._lease_s = lease_s
        self._wanted_key = f"{prefix}wanted".encode()
        self._holder_key = f"{prefix}holder".encode()
        self._alive_key = f"{prefix}alive".encode()
        self._holder = holder
        self._lease = ""
        self.stored = holder.encoded()
        self.until_s = -inf
        """The local time until which no other agent can become the holder."""
        self.on_renewed: Callable[[], None] = lambda: None
        """Called whenever `until_s` changes."""

    @property
    def condition(self) -> Body:
        """The transaction condition that this agent is still the holder."""
        return is_value(self._holder_key, self.stored)

    @property
    def read_operation(self) -> Body:
        """The operation that reads the current holder."""
        return get(self._holder_key)

    async def acquire(self, previous_token: str = "", timeout_s: float = ACQUIRE_TIMEOUT_S) -> None:
        """Become the holder as soon as no other holder is alive.

        A holder with `previous_token` is known to be dead and is replaced at once. Raises LedgerLocked if another agent
        stays alive for `timeout_s`, and EtcdError if etcd fails.
        """
        deadline = trio.current_time() + timeout_s
        logged = handback_requested = False
        while True:
            stored, alive = await self._read_keys()
            live_holder = read_holder(alive)
            if live_holder is None or live_holder.token == previous_token:
                if await self._replace(stored, alive):
                    return
                handback_requested = False  # The attempt revoked the lease of the request.
                continue
            if trio.current_time() >= deadline:
                raise LedgerLocked(f"This node's ledger in etcd is locked by an agent on {live_holder.node}. {_ADVICE}")
            if not logged:
                log.info("another agent holds the ledger; waiting for its lease to expire", node=live_holder.node)
                logged = True
            if live_holder.stand_in and not self._holder.stand_in and not handback_requested:
                await self._request_handback(timeout_s)
                handback_requested = True
            await trio.sleep(POLL_S)

    async def renew_forever(self, set_error: Callable[[str], None], has_error: Callable[[], bool]) -> None:
        """Renew the lease until cancelled or, after a failover, until the home node requests the lock.

        `set_error` is called with the reason why writes fail, or with "" after a success. A full etcd renews leases but
        rejects writes, so a test write is made as well while `has_error` returns true. Raises LedgerTaken if another
        agent has become the holder.
        """
        while True:
            await aligned_sleep(self._lease_s / RENEWALS_PER_LEASE)
            try:
                if not await self._renew():
                    await self._restore_lease()
                elif has_error():
                    await self._put_alive()
                if self._holder.stand_in and await self._is_handback_requested():
                    return
            except EtcdError as error:
                set_error(str(error))
            else:
                set_error("")

    async def release(self) -> None:
        """Revoke the lease, so that another agent can take over at once. May raise EtcdError."""
        if self._lease:
            lease, self._lease = self._lease, ""
            await self._etcd.call("/v3/lease/revoke", {"ID": lease})

    async def _read_keys(self) -> tuple[bytes | None, bytes | None]:
        _, (stored, alive) = await transact(self._etcd, [], [get(self._holder_key), get(self._alive_key)])
        return stored, alive

    async def _replace(self, stored: bytes | None, alive: bytes | None) -> bool:
        requested_s = trio.current_time()
        lease = await self._grant_lease(self._lease_s)
        acquired, _ = await transact(
            self._etcd,
            [is_value(self._holder_key, stored), is_value(self._alive_key, alive)],
            [put(self._holder_key, self.stored), put(self._alive_key, self.stored, lease)],
        )
        if not acquired:
            # The request may have succeeded earlier and been repeated after a lost response.
            acquired = await self._read_keys() == (self.stored, self.stored)
        if acquired:
            self._record_renewal(requested_s)
        return acquired

    async def _grant_lease(self, ttl_s: float) -> str:
        await self.release()
        response = await self._etcd.call("/v3/lease/grant", {"TTL": str(ceil(ttl_s))})
        self._lease = str(response["ID"])
        return self._lease

    async def _request_handback(self, timeout_s: float) -> None:
        lease = await self._grant_lease(max(timeout_s, self._lease_s))
        await transact(self._etcd, [], [put(self._wanted_key, b"", lease)])

    async def _is_handback_requested(self) -> bool:
        _, (wanted,) = await transact(self._etcd, [], [get(self._wanted_key)])
        return wanted is not None

    async def _renew(self) -> bool:
        if not self._lease:
            return False
        requested_s = trio.current_time()
        response = await self._etcd.call("/v3/lease/keepalive", {"ID": self._lease})
        renewal = response.get("result", {})
        if int(renewal.get("TTL", "0")) <= 0:
            return False
        # Before etcd 3.4.31 and 3.5.13, a deposed leader whose disk stalls still confirms renewals. A read needs a
        # quorum, so an equal term proves that the current leader has renewed the lease.
        confirmation = await self._etcd.call(
            "/v3/kv/txn", {"compare": [], "success": [self.read_operation], "failure": []}
        )
        if _term(renewal) == _term(confirmation):
            self._record_renewal(requested_s)
        return True

    def _record_renewal(self, requested_s: float) -> None:
        """Record that the lease was granted or renewed no earlier than `requested_s`."""
        self.until_s = requested_s + self._lease_s * SAFE_FRACTION
        self.on_renewed()

    async def _restore_lease(self) -> None:
        """Obtain a new lease after the old one expired while etcd was unreachable."""
        self._lease = ""
        requested_s = trio.current_time()
        await self._grant_lease(self._lease_s)
        await self._put_alive()
        self._record_renewal(requested_s)

    async def _put_alive(self) -> None:
        """Write the `alive` key under the current lease."""
        alive = put(self._alive_key, self.stored, self._lease)
        is_holder, values = await transact(self._etcd, [self.condition], [alive], [self.read_operation])
        if not is_holder:
            raise taken_error(values[0])


def _term(response: Body) -> int:
    return int(response.get("header", {}).get("raft_term", 0))


def taken_error(stored: bytes | None) -> LedgerTaken:
    """Return an error that names the current holder of the ledger."""
    current_holder = read_holder(stored)
    holder = f"an agent on {current_holder.node}" if current_holder else "nobody"
    return LedgerTaken(f"This agent can no longer write its ledger in etcd, which is now held by {holder}.")


_ADVICE = "Stop that agent, or give this node a different name."
