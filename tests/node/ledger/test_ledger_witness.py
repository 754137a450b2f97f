"""Tests that the witness file detects an older, foreign or copied ledger, without false alarms."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from node.ledger import witness as module
from node.ledger.protocol import LedgerReplaced
from node.ledger.witness import LedgerWitness, WitnessedLedger
from scheduler.model.actions import Delete, Put
from tests.node.ledger.memory_ledger import MemoryLedger


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A data directory whose ledger has reached job 7001."""
    folder = tmp_path / "n1"
    folder.mkdir()
    (folder / "ledger.db").write_bytes(b"rows")
    opened = witness_of(folder)
    assert opened.missing
    opened.renew(5, 1)
    opened.on_commit([Put("jobs", "7001", b""), Put("tasks", "9001.0", b""), Delete("jobs", "8001")])
    opened.close()
    return folder


def witness_of(folder: Path) -> LedgerWitness:
    return LedgerWitness(folder / "ledger.witness", folder / "ledger.db")


def test_plain_restart_is_not_mistaken_for_copied_data_directory(folder: Path) -> None:
    for sequence in (7, 9):
        witness = witness_of(folder)
        assert (witness.missing, witness.copy_evidence(), witness.sequence) == (False, "", sequence)
        witness.renew(sequence, 1)
        witness.on_commit([Put("jobs", "9001", b"")])
        witness.close()


def replaced(folder: Path) -> None:
    shutil.copy(folder / "ledger.db", folder / "backup")
    (folder / "backup").replace(folder / "ledger.db")


def restored(folder: Path) -> None:
    shutil.copytree(folder, folder.with_name("backup"))
    shutil.rmtree(folder)
    folder.with_name("backup").rename(folder)


def test_older_copy_written_over_directory_in_place_is_detected(folder: Path, tmp_path: Path) -> None:
    """As with `cp -a backup/. directory`, the files keep their inodes but get their earlier content."""
    shutil.copytree(folder, tmp_path / "backup")
    witness = witness_of(folder)
    witness.renew(7, 1)
    shutil.copytree(tmp_path / "backup", folder, dirs_exist_ok=True)
    assert witness_of(folder).copy_evidence(), "since then an agent has worked here, though it took no job"
    witness = witness_of(folder)
    witness.renew(7, 1)
    witness.on_commit([Put("jobs", "8001", b"")])
    witness.close()
    shutil.copytree(tmp_path / "backup", folder, dirs_exist_ok=True)
    assert witness_of(folder).sequence == 8, "the ledger knows of job 7 alone"
    witness_of(folder).renew(5000, 1)
    assert (witness_of(folder).copy_evidence(), witness_of(folder).sequence) == ("", 5000)


@pytest.mark.parametrize("change", [replaced, restored])
def test_copied_data_directory_is_flagged_until_witness_file_is_renewed(
    change: Callable[[Path], None], folder: Path
) -> None:
    change(folder)
    witness = witness_of(folder)
    assert witness.copy_evidence()
    witness.renew(7, 1)
    witness.close()
    assert not witness_of(folder).copy_evidence()


def test_data_directory_from_another_machine_is_detected(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "machine-id").write_text("another\n")
    monkeypatch.setattr(module, "MACHINE_ID", tmp_path / "machine-id")
    assert "another machine" in witness_of(folder).copy_evidence()


@pytest.mark.parametrize("content", [b"", b"\n", b"7", b"[]", b"{", b"\xff"])
def test_job_sequence_is_recovered_from_name_of_corrupt_witness_file(content: bytes, folder: Path) -> None:
    (folder / "ledger.witness.7").write_bytes(content)
    assert (witness_of(folder).missing, witness_of(folder).sequence) == (True, 7)


async def test_commit_fails_if_data_directory_was_replaced(folder: Path) -> None:
    """The directory was emptied, replaced or rolled back to a snapshot while the agent was running."""
    witness = witness_of(folder)
    witness.renew(7, 1)
    (folder / "ledger.witness.7").rename(folder / "ledger.witness.5")
    with pytest.raises(LedgerReplaced, match="while the agent was running"):
        await WitnessedLedger(MemoryLedger(), witness).commit([Put("jobs", "8001", b"")])


async def test_witness_file_has_newest_job_sequence_before_commit_returns(folder: Path) -> None:
    witness = witness_of(folder)
    witness.renew(7, 1)
    ledger = WitnessedLedger(MemoryLedger(), witness)
    await ledger.commit([Put("jobs", "12001", b"")])
    assert witness_of(folder).sequence == 12
    await ledger.close()
