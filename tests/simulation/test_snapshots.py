"""The agents back up the cluster's state by themselves, and a backup on request adds images and files."""

import stat

import msgspec
import trio

from node.features.backup import archive
from node.features.backup.snapshot_directory import SnapshotDirectory
from tests.simulation.cluster import IMAGE, HostSpec, image_archive, simulated
from tests.simulation.commands.shell import with_shell
from tests.simulation.edges.disk import BLOCK_BYTES, BLOCKS
from tests.simulation.support.batch_jobs import submit
from tests.simulation.test_automatic_backups import SPEC, use

DAY_S = 86_400


async def listing(cluster, node):
    return (await cluster.request(node, "GET", "/v1/cluster/snapshots")).json()


def opened(cluster, node):
    """Return the backups on a host's disk, oldest first, using nothing but their directory."""
    directory = SnapshotDirectory(cluster.hosts[node].data_dir / "snapshots")
    backups = []
    for path in map(directory.path, directory.scan()):
        with path.open("rb") as file:
            backups.append(archive.decrypt(file, directory.key_of(file.peek())))
    return backups


async def hold(cluster, node):
    return await submit(cluster, node, "exit 0", queueing={"hold": True})


@simulated
async def test_single_host_keeps_private_snapshots_through_a_key_rotation(cluster):
    await cluster.start([HostSpec()])
    await hold(cluster, "n1")
    await trio.sleep(130)
    assert not (await listing(cluster, "n1"))["has_other_copy"]
    assert (await cluster.request("n1", "GET", "/v1/cluster/snapshots", user="ana")).status_code == 403
    root = cluster.hosts["n1"].data_dir / "snapshots"
    assert {stat.S_IMODE(path.stat().st_mode) for path in (root, *root.iterdir())} == {0o700, 0o600}

    added = (await cluster.request("n1", "POST", "/v1/keys", json={"add": "new"})).json()
    for change in ({"use": added["id"]}, {"remove": added["nodes"][0]["seals"]}):
        assert (await cluster.request("n1", "POST", "/v1/keys", json=change)).is_success
    cluster.jump_wall_clock(DAY_S)
    await trio.sleep(70)
    before, after = opened(cluster, "n1")
    assert before.keys != after.keys


@simulated
async def test_snapshot_follows_the_first_backup_of_a_volume(cluster):
    """The repository cannot be opened without the password in the cluster's state."""
    await cluster.start([SPEC] * 2)
    await hold(cluster, "n1")
    await trio.sleep(200)
    assert b"backup-policies" not in msgspec.msgpack.encode(opened(cluster, "n2")[-1])
    await use(cluster, "rows")
    await trio.sleep(500)
    assert b"backup-policies" in msgspec.msgpack.encode(opened(cluster, "n2")[-1])


@simulated
async def test_snapshot_has_two_copies_and_outlasts_a_lost_and_reinstalled_host(cluster):
    await cluster.start([HostSpec()] * 2)
    job = await hold(cluster, "n1")
    await trio.sleep(200)
    (first,) = (await listing(cluster, "n2"))["snapshots"]
    assert first["nodes"] == ["n1", "n2"]

    cluster.hosts["n1"].destroy()
    await trio.sleep(30)
    cluster.jump_wall_clock(DAY_S)
    await trio.sleep(90)
    assert (await listing(cluster, "n2"))["failure"] == "The latest snapshot lacks the jobs of n1."

    await cluster.add_host(HostSpec(), "n1").wait_ready()
    await hold(cluster, "n2")
    for _ in range(8):
        await trio.sleep(70)
        cluster.jump_wall_clock(DAY_S)
    await trio.sleep(200)
    after = await listing(cluster, "n1")
    assert (after["failure"], after["has_other_copy"], len(after["snapshots"])) == ("", True, 8)
    for node in ("n1", "n2"):
        assert str(job) in opened(cluster, node)[0].ledgers["n1"]["jobs"]


@simulated
async def test_other_host_takes_the_snapshot_if_a_disk_is_low_and_damaged_copy_is_replaced(cluster):
    await cluster.start([HostSpec()] * 3)
    await hold(cluster, "n2")
    cluster.hosts["n1"].disk.written_bytes["filler"] = BLOCKS * BLOCK_BYTES * 49 // 100  # Half was free.
    await trio.sleep(260)
    (snapshot,) = (await listing(cluster, "n2"))["snapshots"]
    assert snapshot["nodes"] == ["n2", "n3"]

    (file,) = (cluster.hosts["n3"].data_dir / "snapshots").glob("*.backup")
    file.write_bytes(bytes(file.stat().st_size))
    cluster.hosts["n3"].crash()
    await trio.sleep(1)
    cluster.hosts["n3"].start()
    await trio.sleep(400)
    assert len(opened(cluster, "n3")) == 1


@with_shell
def test_backup_has_the_images_and_files_or_fails(shell):
    shell.start_cluster([HostSpec()] * 2)
    shell.ok("service", "deploy", "web", "--image", IMAGE, "--", "sleep", "9999")
    shell.call(shell.cluster.request, "n1", "PUT", f"/v1/images/{IMAGE}", content=image_archive(b"newer"))
    (shell.home / "text").write_text("correct horse")
    job = shell.ok("submit", "--hold", "--image", IMAGE, "--upload", "text", "--", "true").out.strip()
    backup = ("cluster", "backup", "saved", "--passphrase-file", "text")
    assert "Images included: 2. Uploads and artifacts included: 1." in shell.ok(*backup).out
    complete = (shell.home / "saved").read_bytes()

    for host in shell.cluster.hosts.values():
        for upload in host.data_dir.glob("files/user-*/*"):
            upload.write_bytes(bytes(upload.stat().st_size))
    failed = shell(*backup)
    assert (failed.code, f"the files of job {job}" in failed.err, "--partial" in failed.err) == (2, True, True), failed
    assert (shell.home / "saved").read_bytes() == complete
    assert f"lack their uploads: job {job}" in shell.ok(*backup, "--partial", "--images", "unused").out
