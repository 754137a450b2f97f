"""Open, read and repair the ledger that the configuration specifies."""

import fcntl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
import trio

from node.config.ledger import LedgerSection
from node.ledger.etcd.client import EtcdAccess, EtcdClient
from node.ledger.home_record import HomeRecord, RecordLocator, is_same_location
from node.ledger.origin import origin
from node.ledger.protocol import Content, LedgerError
from node.ledger.row_check import BadRow, find_bad_rows
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import SpaceReserve
from scheduler.core.records import HOST_LOCAL_TABLES
from scheduler.migrations.rows import converted
from scheduler.model.actions import Delete
lazy from node.ledger.etcd.ledger import EtcdLedger, home_prefix
lazy from node.ledger.etcd.lock import ACQUIRE_TIMEOUT_S
lazy from node.ledger.etcd.reading import read_record


class RecordOwner(msgspec.Struct, frozen=True, kw_only=True):
    """The home node that a ledger belongs to, and the node that opens it. They differ after a failover."""

    cluster: str
    home: str
    node: str

    @property
    def is_failover(self) -> bool:
        return self.home != self.node


class ConfiguredLocator:
    """A `RecordLocator` that follows the configuration, which does not change while the agent runs."""

    def __init__(self, settings: LedgerSection) -> None:
        self._settings = settings
        self.etcd = configured_etcd(settings) if settings.kind == "etcd" else None

    async def wait_for_move(self, current: EtcdAccess | None) -> EtcdAccess | None:
        """See `RecordLocator.wait_for_move`."""
        if is_same_location(current, self.etcd):
            await trio.sleep_forever()
        return self.etcd

    def client(self) -> EtcdClient:
        """See `RecordLocator.client`."""
        return make_etcd_client(self._settings)

    def mark_stored(self, etcd: EtcdAccess | None) -> None:
        """Do nothing, because no other node needs the location."""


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
    """Open a home node's ledger for the duration of the context. Raises LedgerError on failure.

    `path` is the SQLite file, which holds the whole ledger or only its host-local tables. `locator` decides where the
    ledger belongs, and defaults to the configuration. `used` means that a ledger is known to have existed here.
    `accept_loss` starts an empty ledger if etcd has lost it.
    """
    locator = locator or ConfiguredLocator(settings)
    file = await SqliteLedger.open(path, HOST_LOCAL_TABLES, reserve, used=used)

    async def open_etcd(access: EtcdAccess) -> EtcdLedger:
        client = locator.client() if access == locator.etcd else make_etcd_client(settings, access)
        return await EtcdLedger.open(
            client,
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
    """Return the ledger of another home node, even an unreachable one, or None if it is not in etcd.

    May raise LedgerError.
    """
    if locator.etcd is None:
        return None
    async with locator.client() as etcd:
        rows = await read_record(etcd, home_prefix(settings.etcd_prefix, cluster, home))
    return None if rows is None else await trio.to_thread.run_sync(converted, rows)  # The host may never start again.


async def repair_record(
    settings: LedgerSection, path: Path, owner: RecordOwner, locator: RecordLocator, *, accept_loss: bool
) -> Sequence[BadRow]:
    """Return the unreadable rows of a ledger in etcd, and delete them if `accept_loss` is true.

    May raise LedgerError.
    """
    reserve = SpaceReserve(path.with_name("ledger.spare"))
    async with open_ledger(settings, path, owner, reserve, locator=locator, accept_loss=accept_loss) as record:
        bad_rows = list(find_bad_rows(await record.load()))
        if bad_rows and accept_loss:
            await record.commit([*(Delete(row.table, row.key) for row in bad_rows), origin("repair").row()])
    return bad_rows


def configured_etcd(settings: LedgerSection) -> EtcdAccess:
    """Return the access details of the configured etcd, without the password."""

    return EtcdAccess(
        urls=settings.etcd_urls,
        ca_file=settings.etcd_ca_file or "",
        cert_file=settings.etcd_cert_file or "",
        key_file=settings.etcd_key_file or "",
        user=settings.etcd_user or "",
    )


def make_etcd_client(settings: LedgerSection, access: EtcdAccess | None = None) -> EtcdClient:
    """Return a client for `access`, or for the configured etcd by default.

    The password always comes from the configuration. Raises InvalidConfig or LedgerError if the credentials cannot be
    loaded.
    """

    access = msgspec.structs.replace(access or configured_etcd(settings), password=settings.etcd_password())
    try:
        return EtcdClient(access)
    except OSError as error:
        raise LedgerError(f"Cannot load the certificates for etcd: {error}") from error


def in_use(data_directory: Path) -> bool:
    """Return whether an agent is currently using a data directory, with either kind of ledger."""
    for name in ("ledger.db.lock", "etcd.lock"):
        with suppress(FileNotFoundError), (data_directory / name).open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
    return False
