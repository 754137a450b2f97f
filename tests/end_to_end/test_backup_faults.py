"""Backups with real restic recover from damage, full disks and lost hosts."""

import shutil
import subprocess
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.downloads import POSTGRES, SEAWEEDFS
from tests.end_to_end.command_line import eventually, stop
from tests.end_to_end.s3_server import start_s3

MISSING = [*lxc_problems(), *([] if shutil.which("restic") else ["no restic"])]
pytestmark = pytest.mark.skipif(bool(MISSING), reason="; ".join(MISSING))
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "32M")
START_POSTGRES = """
export PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin PGHOST=/tmp PGUSER=postgres
as="setpriv --reuid postgres --regid postgres --init-groups"
[ -e /d/PG_VERSION ] || { chown postgres /d; $as initdb --no-sync --data-checksums -D /d; }
rm -f /d/postmaster.pid
$as pg_ctl -s -w -t 300 -D /d -l /tmp/log -o '-k /tmp' start
"""
WRITE = """
psql -c 'create table orders (id serial primary key, text text)'
touch /tmp/ready
printf '%s\\n' 'insert into orders (text) values (md5(random()::text)) \\watch 0.05' | psql >/dev/null
"""
ONLY_S3 = """
table ip fofoca_test {
  chain input { type filter hook input priority -50; tcp sport 8333 accept; ip saddr { 10.78.0.1, 10.78.0.3 } drop; }
  chain output { type filter hook output priority -50; tcp dport 8333 accept; ip daddr { 10.78.0.1, 10.78.0.3 } drop; }
}
"""
CHECK = "pg_amcheck --install-missing --heapallindexed -d postgres; psql -Atc 'select count(*) from orders'"


@pytest.fixture
def lab(fofoca):
    yield fofoca
    fofoca("lab", "down", timeout_s=300)  # Each copy of a Debian image has many files.


def data_dir(lab, node):
    return Path(f"/var/lib/fofoca-lab-{lab.lab}/{node}")


def policy(lab):
    return lab.ok("volume", "backup", "ls", "--json").json[0]


def back_up(lab):
    return lab.ok("volume", "backup", "create", "data", "--json").json["id"]


def create_volume(lab, node, script):
    lab.ok("run", *SMALL, "--volume", "data:/d", "--constraint", f"node={node}", "--", "sh", "-c", f"cd /d; {script}")
    lab.ok("volume", "backup", "set", "data", "--every", "never")
    return next(data_dir(lab, node).glob("volumes/*/data"))


def damage(lab, node):
    pack = max(data_dir(lab, node).glob("backups/*/data/*/*"), key=lambda path: path.stat().st_size)
    with pack.open("r+b") as file:
        file.seek(pack.stat().st_size // 2)
        file.write(b"damage")


def mount_disk(lab, node, options):
    directory = data_dir(lab, node) / "backups"
    directory.mkdir(exist_ok=True)
    (pid,) = (row.split()[2] for row in lab.ok("lab", "show").out.splitlines() if row.startswith(f"{node} "))
    mount = ["mount", "-t", "tmpfs", "-o", options, "fofoca-small", directory]
    subprocess.run(["nsenter", "--target", pid, "--mount", *mount], check=True)


def test_damaged_backup_yields_its_other_files_and_the_next_one_is_whole(lab, tmp_path):
    lab.ok("lab", "up", "--nodes", 2)
    volume = create_volume(lab, "n1", "head -c 300000 /dev/urandom >large; echo one >small; truncate -s 20M sparse")
    damaged = back_up(lab)
    eventually("the first verification", lambda: policy(lab)["verified_unix_s"])
    indexes = list(data_dir(lab, "n2").glob("backups/*/index/*"))
    assert indexes
    damage(lab, "n2")
    restore = ("volume", "restore", "data", "--backup", damaged, "--as", "drill")
    assert "these files are lost: large." in lab(*restore).err
    eventually("a new backup", lambda: policy(lab)["state"] == "ok", 120)
    assert policy(lab)["note"] == "earlier backups are damaged"
    assert "damaged repository" in lab.ok("volume", "backup", "ls", "data").out
    assert "--as" in lab("volume", "restore", "data", "--as", "../x").err
    for index in indexes:
        index.write_bytes(b"damage" + index.read_bytes()[6:])
    assert "missing or incomplete: large" in lab.ok(*restore, "--partial").err
    assert (volume.with_name("drill") / "small").read_text() == "one\n"
    assert "already exists" in lab(*restore).err
    if b"--sparse" in subprocess.check_output(["restic", "restore", "--help"]):
        assert (volume.with_name("drill") / "sparse").stat().st_blocks < 1000

    exports = lab.ok("volume", "backup", "credentials", "data").out
    script = f"{exports}restic --no-cache --no-lock restore latest --target {tmp_path}"
    subprocess.run(["sh", "-c", script], cwd=data_dir(lab, "n2"), check=True)
    assert (tmp_path / "volume/large").read_bytes() == (volume / "large").read_bytes()


def test_backup_that_fills_the_disk_frees_its_space(lab):
    lab.ok("lab", "up", "--nodes", 2)
    mount_disk(lab, "n2", "size=1028M")
    volume = create_volume(lab, "n1", "head -c 9000000 /dev/urandom >large")
    assert "of its disk is free" in lab("volume", "backup", "create", "data").err
    (volume / "large").write_text("small")
    back_up(lab)
    assert policy(lab)["state"] == "ok"


@pytest.mark.skipif(not POSTGRES.path.exists(), reason=POSTGRES.skip_reason)
def test_postgresql_is_restored_after_damage_a_full_disk_and_a_lost_host(lab):
    lab.ok("lab", "up", "--nodes", 3)
    lab.ok("image", "import", "postgres", POSTGRES.path, timeout_s=300)
    mount_disk(lab, "n3", "size=2G")
    create_volume(lab, "n1", "true")
    postgres = ("--image", "postgres", "--cpu", "500m", "--memory", "384M")
    lab.ok("service", "deploy", "db", *postgres, "--volume", "data:/d", "--", "sh", "-ec", START_POSTGRES + WRITE)
    lab.ok("exec", "db", "--", "sh", "-c", "until [ -e /tmp/ready ]; do sleep 0.2; done")
    first = back_up(lab)
    assert policy(lab)["nodes"] == ["n2", "n3"]

    damage(lab, "n2")
    lab.ok("volume", "backup", "verify", "data")
    assert policy(lab)["note"] == "damage on n2 was repaired"

    mount_disk(lab, "n3", "remount,size=1G")
    back_up(lab)
    assert "the disk of n3 is full" in policy(lab)["note"]
    mount_disk(lab, "n3", "remount,size=2G")
    back_up(lab)

    lab.ok("lab", "kill", "n2", "--host")
    eventually("the loss is reported", lambda: policy(lab)["note"] == "n2 is unreachable")
    rows = []
    for backup in (first, back_up(lab)):
        lab.ok("volume", "restore", "data", "--backup", backup, "--as", f"b{backup}")
        checked = lab.ok("run", *postgres, "--volume", f"b{backup}:/d", "--", "sh", "-ec", START_POSTGRES + CHECK)
        rows.append(int(checked.out.split()[-1]))
    assert 0 < rows[0] < rows[1]
    lab.ok("exec", "db", "--", "test", "-e", "/tmp/ready")  # A restarted service would fail before it creates this.


@pytest.mark.skipif(not SEAWEEDFS.path.exists(), reason=SEAWEEDFS.skip_reason)
@pytest.mark.parametrize(("node_count", "refusal"), [(2, "another node has restored"), (3, "cannot reach a quorum")])
def test_partitioned_host_cannot_write_to_s3(lab, tmp_path, monkeypatch, node_count, refusal):
    lab.ok("lab", "up", "--nodes", node_count)
    server = start_s3(lab, tmp_path)
    try:
        monkeypatch.setitem(lab.environment, "AWS_ACCESS_KEY_ID", "id")
        monkeypatch.setitem(lab.environment, "AWS_SECRET_ACCESS_KEY", "secret")
        lab.ok("volume", "backup", "storage", "http://10.78.0.1:8333/backups", "--region", "eu-west-1")
        create_volume(lab, "n2", "echo one >file")
        eventually("a backup", lambda: lab("volume", "backup", "create", "data").code == 0, 120)
        lab.ok("volume", "backup", "verify", "data")
        lab.ok("lab", "exec", "n2", "--", "nft", "-f", "-", stdin=ONLY_S3)
        eventually("the restore", lambda: lab("volume", "restore", "--lost-host", "n2").code == 0, 120)
        if node_count == 2:
            script = lab.ok("volume", "backup", "credentials", "data").out + "restic --no-cache --no-lock snapshots"
            eventually("the marker", lambda: "claimed=" in lab.ok("lab", "exec", "n1", "--", "sh", "-c", script).out)
        backups = lab.ok("volume", "backup", "ls", "data", "--json").json
        assert refusal in lab("lab", "exec", "n2", "--", "fofoca", "volume", "backup", "create", "data").err
        assert lab.ok("volume", "backup", "ls", "data", "--json").json == backups
    finally:
        stop(server)
