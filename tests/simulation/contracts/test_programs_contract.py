"""The substitutes for restic, Caddy and the volume archiver behave like the real programs."""

import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from node.base.errors import Conflict
from node.features.backup.volumes.repositories import RemoteRepository, RepositoryHost
from node.features.backup.volumes.restic import TOP, RepositoryDamaged, Restic
from node.features.backup.volumes.share import DiskShare
from node.features.ingress import caddy_config
from node.features.ingress.caddy_process import PORTS, CaddyProcess
from node.volumes import directories, transfer
from tests.conftest import shared_directory
from tests.node.shell import Wire
from tests.simulation.edges.programs import SimulatedCaddy

pytestmark = pytest.mark.root


def volume_in(directory):
    (directory / "source" / "inner").mkdir(parents=True)
    (directory / "source" / "inner" / "file").write_text("data")
    return directory / "source"


def test_volume_survives_packing_and_other_data_is_refused(check):
    async def chunks_of(content):
        yield bytes(content)

    async def contract(_edges, directory, _address):
        archive = bytearray()

        async def collect(chunk):
            archive.extend(chunk)

        await transfer.pack(volume_in(directory), collect)
        (directory / "target").mkdir()
        await transfer.unpack(directory / "target", chunks_of(archive))
        assert (directory / "target" / "inner" / "file").read_text() == "data"
        with pytest.raises(Conflict):
            await transfer.unpack(directory / "target", chunks_of(b"no archive" * 100))

    check(contract)


@pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed")
def test_snapshot_is_a_backup_once_completed_and_needs_its_password(check):
    async def contract(edges, directory, _address):
        wire = Wire()
        share = DiskShare(directory / "repositories", 0, covers=lambda _: False, report=print)
        RepositoryHost(directory / "repositories", wire.join("n2"), lambda _: "n1", share)
        repository = RemoteRepository(wire.join("n1"), "n2", "a" * 32)
        restic = edges.program(Restic)(repository, {"RESTIC_PASSWORD": "right"}, directory / "work")
        await restic.run("init")
        with pytest.raises(Conflict, match="wrong password"):
            await edges.program(Restic)(repository, {"RESTIC_PASSWORD": "wrong"}, directory / "work").snapshots()
        snapshot = (await restic.store(volume_in(directory), "")).snapshot_id
        backups, (incomplete,), _, _ = await restic.snapshots()
        assert backups == []
        assert incomplete.startswith(snapshot)
        await restic.complete(snapshot, 100.0, 2.0, 7)
        (backup,), others, claims, _ = await restic.snapshots()
        assert (backup.unix_s, others, claims) == (100.0, [], [(7, 100.0)])
        assert await restic.restore(backup.id, directory / "target") == []
        assert (directory / "target" / TOP / "inner" / "file").read_text() == "data"
        await restic.check()
        pack = min(directory.glob("repositories/*/data/*/*"), key=lambda path: path.stat().st_size)
        pack.write_bytes(b"damage" + pack.read_bytes()[6:])
        with pytest.raises(RepositoryDamaged):
            await restic.check()
        await restic.prune([backup.id])
        assert await repository.sizes("data/") == {}
        assert await repository.sizes("snapshots/") == {}

    check(contract)


def caddy_contract(caddy):
    servers = {str(port): {"listen": [f":{port}"], "automatic_https": {"disable": True}} for port in PORTS}
    config = msgspec.json.encode({"admin": {"listen": caddy_config.ADMIN}, "apps": {"http": {"servers": servers}}})
    files = {"certificates/local/a.crt": b"one"}
    assert not caddy.was_started
    try:
        caddy.apply(config, "", {**files, "unshared/file": b"two"})
        assert caddy.was_started
        assert caddy.shared_files() == files
        renewed = dict.fromkeys(files, b"three")
        caddy.apply(config, "", caddy.newer_files(renewed))
        assert caddy.shared_files() == renewed
    finally:
        caddy.remove()
    assert not caddy.was_started


def test_simulated_caddy_stores_only_shared_files(tmp_path):
    caddy_contract(SimulatedCaddy(tmp_path / "ingress"))
    assert not any(tmp_path.iterdir())


@pytest.mark.skipif(shutil.which("caddy") is None, reason="Caddy is not installed")
def test_real_caddy_stores_only_shared_files():
    with shared_directory("caddy") as directory:
        # Caddy takes the ports 80 and 443, so it gets a network of its own.
        command = ["unshare", "--net", sys.executable, "-m", "tests.simulation.contracts.test_programs_contract"]
        result = subprocess.run([*command, directory / "ingress"], cwd=Path(__file__).parents[3], capture_output=True)
    assert result.returncode == 0, result.stderr.decode()


if __name__ == "__main__":
    caddy_contract(CaddyProcess(Path(sys.argv[1])))


def test_size_of_a_volume_counts_hard_links_once(check):
    async def contract(_edges, directory, _address):
        volume = volume_in(directory)
        size_bytes = await directories.size_of(volume)
        (volume / "link").hardlink_to(volume / "inner" / "file")
        assert await directories.size_of(volume) == size_bytes > 0

    check(contract)
