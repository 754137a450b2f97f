"""An interrupted import or move leaves nothing behind, and never loses the only copy of a volume."""

import os
import tarfile
from pathlib import Path

import pytest
import trio

from node.base.errors import Conflict, VolumeUnavailable
from node.volumes import staging
from node.volumes.registry import UserVolume
from node.volumes.transfer import Transfer, TransferState
from node.volumes.transfers import VolumeTransfers
from tests.node.shell import Wire
from tests.node.volumes.volume_host import Host
from tests.waiting import until

pytestmark = pytest.mark.root(confined=True)


class Node(Host):
    """A host that runs transfers."""

    def __init__(self, wire: Wire, name: str, root: Path, nursery: trio.Nursery) -> None:
        super().__init__(wire, name, root / name)
        self.transfers = VolumeTransfers(self.volumes, wire.nodes[name])
        nursery.start_soon(self.transfers.run)

    def files(self) -> list[str]:
        return sorted(os.listdir(self.directory / "ana"))


async def cluster(root: Path, nursery: trio.Nursery) -> tuple[Wire, Node, Node, UserVolume]:
    wire = Wire()
    source = Node(wire, "n1", root, nursery)
    target = Node(wire, "n2", root, nursery)
    await source.start_task("rows")
    (source.directory / "ana/rows/table").write_bytes(b"row\n" * 1_000_000)
    entry = source.book.get("ana", "rows")
    assert entry is not None
    return wire, source, target, entry


async def outcome(transfer: Transfer) -> TransferState:
    await transfer.finished.wait()
    return transfer.status.state


async def test_move_keeps_the_id_and_excludes_tasks_and_deletion(tmp_path: Path, nursery: trio.Nursery) -> None:
    _, source, target, entry = await cluster(tmp_path, nursery)
    move = source.transfers.move(entry, "n2")
    with pytest.raises(VolumeUnavailable, match="rows is being moved to n2"):
        await source.start_task("rows")
    with pytest.raises(Conflict, match="is being moved"):
        await source.volumes.remove("ana", "rows")
    assert await outcome(move) is TransferState.SUCCEEDED, move.status
    assert [(volume.node, volume.id) for volume in target.book.of("ana")] == [("n2", entry.id)]
    assert (source.files(), target.files(), target.events) == ([], ["rows"], [])
    assert (target.directory / "ana/rows/table").stat().st_size == 4_000_000


async def test_cancelled_move_leaves_nothing_on_the_target(tmp_path: Path, nursery: trio.Nursery) -> None:
    _, source, target, entry = await cluster(tmp_path, nursery)
    move = source.transfers.move(entry, "n2")
    while not move.status.bytes:
        await trio.lowlevel.checkpoint()
    move.scope.cancel()
    assert await outcome(move) is TransferState.FAILED
    assert (source.files(), target.files(), target.book.node_of("ana", "rows")) == (["rows"], [], "n1")


async def test_move_completes_after_a_partition_at_its_commit(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    wire, source, target, entry = await cluster(tmp_path, nursery)
    change = source.volumes.commit_move

    async def cut_and_change(former: UserVolume, moved: UserVolume) -> None:
        wire.cut.add("n2")
        await change(former, moved)

    monkeypatch.setattr(source.volumes, "commit_move", cut_and_change)
    move = source.transfers.move(entry, "n2")
    assert await outcome(move) is TransferState.SUCCEEDED
    assert ("not confirmed" in move.status.warnings[0], source.files()) == (True, ["rows"])
    wire.cut.clear()
    await source.store.exchange.repair_with("n2")
    assert (target.files(), target.events) == (["rows"], [])


async def test_import_ignores_a_repeated_chunk_and_is_undone_when_it_expires(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    _, source, target, _ = await cluster(tmp_path, nursery)
    transfer = source.transfers.import_("ana", "new")
    header = tarfile.TarInfo("a").tobuf()
    for _ in range(2):
        await transfer.write(0, header, is_last=False)
    assert transfer.status.bytes == len(header)
    transfer.scope.deadline = trio.current_time()
    assert await outcome(transfer) is TransferState.FAILED
    assert (source.files(), target.book.get("ana", "new")) == (["rows"], None)


async def test_restarted_agent_removes_an_incomplete_import(tmp_path: Path, nursery: trio.Nursery) -> None:
    wire = Wire()
    host = Host(wire, "n1", tmp_path)
    await host.volumes.register_here("ana", "new")
    (staged := host.directory / "ana/.creating-new").mkdir(parents=True)
    with pytest.raises(VolumeUnavailable, match="new is being imported"):
        await host.start_task("new")
    nursery.start_soon(VolumeTransfers(host.volumes, wire.nodes["n1"]).run)
    await until(lambda: not staged.exists())
    assert host.book.get("ana", "new") is None


async def test_import_that_is_cancelled_while_it_registers_leaves_no_volume(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, source, target, _ = await cluster(tmp_path, nursery)
    transfer = source.transfers.import_("ana", "new")

    async def register_at_remote_arbiter(owner: str, name: str) -> str:
        entry = source.book.next_entry(owner, name, "n1", 1.0)
        target.book.merge([entry])
        transfer.scope.cancel()
        await trio.lowlevel.checkpoint()  # the arbiter's response is on its way
        source.book.merge([entry])
        return "n1"

    monkeypatch.setattr(source.volumes, "register_here", register_at_remote_arbiter)
    assert await outcome(transfer) is TransferState.FAILED
    assert (source.files(), source.book.get("ana", "new"), target.book.get("ana", "new")) == (["rows"], None, None)


async def test_container_files_are_not_replaced_by_an_ordinary_volume(tmp_path: Path, nursery: trio.Nursery) -> None:
    _, source, _, ordinary = await cluster(tmp_path, nursery)
    await source.start_task("container.box")
    (layer := source.directory / "ana/container.box/rootfs").mkdir()
    restore = source.transfers.copy(ordinary, "container.box")
    assert await outcome(restore) is TransferState.FAILED
    assert ("not those of a system container" in restore.status.error, layer.is_dir()) == (True, True)
    snapshot = source.transfers.import_("ana", "container.box.old")
    await snapshot.write(0, tarfile.TarInfo("a").tobuf() + bytes(tarfile.RECORDSIZE), is_last=True)
    assert await outcome(snapshot) is TransferState.FAILED
    assert "not those of a system container" in snapshot.status.error
    assert source.files() == ["container.box", "rows"]


async def test_import_that_is_cancelled_after_its_last_file_changes_nothing(tmp_path, nursery):
    """A client finds a wrong checksum only after it has sent the whole archive."""
    _, source, _, _ = await cluster(tmp_path, nursery)
    volume = source.directory / "ana/rows"
    transfer = source.transfers.import_("ana", "rows")
    await transfer.write(0, tarfile.TarInfo("table").tobuf() + bytes(2 << 20), is_last=False)
    await until(lambda: (volume / staging.PENDING / "0").exists())
    transfer.scope.cancel()
    assert await outcome(transfer) is TransferState.FAILED
    assert (os.listdir(volume), (volume / "table").stat().st_size) == (["table"], 4_000_000)


async def test_restarted_agent_deletes_the_pending_files_of_an_import(tmp_path, nursery):
    wire = Wire()
    host = Host(wire, "n1", tmp_path)
    await host.start_task("rows")
    pending = host.directory / "ana/rows" / staging.PENDING
    pending.mkdir()
    nursery.start_soon(VolumeTransfers(host.volumes, wire.nodes["n1"]).run)
    await until(lambda: not pending.exists())
    assert host.volumes.is_present("ana", "rows")
