"""Opens the ledger that the configuration names, keeps hold of it, and closes it."""

from __future__ import annotations

import fcntl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import trio

from node.base.config.ledger import LedgerSection
from node.ledger.home_record import HomeRecord, RecordLocator, is_same_location
from node.ledger.origin import origin
from node.ledger.protocol import Content, LedgerError
from node.ledger.row_check import BadRow, find_bad_rows
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import SpaceReserve
from scheduler.core.records import HOST_LOCAL_TABLES
from scheduler.model.actions import Delete

if TYPE_CHECKING:
    from node.ledger.etcd.client import EtcdAccess, EtcdClient
    from node.ledger.etcd.ledger import EtcdLedger


class RecordOwner(msgspec.Struct, frozen=True, kw_only=True):
    """The home that a record belongs to, and the agent that opens it: the home's own, or a stand-in on another node."""

    cluster: str
    home: str
    node: str

    @property
    def is_failover(self) -> bool:
        return self.home != self.node


class ConfiguredLocator:
    """Where a configuration says that a home's record belongs; it does not change while an agent runs."""

    def __init__(self, settings: LedgerSection) -> None:
        self._settings = settings
        self.etcd = configured_etcd(settings) if settings.kind == "etcd" else None

    async def wait_for_move(self, current: EtcdAccess | None) -> EtcdAccess | None:
        """See Place."""
        if is_same_location(current, self.etcd):
            await trio.sleep_forever()
        return self.etcd

    def client(self) -> EtcdClient:
        """See Place."""
        return make_etcd_client(self._settings)

    def mark_stored(self, etcd: EtcdAccess | None) -> None:
        """Nobody else needs to know."""


@asynccontextmanager
async def open_ledger(
    settings: LedgerSection,
    path: Path,
    owner: RecordOwner,
    reserve: SpaceReserve,
    *,
    locator: RecordLocator | None = None,
    used: bool = False,
    accept_loss: bool = False,
) -> AsyncIterator[HomeRecord]:
    """Open a home's record; `path` is that of its file, or of the part that stays on this host. LedgerError.

    `place`: where it belongs, by default where the configuration says. `used`: there was one here for sure.
    `accept_loss`: begin a new one where etcd has lost it.
    """
    locator = locator or ConfiguredLocator(settings)
    file = await SqliteLedger.open(path, HOST_LOCAL_TABLES, reserve, used=used)

    async def open_etcd(access: EtcdAccess) -> EtcdLedger:
        # Most nodes have no etcd.
        from node.ledger.etcd.ledger import EtcdLedger, home_prefix
        from node.ledger.etcd.lock import ACQUIRE_TIMEOUT_S

        return await EtcdLedger.open(
            locator.client() if access == locator.etcd else make_etcd_client(settings, access),
            home_prefix(settings.etcd_prefix, owner.cluster, owner.home),
            owner.node,
            path.with_name("etcd.lock"),
            failover=owner.is_failover,
            timeout_s=0.0 if owner.is_failover else ACQUIRE_TIMEOUT_S,
            lease_s=settings.lease_s,
        )

    record = await HomeRecord.open(
        file, reserve, locator, open_etcd, failover=owner.is_failover, accept_loss=accept_loss
    )
    try:
        yield record
    finally:
        await record.close()


async def read_home(settings: LedgerSection, cluster: str, home: str, locator: RecordLocator) -> Content | None:
    """Return the record of another home, which may be away; None if it is not in etcd. LedgerError."""
    if locator.etcd is None:
        return None
    from node.ledger.etcd.ledger import home_prefix
    from node.ledger.etcd.reading import read_record

    etcd = locator.client()
    try:
        return await read_record(etcd, home_prefix(settings.etcd_prefix, cluster, home))
    finally:
        await etcd.close()


async def repair_record(
    settings: LedgerSection, path: Path, owner: RecordOwner, locator: RecordLocator, *, accept_loss: bool
) -> Sequence[BadRow]:
    """Return the rows of a home's record in etcd that can't be read; with `accept_loss` remove them. LedgerError."""
    reserve = SpaceReserve(path.with_name("ledger.spare"))
    async with open_ledger(settings, path, owner, reserve, locator=locator, accept_loss=accept_loss) as record:
        bad = list(find_bad_rows(await record.load()))
        if bad and accept_loss:
            await record.commit([*(Delete(row.table, row.key) for row in bad), origin("repair").row()])
    return bad


def configured_etcd(settings: LedgerSection) -> EtcdAccess:
    """Return how the configured etcd is reached, but for the password."""
    from node.ledger.etcd.client import EtcdAccess

    return EtcdAccess(
        urls=settings.etcd_urls,
        ca_file=settings.etcd_ca_file or "",
        cert_file=settings.etcd_cert_file or "",
        key_file=settings.etcd_key_file or "",
        user=settings.etcd_user or "",
    )


def make_etcd_client(settings: LedgerSection, access: EtcdAccess | None = None) -> EtcdClient:
    """Return a client of an etcd, the configured one by default. The configuration tells the password in any case.
    InvalidConfig, LedgerError.
    """
    from node.ledger.etcd.client import EtcdClient

    access = msgspec.structs.replace(access or configured_etcd(settings), password=settings.etcd_password())
    try:
        return EtcdClient(access)
    except OSError as error:
        raise LedgerError(f"Cannot load the certificates for etcd: {error}") from error


def in_use(data_directory: Path) -> bool:
    """Whether an agent uses a data directory just now, whatever its ledger is."""
    for name in ("ledger.db.lock", "etcd.lock"):
        with suppress(FileNotFoundError), (data_directory / name).open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
    return False
