"""A real member of the cluster's etcd recovers automatically after it runs out of space."""

import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest
import trio

from cluster import Member, Status
from cluster.replication.model import EtcdMembership, Fault, HaNodeStatus, LedgerLocation
from fofoca_cli.lab.configuration import endpoints
from node.config.agent import from_tables
from node.ledger.etcd.client import EtcdClient, EtcdError, put, transact
from node.ledger.etcd.homes import list_homes
from node.ledger.managed_etcd import member_calls
from node.ledger.managed_etcd.certificates import write_certificates
from node.ledger.managed_etcd.etcd_process import EtcdProcess
from node.ledger.managed_etcd.ha_status import HaStatusTable
from node.ledger.managed_etcd.ledger_location import ManagedLocator
from node.ledger.managed_etcd.local_member import LocalMember
from node.ledger.managed_etcd.membership_manager import MembershipManager
from node.ledger.managed_etcd.space import lacks_space, reclaim_if_full
from tests.waiting import until

pytestmark = pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)")
HOST = "127.0.0.1"


class OneNode:
    """Fake gossip for a cluster with one node."""

    def __init__(self) -> None:
        self.published: dict[str, bytes] = {}

    def members(self) -> Sequence[Member]:
        return [Member("n1", (HOST, 1), Status.ALIVE, 1, 1, 0.0)]

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return self.published

    def set_state(self, key: str, value: bytes | None, often: bool = False) -> None:
        self.published[key] = value or b""

    def subscribe(self, on_member: object, on_state: object) -> None:
        pass


def free_port_pair() -> int:
    """Return a free port whose successor is free too."""
    return endpoints(1, isolated=False)[0].member_port


@pytest.fixture
def member(tmp_path: Path) -> Iterator[EtcdProcess]:
    write_certificates(tmp_path, [b"k" * 32], HOST)
    process = EtcdProcess(tmp_path, "n1", HOST, HOST, free_port_pair(), 16 << 20)
    process.join(EtcdMembership("e1", 1, {"n1": process.peer_url}))
    yield process
    process.remove()
    assert not (tmp_path / "data").exists()


async def fill(etcd: EtcdClient, rows: int = 1, row_bytes: int = 1 << 20) -> None:
    """Write 40 MiB to a number of rows."""
    for number in range((40 << 20) // row_bytes):
        await transact(etcd, [], [put(b"row%d" % (number % rows), b"x" * row_bytes)])


async def test_full_etcd_is_compacted_and_accepts_writes_again(member: EtcdProcess, tmp_path: Path) -> None:
    location = ManagedLocator(tmp_path)
    await location.adopt(LedgerLocation().successor("e1", {"n1": member.client_url}))
    await location.wait_until_serving(member.client_url)
    etcd = location.client()
    with pytest.raises(EtcdError, match="space"):
        await fill(etcd)
    statuses = HaStatusTable(OneNode())
    statuses.publish(HaNodeStatus(location.now, member_of="e1", port=int(member.client_url.rpartition(":")[2])))

    async def begin(host: str, membership: EtcdMembership) -> None:
        raise AssertionError("there is no other host")

    manager = MembershipManager(location, statuses, begin, lambda notices: None, 60.0)
    await manager.reconcile(etcd, await member_calls.probe(location, member.client_url))
    assert (await transact(etcd, [], [put(b"row", b"x" * (1 << 20))]))[0]
    await etcd.close()


async def test_etcd_that_is_full_of_live_data_works_again_with_a_higher_quota(member: EtcdProcess, tmp_path: Path):
    location = ManagedLocator(tmp_path)
    await location.adopt(LedgerLocation().successor("e1", {"n1": member.client_url}))
    await location.wait_until_serving(member.client_url)
    etcd = location.client()
    assert not lacks_space(await member_calls.probe(location, member.client_url), member.quota_bytes)
    with pytest.raises(EtcdError, match=r"space exceeded.*member_quota_bytes"):
        # The free pages of a few rewritten rows count towards the quota, so the rows must be small in comparison.
        await fill(etcd, rows=640, row_bytes=64 << 10)
    assert lacks_space(await member_calls.probe(location, member.client_url), member.quota_bytes)
    member.quota_bytes *= 8
    assert member.is_outdated()
    member.restart()
    assert not member.is_outdated()
    await location.wait_until_serving(member.client_url)
    with pytest.raises(EtcdError, match="space"):
        await fill(etcd)
    await reclaim_if_full(location)
    await fill(etcd, rows=40)
    await etcd.close()


def test_later_agent_notices_that_a_member_has_old_authorities(member: EtcdProcess, tmp_path: Path) -> None:
    port = int(member.client_url.rpartition(":")[2])
    successor = EtcdProcess(tmp_path, "n1", HOST, HOST, port, member.quota_bytes)
    assert not successor.is_outdated()
    assert write_certificates(tmp_path, [b"k" * 32, b"n" * 32], HOST)
    assert successor.is_outdated()
    member.restart()
    assert not successor.is_outdated()


async def test_homes_are_listed_and_a_damaged_log_is_diagnosed(member: EtcdProcess, tmp_path: Path) -> None:
    location = ManagedLocator(tmp_path)
    await location.adopt(LedgerLocation().successor("e1", {"n1": member.client_url}))
    await location.wait_until_serving(member.client_url)
    etcd = location.client()
    names = ["n1", "n1-a", "n10", "n2"]
    await transact(etcd, [], [put(f"/f/main/homes/{name}/{key}".encode(), b"") for name in names for key in "ab"])
    await transact(etcd, [], [put(b"/f/main2/homes/other/a", b"")])
    assert sorted(await list_homes(etcd, "/f", "main")) == names
    assert sorted(await list_homes(etcd, "/f", "main", skip=["n1", "n2", "n3"])) == ["n1-a", "n10"]
    assert await list_homes(etcd, "/f", "main", skip=[f"n{number}" for number in range(2, 300)]) == ["n1", "n1-a"]
    await etcd.close()
    assert not member.is_outdated()
    member.stop()
    with next(tmp_path.glob("data/member/wal/*.wal")).open("r+b") as file:
        file.seek(16)
        file.write(b"\xff" * 200)
    member.ensure_running()
    exited = await until(member.take_exit)
    assert exited[0] is Fault.DAMAGED


@pytest.mark.parametrize("content", [b"{damaged", None])
async def test_last_copy_is_recovered_without_a_usable_membership_file(tmp_path: Path, content: bytes | None) -> None:
    node = {"name": "n1", "data_dir": str(tmp_path)}
    api = {"unix_socket": "/unused"}
    own = LocalMember(from_tables({"node": node, "api": api, "ledger": {"member_port": free_port_pair()}}), tmp_path)
    write_certificates(tmp_path / "etcd", [b"k" * 32], HOST)
    process = own.process
    file = tmp_path / "etcd" / "member"
    try:
        with trio.fail_after(120):
            process.join(EtcdMembership("e1", 1, {"n1": process.peer_url}))
            await own.place.adopt(LedgerLocation().successor("e1", {"n1": process.client_url}))
            await own.place.wait_until_serving(process.client_url)
            etcd = own.place.client()
            await transact(etcd, [], [put(b"row", b"value")])
            process.stop()
            file.unlink() if content is None else file.write_bytes(content)
            assert process.membership() is None
            await own.recover()
            assert (await etcd.call("/v3/kv/range", {"key": b"row"}))["kvs"][0]["value"] == b"value"
            await etcd.close()
    finally:
        process.stop()


def test_data_of_a_former_member_is_moved_aside(tmp_path: Path) -> None:
    own = LocalMember(from_tables({"node": {"name": "n1"}}), tmp_path)
    folder = tmp_path / "etcd"
    (folder / "data").mkdir(parents=True)
    (folder / "data" / "records").write_text("records")
    (folder / "member").write_text("{damaged")
    assert own.process.membership() is None
    assert sorted(path.name for path in folder.iterdir()) == ["data", "member"]
    own.repair()
    own.wipe()
    assert [path.read_text() for path in folder.glob("data.aside-*/records")] == ["records"]
    assert not (folder / "data").exists()
