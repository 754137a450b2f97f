"""Tests for the location of a home node's ledger.

The newest location wins and is persisted. A change wakes the task that waits to migrate the ledger.
"""

import ssl
import threading
from pathlib import Path

import pytest
import trio
import trio.testing

from cluster.replication.model import LedgerLocation
from fofoca.transport.trust import client_tls_context
from node.ledger.managed_etcd.certificates import write_certificates
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE, ManagedLocator
from node.ledger.protocol import LedgerError

MEMBERS = {"n1": "http://127.0.0.1:1"}


async def test_ledger_moves_when_etcd_cluster_changes_but_not_when_members_change(tmp_path: Path) -> None:
    location = ManagedLocator(tmp_path / "etcd")
    assert location.etcd is None
    moves = []

    async def move() -> None:
        etcd = None
        for _ in range(2):
            etcd = await location.wait_for_move(etcd)
            moves.append(etcd.cluster if etcd else "")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(move)
        await location.adopt(first := LedgerLocation().successor("e1", MEMBERS))
        await trio.testing.wait_all_tasks_blocked()
        gateway = location.client()
        await location.adopt(more := first.successor("e1", {**MEMBERS, "n2": "http://127.0.0.1:2"}))
        await trio.testing.wait_all_tasks_blocked()
        assert moves == ["e1"]
        assert gateway._urls == ["http://127.0.0.1:1", "http://127.0.0.1:2"]
        assert not await location.adopt(first), "an older place"
        await location.adopt(more.successor())
    assert moves == ["e1", ""]
    await gateway.close()


async def test_ledger_location_survives_restart(tmp_path: Path) -> None:
    await ManagedLocator(tmp_path).adopt(LedgerLocation().successor("e1", MEMBERS))
    etcd = ManagedLocator(tmp_path).etcd
    assert etcd is not None
    assert (etcd.cluster, etcd.urls) == ("e1", ("http://127.0.0.1:1",))
    (tmp_path / "place").write_text("{")
    with pytest.raises(LedgerError, match=r"Cannot read .*place"):
        ManagedLocator(tmp_path)


def test_certificates_derive_from_cluster_keys_and_survive_early_rotation_steps(tmp_path: Path) -> None:
    """When the new key becomes primary, other nodes may not trust its certificate authority yet."""
    first = b"1" * 32
    second = b"2" * 32
    assert write_certificates(tmp_path / "a", [first], "10.0.0.1")
    write_certificates(tmp_path / "b", [first], "10.0.0.2")
    assert verifies(tmp_path / "a", tmp_path / "b")
    assert not write_certificates(tmp_path / "a", [first], "10.0.0.1"), "nothing has changed"
    assert write_certificates(tmp_path / "a", [first, second], "10.0.0.1")
    assert not write_certificates(tmp_path / "a", [second, first], "10.0.0.1")
    assert verifies(tmp_path / "a", tmp_path / "b")
    write_certificates(tmp_path / "a", [second], "10.0.0.1")
    assert not verifies(tmp_path / "a", tmp_path / "b")


def verifies(presented: Path, trusted: Path, address: str = "127.0.0.1") -> bool:
    """Return whether a client that trusts the authorities in `trusted` accepts the server certificate in
    `presented`.
    """
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(presented / NODE_CERTIFICATE)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server = serving.wrap_bio(to_server, to_client, server_side=True)
    client = client_tls_context(str(trusted / AUTHORITIES)).wrap_bio(to_client, to_server, server_hostname=address)
    for side in (client, server, client):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLCertVerificationError:
            return False
    return True


async def test_concurrent_updates_leave_the_newest_location_on_disk(tmp_path: Path) -> None:
    first_may_finish = threading.Event()
    location = ManagedLocator(
        tmp_path, update_certificates=first_may_finish.wait
    )  # only a location with an etcd needs certificates
    async with trio.open_nursery() as nursery:
        nursery.start_soon(location.adopt, LedgerLocation(1, "e1"))
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(location.adopt, LedgerLocation(2))
        await trio.testing.wait_all_tasks_blocked(0.1)
        first_may_finish.set()
    assert location.now == ManagedLocator(tmp_path).now == LedgerLocation(2)


def test_certificate_follows_an_address_change_and_keeps_its_authority(tmp_path: Path) -> None:
    first = b"1" * 32
    second = b"2" * 32
    write_certificates(tmp_path / "a", [first], "10.0.0.1")
    write_certificates(tmp_path / "b", [first], "10.0.0.2")
    write_certificates(tmp_path / "a", [second, first], "10.0.0.1")
    assert not verifies(tmp_path / "a", tmp_path / "b", "10.0.0.9")
    assert write_certificates(tmp_path / "a", [second, first], "10.0.0.9")
    assert verifies(tmp_path / "a", tmp_path / "b", "10.0.0.9")
