"""Run DokuWiki for two customers on two emulated hosts, with the homes on NFS, with and without root_squash.

The tests share the hosts and run in the order of this file.
"""

import json
import re
import shlex
from collections.abc import Iterator

import pytest

from tests.downloads import DOKUWIKI
from tests.hosts.machines import USER, Host, on_each
from tests.hosts.usage import type_from_guide

CUSTOMERS = {"ana": 2001, "bob": 2002}
START = """
test -d $HOME/data || cp -R /var/lib/dokuwiki/data $HOME/data
echo "<?php \\$conf['savedir'] = '$HOME/data'; \\$conf['useacl'] = 0;" >/etc/dokuwiki/local.php
exec php -S 0.0.0.0:8080 -t /usr/share/dokuwiki
"""
CATALOGUE = f"""
[app.wiki]
image = "dokuwiki"
port = 8080
memory = "256M"
ready_timeout = "2m"
command = ["/bin/sh", "-c", {json.dumps(START)}]
"""
CONFIGURATION = """
[gateway]
listen = "0.0.0.0:8650"
front_ends = ["127.0.0.1"]
catalogue = "/etc/fofoca/applications.toml"

[files]
volumes = { homes = "/srv/homes:rw,create,owner-at=1", data = "/data:rw" }
"""
RUN = "fofoca run --image busybox --cpu 100m --memory 32M"


@pytest.fixture(scope="module")
def hosts(boot) -> list[Host]:
    DOKUWIKI.build()
    first, second = hosts = boot(2)
    on_each(hosts, lambda host: type_from_guide(host, "apt install ./fofoca_*.deb"))
    second.run(re.search("fofoca cluster join .*", first.run("fofoca cluster create --hosts 1"))[0])
    first.run("fofoca settings set volumes/all size_max=1G")
    first.run("fofoca image import dokuwiki -", stdin=DOKUWIKI.path.read_bytes())
    for host in hosts:
        host.write("/etc/fofoca/applications.toml", CATALOGUE)
        host.run("cat >>/etc/fofoca/agent.toml", stdin=CONFIGURATION.encode())
        host.run("mkdir /srv/homes && mount -o remount,nosuid /data && systemctl restart fofoca")
    return hosts


@pytest.fixture(scope="module", params=["root_squash", "no_root_squash"])
def export(hosts: list[Host], request) -> Iterator[str]:
    """Mount an export with the customers' homes on both hosts, and return its path on the server."""
    first = hosts[0]
    path = f"/srv/{request.param}"
    first.run(f"install -d -m 711 {path} && exportfs -o rw,no_subtree_check,{request.param} 192.168.1.0/24:{path}")
    for name, uid in CUSTOMERS.items():
        first.run(f"install -d -m 700 -o {uid} -g {uid} {path}/{name} {path}/{name}/home")
    on_each(hosts, lambda host: host.run(f"mount -t nfs4 server:{path} /srv/homes"))
    first.wait_until("fofoca nodes >nodes && ! grep -E 'unavailable|unshared' nodes")
    yield path
    for name in CUSTOMERS:
        first.attempt(f"fofoca site rm b:u:{name}:1")
    on_each(hosts, lambda host: host.attempt("umount --lazy /srv/homes"))


def visit(name: str, query: str, *options: str) -> str:
    """Return a command that requests a page of a customer's wiki, as the reverse proxy would."""
    headers = (f"Host: {name}.example", f"X-User: {name}", f"X-Backend: b:u:{name}:1", "X-Application: wiki")
    words = [word for header in (*headers, f"X-Homedir: {name}/home") for word in ("-H", header)]
    return shlex.join(["curl", "--silent", "--max-time", "300", *words, *options, f"127.0.0.1:8650/doku.php?{query}"])


def save_page(host: Host, name: str, page: str, text: str) -> None:
    host.wait_until(visit(name, f"id={page}", "--fail", "--data", "do=save", "--data-urlencode", f"wikitext={text}"))


def read_page(host: Host, name: str, page: str) -> str:
    return host.wait_until(visit(name, f"id={page}&do=export_raw", "--fail"))


def node_of(host: Host, name: str) -> str:
    return json.loads(host.run(f"fofoca site show b:u:{name}:1 --json"))["node"]


def as_customer(host: Host, name: str, command: str) -> str:
    token = host.run(f"fofoca token create {name}").strip()
    return f"FOFOCA_TOKEN={token} {command}"


def test_pages_survive_a_move(hosts: list[Host], export: str) -> None:
    first = hosts[0]
    for name in CUSTOMERS:
        save_page(first, name, "start", f"Notes of {name}")
    for name in CUSTOMERS:
        former = node_of(first, name)
        first.run(f"fofoca node drain {former}")
        try:
            first.wait_until(f"! fofoca site ls | grep -E '^b:u:{name}:1 .* {former} '")
            assert read_page(first, name, "start") == f"Notes of {name}"
            assert node_of(first, name) != former
            save_page(first, name, "start", f"More notes of {name}")
        finally:
            first.run(f"fofoca node uncordon {former}")
    for name, uid in CUSTOMERS.items():
        assert first.run(f"cat {export}/{name}/home/data/pages/start.txt") == f"More notes of {name}"
        assert set(first.run(f"find {export}/{name} -printf '%U:%G\\n'").split()) == {f"{uid}:{uid}"}


def test_customer_cannot_read_the_other_home(hosts: list[Host], export: str) -> None:
    first = hosts[0]
    script = (
        "ln -sfn ../../bob/home /h/link; ln -sfn /srv/homes/bob/home /h/absolute; ls /h/link/ /h/absolute/ /h/../bob"
    )
    own = first.attempt(as_customer(first, "ana", f"{RUN} --volume homes/ana/home:/h -- sh -c '{script}'"))
    assert (own.stdout, own.stderr.count("No such file")) == ("", 3)
    for directory in ("homes/bob/home", "homes/ana/home/link", "homes/ana/home/absolute", "homes"):
        refused = first.attempt(as_customer(first, "ana", f"{RUN} --volume {directory}:/h:ro -- ls /h"))
        assert (refused.returncode != 0, refused.stdout) == (True, ""), directory
        assert "volume homes" in refused.stderr


@pytest.mark.parametrize("user", ["0", "33"])
def test_files_belong_to_the_customer_whichever_user_writes(hosts: list[Host], export: str, user: str) -> None:
    first = hosts[0]
    script = f"id -u; cp /bin/busybox shell{user}; chown 0:0 shell{user}; chmod 6755 shell{user}"
    options = f"--user {user} --workdir /h --volume homes/ana/home:/h"
    assert first.run(as_customer(first, "ana", f"{RUN} {options} -- sh -c '{script}'")) == f"{user}\n"
    assert first.run(f"stat -c %u:%g {export}/ana/home/shell{user}") == "2001:2001\n"


def test_new_home_is_usable_on_both_hosts(hosts: list[Host], export: str) -> None:
    first = hosts[0]
    run = f"{RUN} --volume homes/eve/home:/h"
    if "no_root_squash" not in export:
        assert "create it on the file server" in first.attempt(as_customer(first, "eve", f"{run} -- true")).stderr
        first.run(f"chmod 1733 {export}")
        on_each(hosts, lambda host: host.wait_until("stat -c %a /srv/homes | grep 1733"))
    first.run(as_customer(first, "eve", f"{run} --constraint node=n1 -- sh -c 'umask 77; echo one >/h/file'"))
    append = f"{run} --constraint node=n2 -- sh -c 'echo two >>/h/file; cat /h/file'"
    assert first.run(as_customer(first, "eve", append)) == "one\ntwo\n"


def test_host_without_the_share_gets_no_sites(hosts: list[Host], export: str) -> None:
    first, second = hosts
    first.run("fofoca site sleep b:u:ana:1 b:u:bob:1 && fofoca node drain n1")
    second.run("umount --lazy /srv/homes")
    try:
        for _ in ("while the agent runs", "when it starts"):
            assert first.run(visit("ana", "id=start", "--output", "/dev/null", "--write-out", "%{http_code}")) == "503"
            first.wait_until("fofoca site show b:u:ana:1 | grep '/srv/homes (nfs4) is not mounted'")
            second.run("systemctl restart fofoca")
        assert "is not mounted" in second.attempt("fofoca node check").stdout
        assert second.run("ls -A /srv/homes") == ""
        assert "homes" not in first.run("fofoca volume ls")
        second.run(f"mount -t nfs4 server:{export} /srv/homes")
        assert read_page(first, "ana", "start") == "More notes of ana"
    finally:
        first.run("fofoca node uncordon n1")


def test_host_account_writes_to_a_volume_as_itself(hosts: list[Host]) -> None:
    first = hosts[0]
    first.run("fofoca run --cpu 100m --memory 64M --volume data:/mnt -- touch /mnt/own-file", user=USER)
    assert first.run("stat -c %U /export/data/own-file") == f"{USER}\n"
