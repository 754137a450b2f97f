"""The lock on a home's record in etcd: only one agent at a time may write it.

Two keys. `holder` names the agent that took the record last, and stays; every write is conditional on it, so that an
agent that was replaced can never write again, however late its messages arrive (fencing). `alive` says the same for as
long as the holder's lease is renewed: only when it is gone may another agent become the holder. A lease that ran out
while nobody took over is harmless: the holder is still the holder, and lets `alive` be seen again. By a third key,
`wanted`, a home that is back asks the node that stands in for it to let go.
"""

from __future__ import annotations

import fcntl
import os
import secrets
from collections.abc import Callable
from math import ceil, inf
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.ledger.etcd.client import Body, EtcdClient, EtcdError, get, is_value, put, transact
from node.ledger.protocol import LedgerError, LedgerLocked, LedgerTaken

LEASE_S = 20.0
RENEWALS_PER_LEASE = 4
SAFE_FRACTION = 0.9
"""How much of a lease a holder relies on: clocks differ in pace, by far less."""
POLL_S = 0.5
ACQUIRE_TIMEOUT_S = 30.0

log = logs.get("ledger")


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """An agent that holds a home's record: `token` is drawn anew at each start; `node` is for people."""

    token: str
    node: str
    stand_in: bool = False

    def encoded(self) -> bytes:
        """Return it as it is stored and compared."""
        return msgspec.json.encode(self)


_decode = msgspec.json.Decoder(Holder).decode


def read_holder(stored: bytes | None) -> Holder | None:
    """Return a stored holder; None for none."""
    try:
        return None if stored is None else _decode(stored)
    except msgspec.DecodeError as error:
        raise LedgerError(
            f"Cannot decode the ledger's lock in etcd ({error}). Check that no other application uses the same key "
            "prefix."
        ) from None


class AgentLockFile:
    """This agent on this data directory: one at a time, and the next one knows what the last one called itself."""

    def __init__(self, path: Path) -> None:
        """Lock the file; LedgerLocked if another agent has it."""
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._fd)
            raise LedgerLocked(f"Cannot lock {path}: another agent is using this data directory.") from None
        self.previous_token = os.pread(self._fd, 200, 0).decode("ascii", "replace").strip()
        self.token = secrets.token_hex(16)

    def save_token(self) -> None:
        """Let the next agent on this directory know that it replaces this one."""
        os.pwrite(self._fd, f"{self.token}\n".encode(), 0)
        os.fsync(self._fd)

    def close(self) -> None:
        """Let another agent have the directory."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class RecordLock:
    """The holding of one home's record, made by `take`."""

    def __init__(self, etcd: EtcdClient, prefix: str, holder: Holder, lease_s: float = LEASE_S) -> None:
        self._etcd = etcd
        self._lease_s = lease_s
        self._wanted_key = f"{prefix}wanted".encode()
        self._holder_key = f"{prefix}holder".encode()
        self._alive_key = f"{prefix}alive".encode()
        self._holder = holder
        self._lease = ""
        self.stored = holder.encoded()
        self.until_s = -inf
        """Before then, on this node's clock, nobody else can become the holder."""

    @property
    def condition(self) -> Body:
        """Holds while nobody took the record from us."""
        return is_value(self._holder_key, self.stored)

    @property
    def read_operation(self) -> Body:
        """Reads the record's holder."""
        return get(self._holder_key)

    async def acquire(self, previous_token: str = "", timeout_s: float = ACQUIRE_TIMEOUT_S) -> None:
        """Become the holder, at once after an agent of this token (dead for sure), else when nobody is alive.

        LedgerLocked if another agent stays alive for that long; EtcdError.
        """
        deadline = trio.current_time() + timeout_s
        logged = False
        while True:
            stored, alive = await self._read_keys()
            live_holder = read_holder(alive)
            if live_holder is None or live_holder.token == previous_token:
                if await self._replace(stored, alive):
                    return
                continue
            if trio.current_time() >= deadline:
                raise LedgerLocked(f"This node's ledger in etcd is locked by an agent on {live_holder.node}. {_ADVICE}")
            if not logged:
                log.info("another agent holds the ledger; waiting for its lease to expire", node=live_holder.node)
                logged = True
                if live_holder.stand_in and not self._holder.stand_in:
                    await self._request_handback(timeout_s)
            await trio.sleep(POLL_S)

    async def renew_forever(self, set_error: Callable[[str], None], has_error: Callable[[], bool]) -> None:
        """Renew the lease until cancelled, or the home is back that this agent stands in for; LedgerTaken when another
        agent is the holder. `note` is told why nothing can be written, and "" when something could.

        An etcd without space renews leases, and writes nothing: so while it `is_away` something is written, too.
        """
        while True:
            await trio.sleep(self._lease_s / RENEWALS_PER_LEASE)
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
        """Say at once that nobody is alive. EtcdError."""
        if self._lease:
            lease, self._lease = self._lease, ""
            await self._etcd.call("/v3/lease/revoke", {"ID": lease})

    async def _read_keys(self) -> tuple[bytes | None, bytes | None]:
        _, (stored, alive) = await transact(self._etcd, [], [get(self._holder_key), get(self._alive_key)])
        return stored, alive

    async def _replace(self, stored: bytes | None, alive: bytes | None) -> bool:
        requested_s = trio.current_time()
        lease = await self._grant_lease(self._lease_s)
        done, _ = await transact(
            self._etcd,
            [is_value(self._holder_key, stored), is_value(self._alive_key, alive)],
            [put(self._holder_key, self.stored), put(self._alive_key, self.stored, lease)],
        )
        if not done:
            # Also when an answer was lost and the request came twice.
            done = await self._read_keys() == (self.stored, self.stored)
        if done:
            self._record_renewal(requested_s)
        return done

    async def _grant_lease(self, ttl_s: float) -> str:
        await self.release()
        self._lease = str((await self._etcd.call("/v3/lease/grant", {"TTL": str(ceil(ttl_s))}))["ID"])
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
        renewed = int(response.get("result", {}).get("TTL", "0")) > 0
        if renewed:
            self._record_renewal(requested_s)
        return renewed

    def _record_renewal(self, requested_s: float) -> None:
        """A lease was granted or renewed after this moment."""
        self.until_s = requested_s + self._lease_s * SAFE_FRACTION

    async def _restore_lease(self) -> None:
        """The lease ran out, etcd being out of reach for long."""
        self._lease = ""
        requested_s = trio.current_time()
        await self._grant_lease(self._lease_s)
        await self._put_alive()
        self._record_renewal(requested_s)

    async def _put_alive(self) -> None:
        """Write that this agent is alive, for as long as its lease lasts."""
        alive = put(self._alive_key, self.stored, self._lease)
        done, values = await transact(self._etcd, [self.condition], [alive], [self.read_operation])
        if not done:
            raise taken_error(values[0])


def taken_error(stored: bytes | None) -> LedgerTaken:
    """Return the error that names the record's present holder."""
    other = read_holder(stored)
    holder = f"an agent on {other.node}" if other else "nobody"
    return LedgerTaken(f"This agent can no longer write its ledger in etcd, which is now held by {holder}.")


_ADVICE = "Stop that agent, or give this node a different name."
