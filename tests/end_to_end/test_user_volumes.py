"""A user's volume is created on first use and found by later jobs that name it.

It is never recreated on another node.
"""

import bz2
import gzip
import io
import lzma
import shutil
import signal
import subprocess
import tarfile
from collections.abc import Iterator
from compression import zstd
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from node.images.busybox import build_busybox_rootfs
from tests.end_to_end.command_line import FOFOCA, CommandLine, eventually
from tests.end_to_end.docker import images

pytestmark = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))

COMPOSE = """
name: {project}
services:
  db:
    image: busybox
    command: sh -c "echo {project} >>/var/lib/db/who; sleep 1000"
    volumes: ["data:/var/lib/db"]
    mem_limit: 32m
volumes:
  data:
"""


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


def user(lab: CommandLine, name: str) -> CommandLine:
    return CommandLine(lab.lab, {"FOFOCA_TOKEN": lab.ok("token", "create", name, "--role", "user").out.strip()})


def run_with_volume(cli: CommandLine, volume: str, line: str) -> str:
    secret = ("--secret", "word=$HOME")  # encrypted before a node is chosen
    return cli.ok("run", "--image", "busybox", "--volume", f"{volume}:/data", *secret, "--", "sh", "-c", line).out


def volumes(cli: CommandLine) -> dict[str, str]:
    return {volume["name"]: volume["node"] for volume in cli.ok("volume", "ls", "--json").json}


def is_missing(cli: CommandLine, name: str) -> bool:
    return any(volume["name"] == name and volume.get("missing") for volume in cli.ok("volume", "ls", "--json").json)


def transfer(cli: CommandLine, *words: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = [FOFOCA, "volume", *words]
    return subprocess.run(command, env=cli.full_environment(), input=data, capture_output=True, check=False)


def test_external_volume_keeps_its_last_writes_and_is_never_recreated(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(
        "name: bank\nvolumes: {books: {external: true}}\nservices: {db: {image: busybox, volumes: ['books:/d'], "
        "command: [sh, -c, 'trap \"echo closed >>/d/x; exit\" TERM; sleep 1000 & wait']}}\n"
    )
    run_with_volume(lab, "books", "echo opened >/data/x")
    lab.ok("service", "deploy", "--file", tmp_path / "compose.yaml")
    refused = transfer(lab, "import", "books", data=bytes(tarfile.RECORDSIZE))
    assert (refused.returncode, b"in use by bank-db" in refused.stderr) == (2, True), refused.stderr
    assert transfer(lab, "import", "books", "--overwrite", data=bytes(tarfile.RECORDSIZE)).returncode == 0
    lab.ok("service", "scale", "bank-db", 0)
    assert [volume["used_by"] for volume in lab.ok("volume", "ls", "--json").json if volume["name"] == "books"] == [[]]
    archive = transfer(lab, "export", "books").stdout
    eventually("deleted", lambda: lab("volume", "rm", "books", "--force").code == 0)
    lab.ok("service", "scale", "bank-db", 1, "--detach")
    eventually("it waits", lambda: "external volume books is missing" in lab.ok("service", "show", "bank-db").out)
    assert "books" not in volumes(lab)
    assert transfer(lab, "import", "books", data=archive).returncode == 0
    eventually("it is ready", lambda: lab.ok("service", "show", "bank-db", "--json").json["ready"] == 1)
    lab.ok("service", "rm", "bank-db")
    assert b"opened\nclosed\nclosed\n" in transfer(lab, "export", "books").stdout


def test_import_accepts_compressed_archives_and_refuses_unknown_nodes(lab: CommandLine) -> None:
    run_with_volume(lab, "plain", "echo content >/data/x")
    archive = transfer(lab, "export", "plain").stdout
    for name, module in (("gz", gzip), ("bz", bz2), ("xz", lzma), ("zst", zstd)):
        result = transfer(lab, "import", name, data=module.compress(archive))
        assert result.returncode == 0, result.stderr
        assert run_with_volume(lab, name, "cat /data/x") == "content\n"
    damaged = transfer(lab, "import", "damaged", data=gzip.compress(archive)[:-4])
    assert (damaged.returncode, b"damaged or truncated" in damaged.stderr) == (1, True)
    assert b"There is no node 'n9'" in transfer(lab, "import", "damaged", "--node", "n9").stderr
    assert b"into the volume damaged: standard input is empty" in transfer(lab, "import", "damaged").stderr
    assert "damaged" not in volumes(lab)


def test_import_creates_a_volume_on_the_node_of_its_services_other_volumes(lab: CommandLine) -> None:
    eve = user(lab, "eve")
    archive = bytes(tarfile.RECORDSIZE)
    for name in ("left", "right"):
        assert transfer(eve, "import", name, "--node", "n3", data=archive).returncode == 0
    mounts = ("--image", "busybox", "--volume", "left:/a", "--volume", "right:/b")
    eve.ok("service", "deploy", "pair", *mounts, "--", "sleep", 1000)
    try:
        warning = lab.ok("drain", "n3", "--accept-risk", "in-use")
        assert "eve's pair cannot move because its volumes (left, right) are on n3" in warning.out + warning.err
        eve.ok("service", "scale", "pair", 0)
        eventually("deleted", lambda: eve("volume", "rm", "right", "--force").code == 0)
        assert transfer(eve, "import", "right", data=archive).returncode == 0
        assert volumes(eve) == {"left": "n3", "right": "n3"}
    finally:
        lab.ok("uncordon", "n3")
        eve.ok("service", "rm", "pair")


def test_volume_is_shared_by_name_only_among_its_owners_jobs(lab: CommandLine) -> None:
    ana = user(lab, "ana")
    bo = user(lab, "bo")
    run_with_volume(ana, "data", "echo ana >/data/x")
    assert run_with_volume(ana, "data", "cat /data/x; hostname").startswith("ana\n")
    assert run_with_volume(bo, "data", "ls /data") == ""
    assert (list(volumes(ana)), list(volumes(bo))) == (["data"], ["data"])
    assert "Only operators can act on behalf of ana" in bo("volume", "rm", "data", "--owner", "ana").err
    assert "Only operators can list the volumes of ana" in bo("volume", "ls", "--owner", "ana").err
    bo.ok("volume", "rm", "data")
    assert (list(volumes(ana)), list(volumes(bo))) == (["data"], [])


def test_volume_is_exported_as_tar_and_not_deleted_while_in_use(lab: CommandLine) -> None:
    cleo = user(lab, "cleo")
    run_with_volume(cleo, "moving", "mkdir /data/d; echo kept >/data/d/x")
    job = cleo.submit("--image", "busybox", "--volume", "moving:/data", "--", "sleep", 300)
    eventually("it runs", lambda: cleo.job(job)["state"] == "running")
    refused = cleo("volume", "rm", "moving")
    assert refused.code != 0
    assert f"in use by {job}.0" in refused.err
    cleo.ok("cancel", job)
    eventually("it ended", lambda: cleo.job(job)["state"] == "cancelled")
    command = [FOFOCA, "volume", "export", "moving"]
    written = subprocess.run(command, env=cleo.full_environment(), capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(written)) as tar:
        assert "./d/x" in tar.getnames()
    eventually("deleted", lambda: cleo("volume", "rm", "moving").code == 0)
    subprocess.run([*command[:2], "import", "moving"], env=cleo.full_environment(), input=written, check=True)
    assert run_with_volume(cleo, "moving", "cat /data/d/x") == "kept\n"


def test_import_that_would_change_owners_needs_consent(lab: CommandLine) -> None:
    member = tarfile.TarInfo("x")
    member.uid = 70_000
    archive = member.tobuf() + bytes(1024)
    refused = transfer(lab, "import", "inexact", data=archive)
    assert (refused.returncode != 0, b"--accept-risk inexact-copy" in refused.stderr) == (True, True)
    assert "inexact" not in volumes(lab)
    assert transfer(lab, "import", "inexact", "--accept-risk", "inexact-copy", data=archive).returncode == 0


def test_compose_projects_have_separate_volumes(lab: CommandLine, tmp_path: Path) -> None:
    for project in ("one", "two"):
        (tmp_path / "compose.yaml").write_text(COMPOSE.format(project=project))
        assert "warning" not in lab.ok("service", "deploy", "--file", tmp_path / "compose.yaml").err
    assert {"one_data", "two_data"} <= set(volumes(lab))
    for project in ("one", "two"):
        assert lab.ok("exec", f"{project}-db", "--", "cat", "/var/lib/db/who").out == f"{project}\n"
        lab.ok("service", "rm", f"{project}-db")


def test_job_waits_for_node_that_has_its_volume(lab: CommandLine) -> None:
    run_with_volume(lab, "far", "echo here >/data/x")
    node = volumes(lab)["far"]
    lab.ok("lab", "kill", node, "--host")
    other = next(name for name in ("n1", "n2", "n3") if name != node)
    eventually("it is known to be gone", lambda: lab.nodes()[node]["state"] == "failed")
    there = ("lab", "exec", other, "--", "fofoca")
    job = int(lab.ok(*there, "submit", "--image", "busybox", "--volume", "far:/data", "--", "cat", "/data/x").out)
    explanation = lab.ok(*there, "explain", job).out
    assert f'volume "far" is on {node}' in explanation
    lab.ok("lab", "start", node)
    eventually("it ran", lambda: lab.job(job)["state"] == "succeeded")
    assert lab.ok("logs", job).out == "here\n"


def test_service_follows_its_volume_to_another_node(lab: CommandLine) -> None:
    line = "echo began >>/data/x; exec sleep 1000"
    lab.ok("service", "deploy", "keeper", "--image", "busybox", "--volume", "moved:/data", "--", "sh", "-c", line)
    other = next(name for name in ("n1", "n2", "n3") if name != volumes(lab)["moved"])
    lab.ok("service", "scale", "keeper", 0)
    export = [FOFOCA, "volume", "export", "moved"]
    written = subprocess.run(export, env=lab.full_environment(), capture_output=True, check=True).stdout
    eventually("deleted", lambda: lab("volume", "rm", "moved", "--force").code == 0)
    there = ("--image", "busybox", "--volume", "moved:/data", "--constraint", f"node={other}")
    lab.ok("run", *there, "--", "true")
    subprocess.run([*export[:2], "import", "moved"], env=lab.full_environment(), input=written, check=True)
    lab.ok("service", "scale", "keeper", 1)
    eventually("it has its files", lambda: lab("exec", "keeper", "--", "cat", "/data/x").out == "began\n" * 2)
    assert volumes(lab)["moved"] == other
    lab.ok("service", "rm", "keeper")


def test_compose_directory_copy_refreshes_read_only_directories_and_keeps_written_data(
    lab: CommandLine, tmp_path: Path
) -> None:
    (tmp_path / "compose.yaml").write_text(
        "name: shop\nservices: {web: {image: busybox, command: sleep 1000, "
        "volumes: ['./html:/srv/:ro', './data:/data', './data:/backup:ro', './new:/new']}}\n"
    )
    deploy = ("service", "deploy", "--file", tmp_path / "compose.yaml")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/file").write_text("unused")
    assert "--copy-folders" in lab(*deploy).err
    for text in ("first", "second"):
        for folder in (tmp_path / "html", tmp_path / "data"):
            folder.mkdir(exist_ok=True)
            (folder / "file").write_text(text)
        assert ("data is not copied" in lab.ok(*deploy, "--copy-folders").err) == (text == "second")
        assert lab.ok("exec", "shop-web", "--", "sh", "-c", "cat /srv/file; printf + >>/data/file").out == text
    assert lab.ok("exec", "shop-web", "--", "sh", "-c", "ls /new; cat /backup/file").out == "first++"
    lab.ok("service", "rm", "shop-web")


def test_import_into_used_volume_warns_and_leaves_no_partial_volume(lab: CommandLine) -> None:
    def volume(*words: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        command = [FOFOCA, "volume", *words]
        return subprocess.run(command, env=lab.full_environment(), input=data, capture_output=True, check=False)

    run = ("run", "--image", "busybox", "--volume", "rows:/data", "--", "sh", "-c")
    lab.ok(*run, "printf old >/data/file")
    archive = volume("export", "rows").stdout
    lab.ok(*run, "printf new >/data/file")
    scripted = volume("import", "rows", data=archive)
    assert (scripted.returncode, b"already has files" in scripted.stderr) == (2, True)
    assert lab.ok(*run, "cat /data/file").out == "new"
    assert volume("import", "rows", "--overwrite", data=archive).returncode == 0
    assert lab.ok(*run, "cat /data/file").out == "old"
    for name in ("rows", "partial"):
        assert volume("import", name, "--overwrite", data=b"no archive").returncode == 1
    assert {"rows", "partial"} & volumes(lab).keys() == {"rows"}


def test_volume_transfer_runs_on_full_or_drained_node_and_stops_with_its_client(lab: CommandLine) -> None:
    def start(*words: str) -> subprocess.Popen[bytes]:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen([FOFOCA, "volume", *words], env=lab.full_environment(), **pipes)

    def is_locked() -> bool:
        return "is being imported" in lab("volume", "move", "idle", "n3").err

    with start("import", "full", "--node", "n2") as client:
        client.communicate(bytes(tarfile.RECORDSIZE))
    assert (client.returncode, volumes(lab)["full"]) == (0, "n2")
    assert "already exists on n2" in lab("volume", "import", "full", "--node", "n3").err
    eventually("the node is empty", lambda: not lab.nodes()["n2"]["committed"]["cpu_milli"])
    n2 = lab.nodes()["n2"]
    cpu = f"{int(n2['allocatable']['cpu_milli'] * n2['permitted']['cpu']) - 5}m"
    job = lab.submit("--image", "busybox", "--cpu", cpu, "--volume", "full:/data", "--", "sleep", 300)
    eventually("the node is full", lambda: lab.job(job)["state"] == "running")
    lab.ok("cordon", "n2")
    try:
        with start("export", "full", "--accept-risk", "in-use") as client:
            assert len(client.communicate(timeout=60)[0]) == tarfile.RECORDSIZE
        for number in (signal.SIGTERM, signal.SIGHUP):
            with start("import", "idle", "--node", "n2") as client:
                eventually("the import runs", lambda: "idle" in volumes(lab) and is_locked())
                client.send_signal(number)
                client.wait(60)
            assert "idle" not in volumes(lab)
        with start("import", "fresh", "--node", "n2") as client:
            client.communicate(bytes(tarfile.RECORDSIZE), timeout=60)
        assert (client.returncode, volumes(lab)["fresh"]) == (0, "n2")
    finally:
        lab.ok("uncordon", "n2")
        lab.ok("cancel", job)


def test_container_keeps_its_files_through_stop_snapshot_and_move(lab: CommandLine) -> None:
    gil = user(lab, "gil")

    def inside(line: str) -> str:
        return gil.ok("container", "attach", "box", "--", "sh", "-c", line).out

    gil.ok("container", "create", "box", "--image", "busybox", "--cpu", "100m", "--memory", "64M", "--", "sleep", "1d")
    (created,) = gil.ok("container", "ls", "--json").json
    assert created["state"] == "stopped"
    gil.ok("container", "start", "box")
    inside("echo kept >/note; chown 7:8 /note; rm /bin/vi; rm -r /var; mkdir /var")
    assert "only one can have the volume" in gil("service", "scale", "box", 2, "--shared-volumes").err
    assert "system container is based on it" in lab("image", "rm", "busybox").err
    refused = transfer(gil, "import", "container.box", "--overwrite", data=bytes(tarfile.RECORDSIZE))
    assert b"it is the root file system of box" in refused.stderr
    gil.ok("container", "stop", "box")
    assert "holds the files of the container box" in gil("volume", "rm", "container.box").err
    assert "NAME: 'a.b' is not valid" in gil("container", "create", "a.b", "--image", "busybox").err
    gil.ok("container", "snapshot", "box")
    gil.ok("container", "start", "box")
    inside("echo later >>/note")
    other = next(name for name in ("n1", "n2", "n3") if name != created["node"])
    gil.ok("container", "move", "box", other)
    assert volumes(gil) == {"container.box": other, "container.box.snap0": other}
    assert gil.ok("container", "ls", "--json").json[0]["address"] == created["address"]
    assert inside("cat /note; stat -c %u:%g /note; ls /var; test -e /bin/vi || hostname") == "kept\nlater\n7:8\nbox\n"
    moved = gil.ok("volume", "move", "container.box.snap0", "container.box.snap0", created["node"])
    assert ("already on" in moved.out, "cannot be restored from its snapshots" in moved.err) == (False, True)
    gil.ok("container", "move", "box", other)
    gil.ok("container", "restore", "box", "snap0")
    assert inside("cat /note") == "kept\n"
    assert inside("grep NoNewPrivs /proc/self/status; echo 1234 >/etc/machine-id").split() == ["NoNewPrivs:", "0"]
    gil.ok("container", "copy", "box", "twin")
    gil.ok("container", "start", "twin")
    twin = gil.ok("container", "attach", "twin", "--", "sh", "-c", "hostname; cat /note /etc/machine-id")
    assert twin.out == "twin\nkept\n"
    assert {operation["state"] for operation in gil.ok("operation", "ls", "--json").json} == {"succeeded"}
    assert user(lab, "ida").ok("operation", "ls", "--json").json == []
    gil.ok("container", "rm", "--force", "twin")
    assert "it is running" in gil("container", "rm", "box").err
    gil.ok("container", "rm", "--force", "box")
    assert volumes(gil) == {}
    gil.ok("container", "create", "bad", "--image", "busybox", "--cpu", "100m", "--", "/absent")
    assert "exited after its start" in gil("container", "start", "bad").err
    gil.ok("container", "rm", "bad")


def test_unprivileged_lxc_container_is_imported_and_limited(lab: CommandLine, tmp_path: Path) -> None:
    ida = user(lab, "ida")
    build_busybox_rootfs(tmp_path / "rootfs")
    (tmp_path / "www").mkdir()
    (tmp_path / "www/page").write_text("hello\n")
    subprocess.run(["chown", "-hR", "200000:200000", tmp_path / "rootfs"], check=True)
    subprocess.run(["chown", "-hR", "200033:200004", tmp_path / "www"], check=True)
    (tmp_path / "config").write_text(
        "lxc.utsname = shop\nlxc.rootfs = /var/lib/lxc/shop/rootfs\nlxc.network.0.ipv4 = 192.0.2.5/24\n"
        "lxc.id_map = u 0 200000 65536\nlxc.id_map = g 0 200000 65536\nlxc.cgroup.memory.limit_in_bytes = 96M\n"
        f"lxc.mount.entry = {tmp_path}/www srv/www none bind 0 0\nlxc.init_cmd = /bin/sleep 1d\n"
    )
    create = ("container", "create", "shop", "--lxc-config", tmp_path, "--root-size", "16M")
    assert ida(*create, "--strict").code == 2
    assert "config:3: lxc.network.0.ipv4 = 192.0.2.5/24. Not applied" in ida.ok(*create).err
    ida.ok("container", "start", "shop")
    line = "hostname; cat /srv/www/page; stat -c %u:%g /bin /srv/www/page; cat $(find /sys/fs/cgroup -name memory.max"
    inside = ida.ok("container", "attach", "shop", "--", "sh", "-c", f"{line} -o -name memory.limit_in_bytes)")
    assert inside.out.split() == ["shop", "hello", "0:0", "33:4", str(96 << 20)]

    ida("container", "attach", "shop", "--", "sh", "-c", "dd if=/dev/zero of=/large bs=1M count=20; sleep 600")
    assert "and its limit is 16M" in ida("container", "start", "shop").err
    ida.ok("service", "deploy", "shop", "--root-size", "64M")
    ida.ok("container", "start", "shop")
    ida.ok("service", "deploy", "shop", "--pids", "3")
    assert "its limit of 3 leaves no room" in ida("container", "attach", "shop", "--", "true").err
    ida.ok("container", "rm", "--force", "shop")
    ida.ok("volume", "rm", "shop_srv-www")


def test_imported_proxmox_container_keeps_its_user_and_mount_point(lab: CommandLine, tmp_path: Path) -> None:
    root = tmp_path / "rootfs"
    build_busybox_rootfs(root)
    (root / "data").mkdir()
    (root / "data/note").write_text("kept\n")
    shutil.chown(root / "data", 1002, 1003)
    (tmp_path / "100.conf").write_text(
        "entrypoint: /bin/sh -c 'id -u >id; id -G >>id; exec sleep 1d'\nmemory: 96\nnet0: name=eth0,bridge=vmbr0\n"
        "mp0: local:vm-100-disk-1,mp=/data\nrootfs: local:vm-100-disk-0,ro=1,size=64M\n"
        "lxc.init.uid: 1002\nlxc.init.gid: 1003\nlxc.init.groups: 20\nlxc.init.cwd: /data\n"
    )
    create = ("container", "create", "pve", "--lxc-config", tmp_path / "100.conf")
    with subprocess.Popen(["chroot", root, "/bin/sleep", "600"]) as process:
        try:
            eventually("the process to enter the root", lambda: root.samefile(f"/proc/{process.pid}/root"))
            assert "The LXC container is running" in lab(*create).err
        finally:
            process.kill()
    assert "is running" not in lab.ok(*create).err
    lab.ok("container", "start", "pve")
    eventually("the command to start", lambda: "20" in lab("container", "attach", "pve", "--", "cat", "/data/id").out)
    inside = lab("container", "attach", "pve", "--", "sh", "-c", "cat /data/note /data/id; touch /file")
    assert sorted(inside.out.split()) == ["1002", "1003", "20", "kept"]
    assert "Read-only file system" in inside.err
    lab.ok("container", "rm", "--force", "pve")
    lab.ok("volume", "rm", "pve_data")


@pytest.mark.skipif("systemctl" in images.MISSING, reason="needs systemd")
def test_halt_stops_a_container_but_a_drain_does_not(lab: CommandLine, tmp_path: Path) -> None:
    def state() -> str:
        return lab.ok("container", "ls", "--json").json[0]["state"]

    def has_exited() -> bool:
        users = {volume["name"]: volume["used_by"] for volume in lab.ok("volume", "ls", "--json").json}
        return not users["container.system"]

    def is_booted() -> bool:
        return lab("exec", "system", "--", "systemctl", "is-active", "app").code == 0

    for name, archive in images.archives(tmp_path, "systemd"):
        lab.ok("image", "import", name, archive)
    lab.ok("container", "create", "system", "--image", "systemd", "--cpu", "100m", "--memory", "128M", "--clean")
    try:
        lab.ok("container", "start", "system")
        eventually("it has booted", is_booted)
        node = volumes(lab)["container.system"]
        try:
            lab.ok("drain", node, "--deadline", "1s", "--accept-risk", "in-use")
            eventually("it has exited", has_exited)
        finally:
            lab.ok("uncordon", node)
        eventually("it has booted again", is_booted)
        lab("exec", "system", "--", "systemctl", "halt")
        eventually("it is stopped", lambda: state() == "stopped")
    finally:
        lab.ok("container", "rm", "--force", "system")


def test_drain_names_volumes_and_moves_those_of_a_service_together(lab: CommandLine) -> None:
    hal = user(lab, "hal")
    line = "echo began >>/a/x; exec sleep 1000"
    mounts = ("--image", "busybox", "--cpu", "100m", "--init", "--volume", "one:/a", "--volume", "two:/b")
    hal.ok("service", "deploy", "db", *mounts, "--", "sh", "-c", line)
    node = volumes(hal)["one"]
    assert "in use by db" in hal("volume", "move", "one", "n1" if node != "n1" else "n2").err
    assert b"in use by db" in transfer(lab, "export", "one", "--owner", "hal").stderr
    assert b"began" in transfer(lab, "export", "one", "--owner", "hal", "--accept-risk", "in-use").stdout
    assert b"Only operators" in transfer(user(lab, "ida"), "export", "one", "--owner", "hal").stderr
    try:
        assert "hal's volume one" in lab.ok("drain", node, "--accept-risk", "in-use").err
        lab.ok("settings", "set", "qos/normal", "job_resources_max=memory=1M", "deny_on_limit=true")
        try:  # A limit that refuses the service must not keep its volumes on the node.
            lab.ok("drain", node, "--move-volumes")
        finally:
            lab.ok("settings", "remove", "qos/normal")
        assert node not in volumes(lab).values()
        assert len(set(volumes(hal).values())) == 1
        eventually("it runs again", lambda: hal("exec", "db", "--", "cat", "/a/x").out == "began\n" * 2)
    finally:
        lab.ok("uncordon", node)
        hal.ok("service", "rm", "db")


def test_mistyped_subdirectory_is_reported(lab: CommandLine) -> None:
    run_with_volume(lab, "tree", "mkdir /data/real")
    assert "new, empty directory" in lab.ok("run", "--image", "busybox", "--volume", "tree/new:/v", "--", "true").err
    assert run_with_volume(lab, "tree", "ls /data") == "new\nreal\n"


@pytest.fixture
def lab_without_ha(fofoca: CommandLine) -> Iterator[CommandLine]:
    """A lab in which both sides of a partition accept jobs."""
    other = CommandLine(f"{fofoca.lab}p")
    try:
        other.ok("lab", "up", "--nodes", 3, "--no-ha")
        yield other
    finally:
        other("lab", "down")


def test_volume_created_on_both_sides_of_partition_loses_no_files(lab_without_ha: CommandLine) -> None:
    lab = lab_without_ha

    def at(node: str, *words: object) -> str:
        return lab.ok("lab", "exec", node, "--", "fofoca", *words).out

    def twice(node: str) -> tuple[str, ...]:
        return "--image", "busybox", "--volume", "twice:/data", "--constraint", f"node={node}", "--", "sh", "-c"

    lab.ok("run", "--image", "busybox", "--constraint", "node=n2", "--", "true")  # both sides need the image
    lab.ok("lab", "cut", "n1")
    try:
        eventually(
            "each half is alone", lambda: at("n1", "nodes").count("failed") == 2 and "failed" in at("n2", "nodes")
        )
        job = int(at("n1", "submit", *twice("n1"), "echo first >/data/x; sleep 300"))
        eventually("it wrote", lambda: "running" in at("n1", "jobs"))
        at("n2", "run", *twice("n2"), "echo second >/data/x")
    finally:
        lab.ok("lab", "heal")
    eventually("both are listed", lambda: {("twice", "n2"), ("twice-on-n1", "n1")} <= volumes(lab).items())
    assert "set aside, formerly twice" in lab.ok("volume", "ls").out
    eventually("it is told", lambda: "the files on n1 are now volume twice-on-n1" in lab.ok("events").out)
    assert f"in use by {job}.0" in lab("volume", "rm", "twice-on-n1").err
    lab.ok("cancel", job)
    assert run_with_volume(lab, "twice", "cat /data/x") == "second\n"
    lab.ok("volume", "rm", "twice")
    assert run_with_volume(lab, "twice-on-n1", "cat /data/x") == "first\n"


def test_service_waits_for_its_missing_volume_until_it_is_removed(lab: CommandLine) -> None:
    line = "echo started >>/data/x; exec sleep 1000"
    lab.ok("service", "deploy", "db", "--image", "busybox", "--volume", "rows:/data", "--", "sh", "-c", line)
    node = volumes(lab)["rows"]
    assert "is not lost" in lab("volume", "rm", "--lost", "rows").err
    lab.ok("lab", "kill", node, "--host")
    data = Path(f"/var/lib/fofoca-lab-{lab.lab}/{node}")
    shutil.rmtree(data / "volumes")
    lab.ok("lab", "start", node)
    missing = f"rows is missing on {node}"
    eventually("the service reports it", lambda: missing in lab("service", "show", "db").out)
    (instance,) = lab.ok("service", "show", "db", "--json").json["instances"]
    eventually("explain reports it", lambda: missing in lab.ok("explain", instance["job"]).out)
    eventually("the node serves its volumes", lambda: is_missing(lab, "rows"))
    for action in ("export", "import"):
        assert missing in lab("volume", action, "rows").err
    assert missing in lab.ok("submit", "--test-only", "--image", "busybox", "--volume", "rows:/d", "--", "true").out
    assert missing in lab.ok("events", "--kind", "volume.missing").out
    assert "rows" not in lab.ok("nodes", "--json").out, "other users can read this"
    assert not list(data.glob("volumes/*/rows"))
    lab.ok("volume", "rm", "--lost", "rows")
    eventually("it starts empty", lambda: lab("exec", "db", "--", "cat", "/data/x").out == "started\n")
    lab.ok("service", "rm", "db")


def test_settings_grant_volume_quota_by_node_and_account(lab: CommandLine) -> None:
    lab.ok("settings", "set", "account/physics", "users=dora")
    lab.ok("settings", "set", "volumes/few", "size_max=1G", "constraints=node=n3", "accounts=physics")
    assert "size_max=1G constraints=node=n3 accounts=physics" in lab.ok("settings", "show").out
    eventually("n3 offers them", lambda: "own" in lab.nodes()["n3"]["labels"].get("volumes", "").split(","))
    dora = user(lab, "dora")
    fay = user(lab, "fay")
    there = ("--image", "busybox", "--volume", "new:/data", "--constraint", "node=n3", "--", "true")
    dora.ok("run", *there)
    assert volumes(dora) == {"new": "n3"}
    assert "user fay has no volume quota there" in fay("submit", *there).err
    assert volumes(fay) == {}, "nor is it made where the job could never run"
    lab.ok("settings", "remove", "volumes/few")
    assert "volumes/few" not in lab.ok("settings", "show").out
