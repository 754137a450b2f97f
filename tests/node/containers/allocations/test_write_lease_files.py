"""The files of write leases outlive an agent but not a boot, and only a confirmation revives an expired lease."""

from math import inf

import pytest
import trio

from node.containers.allocations.write_leases import is_expired, set_write_lease
from node.containers.runtime import write_leases
from node.containers.runtime.write_leases import WriteLeaseFiles
from scheduler.model.actions import SetWriteLease
from scheduler.model.write_lease import HeldLease, LeaseTerms

TERMS = LeaseTerms(3, ("n1", "n3"))


@pytest.fixture
def files(tmp_path) -> WriteLeaseFiles:
    files = WriteLeaseFiles(tmp_path / "leases")
    assert files.recover() == ()
    return files


async def test_next_agent_recovers_the_leases_of_this_boot_only(files, tmp_path, monkeypatch):
    until_s = trio.current_time() + 30
    files.write(HeldLease("n1", inf, LeaseTerms(2, ("a-long-name", "another-long-name"))))
    files.write(HeldLease("n1", until_s, TERMS, 2, 7))

    (lease,) = WriteLeaseFiles(tmp_path / "leases").recover()
    assert (lease.terms, lease.oldest_serial, lease.epoch) == (TERMS, 2, 7)
    assert until_s - 5 < lease.until_s <= until_s + 0.001

    monkeypatch.setattr(write_leases, "boot_id", lambda: "another boot")
    assert WriteLeaseFiles(tmp_path / "leases").recover() == ()
    assert not list((tmp_path / "leases").iterdir())


async def test_votes_do_not_revive_a_lease_that_expired_while_the_host_was_suspended(files):
    files.write(HeldLease("n1", trio.current_time() - 1, TERMS))
    renewed = HeldLease("n1", trio.current_time() + 30, TERMS)
    events = []

    set_write_lease(files, events.append, SetWriteLease(renewed))
    assert is_expired(files, "n1")
    assert [lease.until_s < trio.current_time() for event in events for lease in event.leases] == [True]

    set_write_lease(files, events.append, SetWriteLease(renewed, is_confirmed=True))
    assert not is_expired(files, "n1")
