"""Long scenarios of backups and the ingress."""

import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.downloads import POSTGRES, SEAWEEDFS
from tests.end_to_end.command_line import CommandLine, eventually, stop
from tests.end_to_end.https_lab import CURL, fetch, pebble
from tests.end_to_end.s3_server import start_s3

MISSING = [*lxc_problems(), *(f"no {name}" for name in ("restic", "caddy", "pebble") if shutil.which(name) is None)]
pytestmark = pytest.mark.skipif(bool(MISSING), reason="; ".join(MISSING))
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "32M")
COMPOSE = """
name: shop
volumes: {data: {}}
services:
  db:
    image: postgres
    mem_limit: 512m
    volumes: ["data:/data"]
    environment: {PATH: "/usr/lib/postgresql/15/bin:/usr/bin:/bin:/usr/sbin"}
    stop_signal: SIGINT
    deploy: {placement: {constraints: ["node.hostname != n1"]}}
    healthcheck: {test: "pg_isready -h 127.0.0.1", interval: 1s, start_period: 60s}
    command:
      - sh
      - -ec
      - |
        as="setpriv --reuid postgres --regid postgres --init-groups"
        if [ ! -e /data/PG_VERSION ]; then
          chown postgres /data
          $$as initdb --data-checksums -D /data
          echo "host all all all trust" >>/data/pg_hba.conf
        fi
        exec $$as postgres -D /data -h '*' -k /tmp
  web:
    image: postgres
    mem_limit: 128m
    x-fofoca: {ingress: shop.example:8000}
    depends_on: {db: {condition: service_healthy}}
    deploy: {placement: {constraints: ["node.hostname == n1"]}}
    environment: {PGHOST: db, PGUSER: postgres, PGCONNECT_TIMEOUT: "2"}
    command:
      - sh
      - -ec
      - |
        psql -c 'create table if not exists orders (id serial primary key, text text)'
        mkdir -p /www/cgi-bin
        cat >/www/cgi-bin/order <<'END'
        #!/bin/sh
        id=$$(psql -qAtc "insert into orders (text) values (repeat('x', 1000)) returning id") || exit
        printf '\\r\\n%s\\n' "$$id"
        END
        chmod +x /www/cgi-bin/order
        exec busybox httpd -f -p 8000 -h /www
"""
ORDER = "https://shop.example/cgi-bin/order"


@pytest.fixture
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down", timeout_s=300)  # Each copy of a Debian image has many files.


def node_of(lab: CommandLine, volume: str) -> str:
    return str(next(row["node"] for row in lab.ok("volume", "ls", "--json").json if row["name"] == volume))


@pytest.mark.skipif(not POSTGRES.path.exists(), reason=POSTGRES.skip_reason)
def test_site_with_postgresql_survives_the_loss_of_the_database_host(lab: CommandLine, tmp_path: Path) -> None:
    lab.ok("image", "import", "postgres", POSTGRES.path, timeout_s=300)
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    with pebble(lab, tmp_path, validated_node=2) as root:
        lab.ok("compose", "-f", tmp_path / "compose.yaml", "up", "--detach", timeout_s=300)
        eventually("the site responds", lambda: fetch(lab, "n1", ORDER, root).out.strip(), 120)
        loop = f'until [ -e {tmp_path}/done ]; do id=$("$@" 2>/dev/null) && echo "$id $(date +%s.%N)"; done'
        request = (*CURL, "--max-time", 3, "--cacert", root, "--connect-to", "::127.0.0.1:", ORDER)
        load = lab.start("lab", "exec", "n1", "--", "sh", "-c", loop, "-", *request, output=tmp_path / "orders")
        try:
            lab.ok("volume", "backup", "set", "shop_data", "--every", "never")
            first, backup = (lab.ok("volume", "backup", "create", "shop_data", "--json").json for _ in range(2))
            lab.ok("lab", "kill", lost := node_of(lab, "shop_data"), "--host")
            start_s = time.monotonic()
            lab.ok("volume", "restore", "--lost-host", lost, timeout_s=300)
            eventually("the site responds again", lambda: fetch(lab, "n1", ORDER, root).out.strip(), 120)
            print(f"MEASURED: {time.monotonic() - start_s:.0f} s, pauses {first['pause_s']}, {backup['pause_s']} s")
        finally:
            (tmp_path / "done").touch()
            load.wait(60)
    orders = re.findall(r"^(\d+) ([\d.]+)$", (tmp_path / "orders").read_text(), re.MULTILINE)
    acknowledged = {id_ for id_, unix_s in orders if float(unix_s) < backup["unix_s"]}
    in_db = ("exec", "shop-db", "--")
    login = ("-h", "/tmp", "-U", "postgres")
    print(f"MEASURED: {len(acknowledged)} rows")
    assert acknowledged
    assert acknowledged <= set(lab.ok(*in_db, "psql", *login, "-Atc", "select id from orders").out.split())
    lab.ok(*in_db, "pg_amcheck", *login, "--install-missing", "--heapallindexed", "--database", "postgres")


def rotate_key(lab: CommandLine) -> None:
    (old,) = lab.ok("key", "list", "--json").json["nodes"][0]["ids"]
    lab.ok("key", "use", lab.ok("key", "add", "--new").out.strip())
    assert lab.ok("key", "remove", old).err == ""
    for node in ("n1", "n2", "n3"):  # A running agent still decrypts with a removed key.
        lab.ok("lab", "kill", node)
        lab.ok("lab", "start", node)


@pytest.mark.skipif(not SEAWEEDFS.path.exists(), reason=SEAWEEDFS.skip_reason)
def test_container_is_restored_automatically_from_s3_after_a_key_rotation(lab: CommandLine, tmp_path: Path) -> None:
    server = start_s3(lab, tmp_path)
    try:
        keys = CommandLine(lab.lab, {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"})
        keys.ok("volume", "backup", "storage", "http://10.78.0.1:8333/backups")
        avoid = ("--constraint", "node!=n1")
        lab.ok("container", "create", "box", *SMALL, *avoid, "--ingress", "box.example:80", "--", "httpd", "-f")
        lab.ok("container", "start", "box")
        lab.ok("exec", "box", "--", "sh", "-c", "echo saved >/index.html; rm /bin/vi")
        lab.ok("ingress", "set", "--nodes", "n1")
        lab.ok("volume", "backup", "set", "container.box", "--every", "never", "--auto-restore", "30s")
        eventually("a backup", lambda: lab("volume", "backup", "create", "container.box").code == 0, 120)
        (root := tmp_path / "root.pem").write_text(lab.ok("ingress", "certificate", "show").out)
        rotate_key(lab)
        assert lab.ok("ingress", "certificate", "show").out == root.read_text()
        lab.ok("lab", "kill", lost := node_of(lab, "container.box"), "--host")
        eventually("the restore", lambda: node_of(lab, "container.box") != lost, 180)
        eventually("the page", lambda: fetch(lab, "n1", "https://box.example/", root).out == "saved\n", 120)
        assert lab("exec", "box", "--", "test", "-e", "/bin/vi").code == 1
        lab.ok("lab", "start", lost)
        eventually("the old copy is set aside", lambda: f"container.box-on-{lost}" in lab.ok("volume", "ls").out)
    finally:
        stop(server)


def test_repository_follows_a_drain_and_restores_a_volume_in_a_restored_cluster(
    lab: CommandLine, tmp_path: Path
) -> None:
    def repository() -> str:
        lab.ok("volume", "backup", "create", "data")
        return str(lab.ok("volume", "backup", "ls", "--json").json[0]["repository"])

    fill = "echo precious >/d/x; head -c 30000000 /dev/urandom >/d/large"
    lab.ok("run", *SMALL, "--volume", "data:/d", "--constraint", "node=n3", "--", "sh", "-c", fill)
    lab.ok("volume", "backup", "set", "data", "--every", "never")
    assert repository() == "n1"
    lab.ok("drain", "n1", "--move-volumes", "--wait")
    assert repository() == "n2"
    assert len(lab.ok("volume", "backup", "ls", "data", "--json").json) == 2
    (passphrase := tmp_path / "passphrase").write_text("correct horse\n")
    lab.ok("cluster", "backup", tmp_path / "backup", "--passphrase-file", passphrase, timeout_s=120)
    data = Path(f"/var/lib/fofoca-lab-{lab.lab}")
    shutil.copytree(data / "n2/backups", tmp_path / "repositories")
    lab.ok("lab", "down", timeout_s=300)

    lab.ok("lab", "up", "--nodes", 2)
    for node in ("n1", "n2"):
        lab.ok("lab", "kill", node, "--host")
        shutil.rmtree(data / node)
    Path(f"/run/fofoca-lab-{lab.lab}/cluster.key").unlink()
    config = ("--config", f"/run/fofoca-lab-{lab.lab}/n1.toml", "--keep-config")
    lab.ok("cluster", "restore", tmp_path / "backup", "--passphrase-file", passphrase, *config)
    shutil.copytree(tmp_path / "repositories", data / "n1/backups")
    lab.ok("lab", "start", "n1")
    assert "volume restore --lost-host n3" in lab.ok("cluster").out
    lab.ok("volume", "restore", "--lost-host", "n3")
    (restored,) = data.glob("n1/volumes/*/data")
    assert ((restored / "x").read_text(), (restored / "large").stat().st_size) == ("precious\n", 30_000_000)
    eventually("n1 reports its copy", lambda: lab.ok("volume", "backup", "ls", "--json").json[0]["nodes"] == ["n1"])
    (data / "n2").mkdir(mode=0o711)
    lab.ok("lab", "start", "n2")
    eventually("backups continue", lambda: lab("volume", "backup", "create", "data").code == 0)
    (policy,) = lab.ok("volume", "backup", "ls", "--json").json
    assert (policy["state"], policy["note"]) == ("ok", "")
    assert "holds all backups" not in lab("node", "rm", "n3").err


def test_new_issuer_reuses_the_certificate_and_a_renewal_reaches_all_nodes(lab: CommandLine, tmp_path: Path) -> None:
    def expiry_unix_s() -> float:
        return float(lab.ok("ingress", "ls", "--json").json[0]["expires_unix_s"] or 0)

    def issued() -> int:
        return (tmp_path / "pebble.log").read_text().count("Issued certificate serial")

    serve = ("sh", "-c", "echo up >/tmp/index.html; exec httpd -f -h /tmp")
    with pebble(lab, tmp_path, validated_node=2, validity_s=60) as root:
        lab.ok("service", "deploy", "web", *SMALL, "--ingress", "a.example:80", "--", *serve)
        first_unix_s = eventually("a certificate", expiry_unix_s)
        lab.ok("ingress", "set", "--nodes", "n3,n2")  # Only n1 reaches Pebble, so n3 cannot request another one.
        eventually("the new issuer serves", lambda: fetch(lab, "n3", "https://a.example/", root).out == "up\n")
        eventually("Caddy has stopped", lambda: not Path(f"/var/lib/fofoca-lab-{lab.lab}/n1/ingress").exists())
        assert issued() == 1
        eventually("the renewal is due", lambda: time.time() > first_unix_s - 18)
        lab.ok("ingress", "set", "--nodes", "n1,n2")
        eventually("the renewal", lambda: expiry_unix_s() > first_unix_s)
        eventually("the first certificate has expired", lambda: time.time() > first_unix_s + 1)
        assert (fetch(lab, "n2", "https://a.example/", root).out, issued()) == ("up\n", 2)


def test_volume_of_the_queue_leader_is_restored_automatically_and_only_once(lab: CommandLine) -> None:
    lab.ok("run", *SMALL, "--volume", "data:/d", "--constraint", "node=n1", "--", "touch", "/d/x")
    lab.ok("volume", "backup", "set", "data", "--every", "never", "--auto-restore", "30s")
    lab.ok("volume", "backup", "create", "data")
    lab.ok("lab", "kill", "n1", "--host")
    eventually("the restore", lambda: node_of(lab, "data") != "n1", 120)
    lab.ok("lab", "start", "n1")
    eventually("the old copy is set aside", lambda: "data-on-n1" in lab.ok("volume", "ls").out)
    assert len(lab.ok("volume", "ls", "--json").json) == 2
