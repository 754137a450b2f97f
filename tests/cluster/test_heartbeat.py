"""The decisions about a replica that has been absent for a long time."""

from cluster.store import heartbeat
from cluster.store.replica import Record, Replica

HORIZON_S = 1500.0


def replica_of(*records: Record) -> Replica:
    replica = Replica()
    replica.merge(records, 0.0)
    return replica


def beat(unix_s: int, first_unix_s: int = 1) -> Record:
    return Record(heartbeat.KEY, unix_s * 1000, first_unix_s * 1000, b"\x01")


def record(name: str, unix_s: int, expires_unix_s: float = 0.0) -> Record:
    return Record(f"things/{name}", unix_s * 1000, 0, b"x", expires_unix_s)


def test_heartbeat_is_renewed_when_due_and_keeps_its_first_time():
    assert heartbeat.renewed(Replica(), 7.0, HORIZON_S) == beat(7, 7)
    assert heartbeat.renewed(replica_of(beat(7, 5)), 106.0, HORIZON_S) is None
    assert heartbeat.renewed(replica_of(beat(7, 5)), 108.0, HORIZON_S) == beat(108, 5)


def test_only_old_records_that_a_much_newer_etcd_lacks_were_removed():
    records = [record("removed", 90), record("stored", 90), record("recent", 1900), record("expired", 90, 500.0)]
    stored = {"things/stored": records[1]}
    replica = replica_of(beat(100), *records)

    assert heartbeat.removed_keys(replica, stored | {heartbeat.KEY: beat(2000)}, HORIZON_S) == ["things/removed"]
    assert heartbeat.removed_keys(replica, stored | {heartbeat.KEY: beat(1595)}, HORIZON_S) == []
    assert heartbeat.removed_keys(replica, stored, HORIZON_S) == [], "etcd is new, or has lost its records"
    assert heartbeat.removed_keys(replica_of(*records), {heartbeat.KEY: beat(2000)}, HORIZON_S) == []


def test_ledgers_keep_their_objects_after_a_recent_restore():
    assert not heartbeat.is_established(Replica(), 2000.0, HORIZON_S)
    assert not heartbeat.is_established(replica_of(beat(2000, 600)), 2000.0, HORIZON_S)
    assert heartbeat.is_established(replica_of(beat(2000, 400)), 2000.0, HORIZON_S)
