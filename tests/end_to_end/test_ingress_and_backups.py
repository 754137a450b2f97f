"""Services get HTTPS by host name, and their volumes survive the loss of a host.

The tests share one highly available lab, and the last one destroys a host.
"""

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine, eventually, stop
from tests.end_to_end.https_lab import CURL, fetch, pebble, self_signed, user

MISSING = [
    *lxc_problems(),
    *(f"no {program}" for program in ("restic", "caddy", "pebble") if shutil.which(program) is None),
]
pytestmark = pytest.mark.skipif(bool(MISSING), reason="; ".join(MISSING))

SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "32M")
SERVE = "mkdir -p /tmp/w/api; echo {0} | tee /tmp/w/index.html >/tmp/w/api/index.html; exec httpd -f -p 8000 -h /tmp/w"
COUNT = (
    "trap exit TERM; chmod 700 /d; [ -e /d/a ] && cp -p /d/a /d/z /tmp; stat -c %a /d >/tmp/mode; touch /tmp/up; "
    "while :; do echo >>/d/a; echo >>/d/z; usleep 5000; done"
)
"""Appends to two files in turn, and saves the state that it found at its start."""


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


def deploy(cli: CommandLine, name: str, rule: str, text: str, *options: object) -> None:
    cli.ok("service", "deploy", name, *SMALL, "--ingress", rule, *options, "--", "sh", "-c", SERVE.format(text))


def test_images_are_restored_from_the_directory_of_an_earlier_release(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "root").mkdir()
    (tmp_path / "root/file").write_text("content")
    digest = lab.ok("image", "import", "own:1", tmp_path / "root", "--json").json["digest"]
    lab.ok("image", "export", "own:1", "-o", tmp_path / f"{digest.removeprefix('sha256:')}.tar")
    (tmp_path / "images.json").write_text(f'{{"own:1": "{digest}"}}')
    lab.ok("image", "rm", "own:1")
    assert lab.ok("image", "restore", tmp_path).out == "own:1: restored\n"
    assert lab.ok("image", "show", "own:1", "--json").json[0]["digest"] == digest


def test_certificate_is_issued_once_through_another_node_and_routes_survive_updates(
    lab: CommandLine, tmp_path: Path
) -> None:
    ana = user(lab, "ana")
    with pebble(lab, tmp_path, validated_node=2) as root:
        deploy(ana, "api", "shop.example/api:8000", "api", "--detach")
        deploy(ana, "web", "shop.example:8000", "one")
        for node in ("n1", "n2"):
            eventually(node, lambda node=node: fetch(lab, node, "https://shop.example/", root).out == "one\n")
        eventually("the path", lambda: fetch(lab, "n2", "https://shop.example/api/", root).out == "api\n")
        assert (tmp_path / "pebble.log").read_text().count("Issued certificate serial") == 1
        assert {(route["certificate"], route["issuer"]) for route in ana.ok("ingress", "ls", "--json").json} == {
            ("valid", "acme")
        }

        loop = f'until [ -e {tmp_path}/done ]; do "$@" || echo failed; sleep 0.05; done'
        request = (*CURL, "--cacert", root, "--connect-to", "::127.0.0.1:", "https://shop.example/")
        load = lab.start("lab", "exec", "n2", "--", "sh", "-c", loop, "-", *request, output=tmp_path / "responses")
        try:
            eventually("the requests have begun", (tmp_path / "responses").read_text)
            deploy(ana, "web", "shop.example:8000", "two")
            eventually("the update is served", lambda: "two" in (tmp_path / "responses").read_text())
            lab.ok("lab", "kill", "n2")
            assert fetch(lab, "n2", "https://shop.example/", root).out == "two\n"
            lab.ok("lab", "start", "n2")
        finally:
            (tmp_path / "done").touch()
            load.wait(60)
        assert set((tmp_path / "responses").read_text().split()) == {"one", "two"}


def test_new_acme_server_reaches_all_nodes_and_failing_names_are_reported(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "former").mkdir()
    with pebble(lab, tmp_path / "former", validated_node=2, port=12000) as root:
        deploy(lab, "blog", "blog.example:8000", "blog")
        eventually("the first certificate", lambda: fetch(lab, "n2", "https://blog.example/", root).out == "blog\n")
    with pebble(lab, tmp_path, validated_node=2, port=13000) as root:
        record = '{"host": "early.example", "addresses": ["10.78.0.3"]}'  # n3 does not run the ingress.
        lab.ok("lab", "exec", "n1", "--", *CURL, "--data", record, "http://127.0.0.1:8055/add-a")
        unusable = self_signed(tmp_path / "odd.pem", "DNS:odd.example", "secp256k1")
        lab.ok("ingress", "certificate", "create", "odd.example", unusable, unusable)
        lab.ok("ingress", "create", "odd.example", "early.example")
        eventually("the error", lambda: "connection refused" in lab.ok("ingress", "ls").err)
        lab.ok("ingress", "set", "--trusted-proxies", "192.0.2.1")  # This reloads Caddy.
        for node in ("n1", "n2"):
            eventually(node, lambda node=node: fetch(lab, node, "https://blog.example/", root).out == "blog\n")
        summary = lab.ok("cluster", "show").out
        assert "cannot serve odd.example" in summary
        assert "cannot obtain a certificate for early.example" in summary
        assert (tmp_path / "pebble.log").read_text().count("set INVALID by invalid authz") == 1
    lab.ok("ingress", "rm", "odd.example", "early.example")


def test_container_reaches_the_web_ports_of_ingress_nodes_only(lab: CommandLine, tmp_path: Path) -> None:
    script = "for n in 1 2 3; do nc -w 2 10.78.0.$n 443 </dev/null >/dev/null && echo $n; done; true"
    server = ("busybox", "httpd", "-f", "-p", 443, "-h", tmp_path)
    own_server = lab.start("lab", "exec", "n3", "--", *server, output=tmp_path / "log")
    try:
        for node in ("n1", "n3"):
            assert lab.ok("run", *SMALL, "--constraint", f"node={node}", "--", "sh", "-c", script).out == "1\n2\n"
    finally:
        stop(own_server)


def test_caddys_account_reaches_containers_from_ingress_nodes_only(lab: CommandLine) -> None:
    deploy(lab, "private", "private.example:8000", "hello")
    address = json.loads(lab.ok("service", "show", "private", "--json").out)["address"]
    fetch = ("setpriv", "--reuid=caddy", "busybox", "wget", "-qO-", f"http://{address}:8000")
    eventually("Caddy's account connects", lambda: lab("lab", "exec", "n1", "--", *fetch).out == "hello\n")
    assert "refused" in lab("lab", "exec", "n3", "--", *fetch).err
    lab.ok("service", "rm", "private")


def test_host_name_belongs_to_one_user_within_the_allowed_domains(lab: CommandLine) -> None:
    bob = user(lab, "bob")
    eve = user(lab, "eve")
    lab.ok("ingress", "set", "--domains", "eve=eve.example")
    deploy(bob, "idle", "bob.eve.example:8000", "x", "--replicas", 0)
    for rule, error in (("bob.eve.example/x:80", "belongs to another user"), ("x.example:80", "only these domains")):
        assert error in eve("service", "deploy", "x", *SMALL, "--ingress", rule, "--", "true").err
    assert "You have no host name" in eve("ingress", "rm", "bob.eve.example").err
    assert eve.ok("ingress", "ls", "--json").json == []
    assert eve("ingress", "set", "--domains", "eve=any").code != 0
    assert "the service idle uses it" in bob("ingress", "rm", "bob.eve.example").err


def test_internal_and_uploaded_certificates_serve_projects_and_sites(lab: CommandLine, tmp_path: Path) -> None:
    pem = self_signed(tmp_path / "own.pem", "DNS:own.example")
    lab.ok("ingress", "set", "--nodes", "n1,n2", "--acme", "none")
    assert (
        "Use a certificate for other.example" in lab("ingress", "certificate", "create", "other.example", pem, pem).err
    )
    lab.ok("ingress", "certificate", "create", "own.example", pem, pem)
    (tmp_path / "compose.yaml").write_text(
        "name: two\nservices: {web: {image: busybox, mem_limit: 32m, "
        "x-fofoca: {ingress: [own.example:8000, lab.example:8000]}, "
        f"command: [sh, -c, '{SERVE.format('both')}']}}}}\n"
    )
    lab.ok("compose", "-f", tmp_path / "compose.yaml", "up", "--detach")
    lab.ok("ingress", "create", "site.example")
    (root := tmp_path / "root.pem").write_text(eventually("the CA", lambda: lab("ingress", "certificate", "show").out))
    for host, trusted in (("own.example", pem), ("lab.example", root)):
        eventually(host, lambda host=host, root=trusted: fetch(lab, "n2", f"https://{host}/", root).out == "both\n")

    # The gateways of a lab trust its nodes, so they would obey these headers if the ingress passed them on.
    headers = ("-H", "X-User: sam", "-H", "X-Backend: b:u:sam:1", "-H", "X-Application: demo")
    eventually("a response", lambda: "404" in fetch(lab, "n2", "https://site.example/", root, *headers).err)
    assert lab.ok("site", "ls", "--json").json == []
    lab.ok("lab", "exec", "n1", "--", *CURL, *headers, "-H", "Host: site.example", "http://10.78.0.1:8650/")
    assert "sam" in fetch(lab, "n2", "https://site.example/", root).out


def test_drain_moves_the_backups_of_a_deleted_volume_and_a_rollback_is_backed_up(lab: CommandLine) -> None:
    def policy() -> dict:
        return next(policy for policy in lab.ok("volume", "backup", "ls", "--json").json if policy["name"] == "gone")

    def run(script: str) -> str:
        return lab.ok("run", *SMALL, "--volume", "gone:/d", "--", "sh", "-c", script).out

    run("echo good >/d/x")
    lab.ok("volume", "backup", "set", "gone", "--every", "never")
    good = lab.ok("volume", "backup", "create", "gone", "--json").json
    run("echo bad >/d/x")
    lab.ok("volume", "backup", "create", "gone")
    lab.ok("volume", "restore", "gone", "--at", time.strftime("%FT%T", time.localtime(good["unix_s"] + 1)))
    for volume in lab.ok("volume", "ls", "--json").json:
        lab.ok("volume", "rm", volume["name"], "--force")
    assert policy()["note"] == "the volume was deleted"
    lab.ok("node", "drain", holder := policy()["repository"], "--move-volumes", "--wait")
    assert policy()["repository"] != holder
    lab.ok("node", "uncordon", holder)
    lab.ok("volume", "restore", "gone")
    assert run("cat /d/x") == "good\n"
    lab.ok("volume", "backup", "rm", "gone", "--force")
    lab.ok("volume", "rm", "gone", "--force")


def test_volume_of_a_lost_host_is_restored_consistently(lab: CommandLine) -> None:
    ana = user(lab, "ana")
    eve = user(lab, "eve")
    ana.ok("run", *SMALL, "--volume", "data:/d", "--constraint", "node=n3", "--", "true")
    ana.ok("service", "deploy", "db", *SMALL, "--volume", "data:/d", "--", "sh", "-c", COUNT)
    assert "volume ana/data" in lab.ok("cluster").out
    ana.ok("volume", "backup", "set", "data", "--every", "never", "--before", "wc -l </d/z >/d/before")
    assert ana.ok("volume", "backup", "create", "data", "--json").json["pause_s"] > 0
    assert "volume ana/data" not in lab.ok("cluster").out
    assert "has no backups" in eve("volume", "restore", "data").err
    assert "Only operators" in eve("volume", "backup", "ls", "data", "--owner", "ana").err

    lab.ok("lab", "kill", "n3", "--host")
    assert "The data is" in lab.ok("volume", "restore", "--lost-host", "n3", timeout_s=180).out
    found = "until [ -e /tmp/up ]; do usleep 10000; done; wc -l </tmp/a; wc -l </tmp/z; cat /d/before /tmp/mode"
    first, second, before, mode = map(int, ana.ok("exec", "db", "--", "sh", "-c", found).out.split())
    assert first - second in (0, 1)
    assert (second >= before > 0, mode) == (True, 700)
