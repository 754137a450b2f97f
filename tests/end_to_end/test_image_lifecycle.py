"""Import images from a docker-archive, run containers from them and remove them, on real LXC nodes."""

import hashlib
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.command_line import CommandLine, eventually, stop
from tests.node.images.docker_registry import HASHED, PASSWORD, PROGRAM, USER, DockerRegistry, free_port
from tests.node.images.packing import Entry, configuration, docker_archive, entry, tar

pytestmark = [
    pytest.mark.slow,
    pytest.mark.lxc,
    pytest.mark.root,
    pytest.mark.skipif(shutil.which("busybox") is None, reason="needs busybox"),
]
SMALL = ("--cpu", "100m", "--memory", "32M")
SCRIPT = b'#!/bin/sh\necho "$GREETING $* from $(id -u) in $(id -G) at $(pwd)"\n'
APPLETS = ("sh", "id", "cat", "sleep", "ls", "mount")


def base() -> list[Entry]:
    busybox = Path(shutil.which("busybox") or "").read_bytes()
    links = [entry(f"bin/{name}", b"", b"2", linkname="busybox") for name in APPLETS]
    passwd = entry("etc/passwd", b"root:x:0:0::/:/bin/sh\nwww:x:33:44::/srv:/bin/sh\n")
    groups = entry("etc/group", b"www:x:44:\nvideo:x:50:ana,www\n")
    return [entry("bin/busybox", busybox), *links, passwd, groups, entry("opt/gone", b"x"), entry("tmp/left", b"left")]


@pytest.fixture(scope="module", autouse=True)
def lab(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> Path:
    fofoca.ok("lab", "up", "--nodes", 2)
    if fofoca.ok("lab", "status", "--json").json["runtime"] != "lxc":
        pytest.skip("needs LXC, which needs root")
    directory = tmp_path_factory.mktemp("images")
    app = [entry("opt/app", SCRIPT), entry("opt/.wh.gone")]
    run = {
        "Entrypoint": ["/opt/app", "hello"],
        "Cmd": ["all"],
        "User": "www",
        "WorkingDir": "/data/www",
        "StopSignal": "SIGQUIT",
        "Env": ["GREETING=hi"],
    }
    (directory / "app.tar").write_bytes(docker_archive([tar(*base()), tar(*app)], **run))
    (directory / "layer/opt").mkdir(parents=True)
    (directory / "layer/opt/extra").write_text("extra\n")
    fofoca.ok("image", "import", "app:1", directory / "app.tar")
    fofoca.ok("image", "import", "layer", directory / "layer")
    return directory


def run(fofoca: CommandLine, *words: object) -> tuple[dict[str, Any], str]:
    job_id = fofoca.submit(*SMALL, *words)
    fofoca("wait", job_id, "--timeout", "30s")
    return fofoca.task(job_id), fofoca.ok("logs", job_id).out


def nodes_of(fofoca: CommandLine, name: str) -> list[str]:
    nodes: list[str] = fofoca.ok("image", "show", name, "--json").json[0]["nodes"]
    return nodes


def test_job_without_command_uses_image_configuration_on_any_node(fofoca: CommandLine) -> None:
    for node in ("n1", "n2"):
        task, out = run(fofoca, "--image", "app:1", "--constraint", f"node={node}")
        assert (task["state"], out) == ("succeeded", "hi hello all from 33 in 44 50 at /data/www\n"), task
    assert nodes_of(fofoca, "app:1") == ["n1", "n2"]
    task, out = run(fofoca, "--image", "app:1", "--env", "GREETING=ola", "--", "/opt/app", "you")
    assert out == "ola you from 33 in 44 50 at /data/www\n"


def test_job_gets_images_stop_signal_and_temporary_files(fofoca: CommandLine) -> None:
    line = "trap 'echo asked; exit 0' QUIT; cat /tmp/left; while :; do sleep 0.05; done"
    job_id = fofoca.submit(*SMALL, "--image", "app:1", "--constraint", "node=n2", "--", "sh", "-c", line)
    eventually("it runs", lambda: fofoca.ok("logs", job_id).out == "left")
    fofoca.ok("cancel", job_id)
    eventually("it ends by itself", lambda: "asked" in fofoca.ok("logs", job_id).out)


def test_image_stack_is_one_root_with_topmost_available_configuration(fofoca: CommandLine) -> None:
    line = "cat /opt/extra; ls /opt; id -u; echo $GREETING"
    task, out = run(fofoca, "--image", "layer;app:1", "--constraint", "node=n2", "--", "sh", "-c", line)
    assert (task["state"], out) == ("succeeded", "extra\napp\nextra\n33\nhi\n"), task


def test_unrunnable_command_reports_reason_and_is_not_retried(fofoca: CommandLine) -> None:
    for words, code, reason in (
        (("--image", "layer;app:1", "--", "/opt/extra"), 126, "no execute permission"),
        (("--image", "app:1", "--", "absent"), 127, "command absent was not found"),
        (("--image", "layer"), 127, "has no default command"),
    ):
        task, _ = run(fofoca, *words)
        assert (task["state"], task["exit_code"], task["attempt"]) == ("failed", code, 1), task
        assert reason in task["reason"]


def test_image_can_be_exported_by_its_digest(fofoca: CommandLine, tmp_path: Path) -> None:
    digest = fofoca.ok("image", "show", "app:1", "--json").json[0]["digest"]
    fofoca.ok("image", "export", digest[:19], "--output", tmp_path / "app.tar")
    assert f"sha256:{hashlib.sha256((tmp_path / 'app.tar').read_bytes()).hexdigest()}" == digest
    assert "No images have the digest" in fofoca("image", "export", "sha256:00000000", "-o", tmp_path / "none").err


def test_prune_keeps_image_in_use_and_removes_unused_copy(fofoca: CommandLine) -> None:
    job_id = fofoca.submit(*SMALL, "--image", "app:1", "--constraint", "node=n2", "--", "sleep", "300")
    eventually("it runs", lambda: fofoca.job(job_id)["state"] == "running")
    shown = fofoca.ok("image", "show", "app:1", "--json").json[0]
    assert {copy["node"]: copy["used_by"] for copy in shown["copies"]} == {"n1": [], "n2": [f"{job_id}.0.1"]}
    fofoca.ok("image", "prune")
    assert nodes_of(fofoca, "app:1") == ["n1", "n2"]
    fofoca.ok("cancel", job_id)
    eventually(
        "it is let go of", lambda: not fofoca.ok("image", "show", "app:1", "--json").json[0]["copies"][1]["uses"]
    )
    eventually("the copy goes", lambda: fofoca.ok("image", "prune") and nodes_of(fofoca, "app:1") == ["n1"])
    mounts = Path(f"/var/lib/fofoca-lab-{fofoca.lab}/n2/mounts")
    assert list(mounts.iterdir()) == [], "its idmapped mounts go with it"
    task, out = run(fofoca, "--image", "app:1", "--constraint", "node=n2")
    assert out == "hi hello all from 33 in 44 50 at /data/www\n", task


def test_waiting_for_unreachable_image_costs_no_attempt(fofoca: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "far.tar").write_bytes(docker_archive([tar(*base()), tar(entry("opt/far", b"far"))]))
    at_n1, at_n2 = (("--node-api", node["api"]) for node in fofoca.ok("lab", "status", "--json").json["nodes"])
    fofoca.ok("image", "import", *at_n1, "far", tmp_path / "far.tar")
    eventually("its only copy is reported", lambda: "image far:latest" in fofoca.ok("cluster").out)
    fofoca.ok("lab", "cut", "n2")
    eventually("n2 is alone", lambda: fofoca.nodes(at_n2[1])["n1"]["state"] == "failed")
    job_id = fofoca.submit(*at_n2, *SMALL, "--attempts", 1, "--image", "far", "--", "cat", "/opt/far")
    reason = "n2 could not run the task: Image far is not available on any reachable node"
    eventually("it waits for its image", lambda: reason in fofoca.ok("explain", *at_n2, job_id).out)
    fofoca.ok("lab", "heal")
    fofoca.ok("wait", job_id, "--timeout", "60s")
    assert fofoca.ok("logs", job_id).out == "far"
    fofoca.ok("image", "rm", "far")


@pytest.mark.skipif(PROGRAM is None, reason="needs docker-registry (tools/prepare-host test)")
def test_job_pulls_image_from_registry_after_login(fofoca: CommandLine, tmp_path: Path) -> None:
    """The registry is filled on loopback and then served inside a node's network."""
    layers = [tar(*base()), tar(entry("opt/app", SCRIPT))]
    users = tmp_path / "users"
    users.write_text(HASHED)
    auth = {"htpasswd": {"realm": "tests", "path": str(users)}}
    filled = DockerRegistry(tmp_path / "registry", free_port(), auth=auth)
    filled.push("team/app", "1.2", configuration(layers, Entrypoint=["/opt/app"], Env=["GREETING=ola"]), layers)
    filled.stop()
    host = "10.78.0.1:5000"
    served = tmp_path / "served.yml"
    served.write_text(filled.settings.replace(filled.host, host))
    process = fofoca.start("lab", "exec", "n1", "--", PROGRAM, "serve", served)
    image = f"{host}/team/app:1.2"
    try:
        refused = fofoca("submit", "--image", image)
        assert (refused.code, f"fofoca registry allow {host}" in refused.err) == (2, True), refused
        login = ("registry", "login", host, "--user", USER, "--password-stdin", "--plain-http")
        eventually("it listens", lambda: "denied access" in fofoca(*login, stdin="wrong").err)
        fofoca.ok(*login, stdin=f"{PASSWORD}\n")
        assert [registry["user"] for registry in fofoca.ok("registry", "ls", "--json").json] == [USER]
        job_id = fofoca.submit(
            "--cpu", "1", "--memory", "32M", "--array", "0-3", "--image", image, "--", "/opt/app", "x"
        )
        fofoca.ok("wait", job_id, "--timeout", "60s")
        assert fofoca.job(job_id)["counts"] == {"succeeded": 4}
        assert fofoca.ok("logs", job_id).out.count("ola x from 0") == 4
        assert image in fofoca.ok("image", "ls").out
        fofoca.ok("image", "rm", image)
        fofoca.ok("registry", "rm", host)
        assert fofoca.ok("registry", "ls", "--json").json == []
    finally:
        stop(process)


def test_removing_image_name_removes_it_from_all_nodes(fofoca: CommandLine) -> None:
    fofoca.ok("image", "rm", "app:1", "layer")
    listed = fofoca.ok("image", "ls", "--json").json
    assert [image["name"] for image in listed if image["name"] != "busybox"] == []
    assert fofoca("image", "show", "app:1").code == 2
    refused = fofoca("submit", *SMALL, "--image", "app:1")
    assert refused.code == 2
    assert "image" in refused.err
