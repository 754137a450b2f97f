"""Test helpers for home records that use an in-memory etcd."""

from pathlib import Path

import trio

from node.ledger.etcd.client import EtcdAccess, EtcdClient
from node.ledger.etcd.ledger import EtcdLedger
from node.ledger.home_record import HomeRecord, RecordLocator
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import SpaceReserve
from scheduler.core.records import HOST_LOCAL_TABLES
from tests.node.ledger.etcd_stores import FakeEtcd

PREFIX = "/fofoca/test/homes/n1/"
ACCESS = EtcdAccess(urls=("http://127.0.0.1:1",), cluster="one")


class FakeLedgerLocation:
    """A fake ledger location that a test changes with `move_to`."""

    def __init__(self, etcd: EtcdAccess | None) -> None:
        self.etcd = etcd
        self.settled: list[EtcdAccess | None] = []
        self._changed = trio.Event()

    async def wait_for_move(self, current: EtcdAccess | None) -> EtcdAccess | None:
        while self.etcd == current:
            await self._changed.wait()
        return self.etcd

    def client(self) -> EtcdClient:
        raise NotImplementedError  # The test supplies its own etcd.

    def mark_stored(self, etcd: EtcdAccess | None) -> None:
        self.settled.append(etcd)

    def move_to(self, etcd: EtcdAccess | None) -> None:
        self.etcd = etcd
        self._changed.set()
        self._changed = trio.Event()


async def home_record(
    directory: Path,
    etcd: FakeEtcd,
    location: RecordLocator | None = None,
    *,
    node: str = "n1",
    accept_loss: bool = False,
) -> HomeRecord:
    """Open n1's record on a host. If `node` is not n1, that node opens the record as the failover node."""

    async def open_etcd(access: EtcdAccess) -> EtcdLedger:
        return await EtcdLedger.open(
            etcd, PREFIX, node, directory / "etcd.lock", failover=node != "n1", timeout_s=0.0 if node != "n1" else 30.0
        )

    directory.mkdir(exist_ok=True)
    file = await SqliteLedger.open(directory / "ledger.db", HOST_LOCAL_TABLES)
    spare = SpaceReserve(directory / "ledger.spare")
    return await HomeRecord.open(
        file, spare, location or FakeLedgerLocation(ACCESS), open_etcd, failover=node != "n1", accept_loss=accept_loss
    )
