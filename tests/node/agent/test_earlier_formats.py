"""The agent converts the ledger and the files of earlier releases when it starts."""

import os
import time

import pytest

from node.agent.earlier_formats import convert_files, convert_ledger, delete_earlier_files, import_earlier_files
from node.containers.allocations.task_logs.output import OutputStore
from node.host.errors import HostError
from node.ledger.sqlite.ledger import SqliteLedger
from node.network import known_cluster
from node.store.kinds import encode_list
from node.store.suspensions import Suspension, Suspensions
from scheduler.migrations.rows import converted
from scheduler.model.actions import Put
from scheduler.model.cluster_version import ActiveVersion
from tests.node.store.nodes import lone_store
from tests.scheduler.migrations.samples import old_ledger, stored

ANA = Suspension("ana", True, "olga", 1.0, int(time.time() * 1000))


async def test_files_are_imported_and_then_deleted(tmp_path):
    file = tmp_path / "suspensions"
    file.write_bytes(encode_list([ANA]))
    store = lone_store(tmp_path / "objects.db")
    import_earlier_files(store, tmp_path)
    assert file.exists()
    await delete_earlier_files(store, tmp_path)
    assert not file.exists()
    assert [suspension.user for suspension in Suspensions(lone_store(tmp_path / "objects.db")).active()] == ["ana"]


def test_damaged_file_is_named(tmp_path):
    (tmp_path / "image_names").write_bytes(b"\xc1 rubbish")
    with pytest.raises(HostError, match="image_names is damaged"):
        import_earlier_files(lone_store(tmp_path / "objects.db"), tmp_path)


@pytest.mark.parametrize(("version", "is_rewritten"), [(10, False), (11, True)])
async def test_ledger_is_rewritten_only_once_a_rollback_is_impossible(tmp_path, monkeypatch, version, is_rewritten):
    monkeypatch.setattr("node.agent.earlier_formats.ROWS_PER_COMMIT", 2)
    old = old_ledger()
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    try:
        await ledger.commit([Put(table, key, row) for table in old for key, row in old[table].items()])
        assert await convert_ledger(await ledger.load(), ledger, ActiveVersion(version)) == converted(old)
        assert await ledger.load() == (converted(old) if is_rewritten else old)
    finally:
        await ledger.close()


def test_output_of_the_first_release_keeps_its_bytes_and_its_age(tmp_path):
    output = tmp_path / "output"
    output.mkdir()
    (output / "2.0.1.stdout").touch()
    for _ in range(2):  # An interrupted conversion leaves the old files beside the new ones.
        for stream in ("stdout", "stderr"):
            (output / f"1.0.1.{stream}").write_bytes(stored(f"0.1 {stream}"))
            os.utime(output / f"1.0.1.{stream}", (1000, 1000))
        convert_files(tmp_path)
    assert [(path.name, path.stat().st_mtime) for path in output.iterdir()] == [("1.0.1", 1000)]
    store = OutputStore(output, 10, 1 << 20, 1 << 20)
    chunks = [store.read("1.0.1", stream, 0, 100) for stream in ("stdout", "stderr")]
    assert [(chunk.offset, chunk.data, chunk.size) for chunk in chunks] == [(0, b"a\nb\n", 4), (500, b"end", 503)]


def test_instances_of_release_0_7_are_saved_once_and_leftovers_are_deleted(tmp_path):
    for name in ("dns", "network", "images/pulls/sha256-0", "images/pulls/blobs"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "dns/names").write_bytes(stored("0.7 names"))
    (tmp_path / "network/gone-1").touch()
    convert_files(tmp_path)
    ((node, announcement),) = known_cluster.read_instances(tmp_path / "network")
    assert (node, announcement.instances[0].addresses) == ("n2", ("10.77.2.2",))
    assert [path.name for path in (*tmp_path.glob("network/*"), *tmp_path.glob("images/*/*"))] == ["instances", "blobs"]

    known_cluster.write_instances(tmp_path / "network", [])
    convert_files(tmp_path)
    assert known_cluster.read_instances(tmp_path / "network") == []
