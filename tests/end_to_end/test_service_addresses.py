"""A service keeps one address for its lifetime, so programs that resolve its name only once keep working."""

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator

import pytest

from fofoca_cli.lab import layout
from node.containers.runtime.factory import lxc_problems
from node.images.busybox import build_busybox_rootfs
from node.network.dns.snapshot import read_snapshot
from tests.end_to_end.command_line import CommandLine, CommandResult, eventually
from tests.end_to_end.load import Load

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]

SMALL = ("--cpu", "100m", "--memory", "64M")
SERVE = 'mkdir /tmp/www; echo "version $V $(hostname)" >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www'
NGINX = """
daemon off; master_process off; pid /tmp/nginx.pid; error_log stderr;
events {}
http {
  access_log off; client_body_temp_path /tmp/body; proxy_temp_path /tmp/proxy;
  fastcgi_temp_path /tmp/fastcgi; uwsgi_temp_path /tmp/uwsgi; scgi_temp_path /tmp/scgi;
  server { listen 8081; location / { proxy_pass http://web.fofoca:8080; } }
}
"""
HAPROXY = """
defaults
  mode http
  retries 0
  timeout connect 5s
  timeout client 20s
  timeout server 20s
listen web
  bind :8082
  server web web.fofoca:8080
"""


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 2)
    top = tmp_path_factory.mktemp("image") / "proxies"
    build_busybox_rootfs(top)
    for name in ("nginx", "haproxy"):
        program = shutil.which(name, path="/usr/sbin:/usr/bin")
        if program is None:
            pytest.skip(f"{name} is not installed; tools/prepare-host gets it")
        shutil.copy(program, top / "bin" / name)
        needed = subprocess.run(["ldd", program], check=True, capture_output=True, text=True).stdout
        for library in re.findall(r"(/\S+) \(0x", needed):
            (top / library[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, top / library[1:])
    (top / "etc/nginx.conf").write_text(NGINX)
    (top / "etc/haproxy.cfg").write_text(HAPROXY)
    fofoca.ok("image", "import", "proxies", top)
    yield fofoca
    fofoca("lab", "down")


def deploy(lab: CommandLine, version: int) -> None:
    command = ("--", "sh", "-c", SERVE)
    lab.ok("service", "deploy", "web", "--image", "busybox", *SMALL, "--replicas", 2, "--env", f"V={version}", *command)


def inside(lab: CommandLine, line: str, *options: str) -> str:
    """Run a shell command in a container and return its output."""
    return lab.ok("run", "-q", "--image", "busybox", *SMALL, *options, "--", "sh", "-c", line).out


def address(lab: CommandLine) -> str:
    """Return the single address that the service's name resolves to."""
    (address,) = re.findall(r"Address: *(\S+)", inside(lab, "nslookup web.fofoca").partition("Name:")[2])
    return str(address)


def request_from_host(lab: CommandLine, node: str) -> CommandResult:
    """From a node's host network, request the address that `service show` prints."""
    (printed,) = re.findall(r"^address: (\S+) ", lab.ok("service", "show", "web").out, re.MULTILINE)
    return lab("lab", "exec", node, "--", "curl", "-sm", "5", f"http://{printed}:8080")


def test_proxies_that_resolve_once_lose_no_request_during_rollout(lab: CommandLine) -> None:
    deploy(lab, 1)
    before = address(lab)
    for name, port, command in (
        ("nginx", 8081, ("nginx", "-c", "/etc/nginx.conf")),
        ("haproxy", 8082, ("haproxy", "-f", "/etc/haproxy.cfg")),
    ):
        lab.ok("service", "deploy", name, "--image", "proxies", *SMALL, "--publish", port, "--", *command)
    with Load(lab, ("n1", "n2"), (8081, 8082)) as load:
        deploy(lab, 2)
        lab.ok("service", "restart", "web")
        results = load.stop()
    assert (results["bad"], results["statuses"]) == ([], [200])
    assert results["seen"] == ["version 1", "version 2"]
    assert address(lab) == before


@pytest.mark.parametrize("filtered", [1, 0])
def test_address_balances_over_instances_from_any_container_of_owner(lab: CommandLine, filtered: int) -> None:
    """`filtered` sets whether the host's firewall sees bridged traffic, as it does when Docker runs next to the
    agent.
    """
    deploy(lab, 3)
    service_address = address(lab)
    line = "for i in $(seq 8); do wget -qO- http://web:8080; done"
    for node in ("n1", "n2"):
        lab.ok("lab", "exec", node, "--", "sysctl", "-qw", f"net.bridge.bridge-nf-call-iptables={filtered}")
    for node in ("n1", "n2"):
        responses = Counter(inside(lab, line, "--constraint", f"node={node}").splitlines())
        assert len(responses) == 2
        assert min(responses.values()) >= 3, "the turn may begin anew when an old one leaves"
    assert sum(Counter(lab.ok("exec", "web", "--", "sh", "-c", line).out.splitlines()).values()) == 8
    stranger = CommandLine(lab.lab, {"FOFOCA_TOKEN": lab.ok("token", "create", "stranger").out.strip()})
    probe = f"for i in 1 2; do timeout 1 wget -qO- http://{service_address}:8080; done; true"
    assert [inside(stranger, probe, "--constraint", f"node={node}") for node in ("n1", "n2")] == ["", ""]


def test_instance_sees_clients_source_address(lab: CommandLine) -> None:
    lab.ok("service", "deploy", "seen", "--image", "busybox", *SMALL, "--replicas", 2, "--apart", "self", "--publish",
           "8088:8080", "--", "httpd", "-f", "-v", "-p", "8080")  # fmt: skip
    for _ in range(3):
        lab.ok("lab", "exec", "n2", "--", "sh", "-c", "curl -s 10.78.0.1:8088 >/dev/null")
    assert lab.ok("logs", "seen").out.count("10.78.0.2") >= 3
    lab.ok("service", "scale", "seen", 1)
    lab.ok("service", "deploy", "seen", "--publish", "8088:8080:local")
    (node,) = {instance["node"] for instance in lab.ok("service", "show", "seen", "--json").json["instances"]}
    codes = {
        name: lab("lab", "exec", "n1", "--", "curl", "-s", f"10.78.0.{name[1:]}:8088").code for name in ("n1", "n2")
    }
    assert codes == {name: 0 if name == node else 7 for name in codes}, "7: refused"
    lab.ok("service", "rm", "seen")


def test_connections_are_refused_without_instances_and_flushed_rules_return(lab: CommandLine) -> None:
    deploy(lab, 4)
    lab.ok("service", "scale", "web", 0)
    line = "timeout 20 wget -qO- http://web:8080 2>&1; true"
    eventually("refused", lambda: "Connection refused" in inside(lab, line))
    assert request_from_host(lab, "n1").code == 7, "refused"
    lab.ok("service", "scale", "web", 1)
    for node in ("n1", "n2"):
        lab.ok("lab", "exec", node, "--", "nft", "flush", "ruleset")
    eventually("answered again", lambda: inside(lab, line).startswith("version 4"))
    for node in ("n1", "n2"):
        eventually(f"{node}'s programs, too", lambda at=node: request_from_host(lab, at).out.startswith("version 4"))  # type: ignore[misc]


LOOKUPS = """
until nslookup -type=a web.fofoca >/dev/null; do sleep 0.1; done
while sleep 0.1; do
    for name in web job-$FOFOCA_JOB_ID; do
        if nslookup -type=a $name.fofoca >/dev/null; then echo resolved; else echo failed $name; fi
    done
done
"""


def test_containers_resolve_names_while_their_agent_restarts(lab: CommandLine, monkeypatch) -> None:
    monkeypatch.setenv("FOFOCA_LAB", lab.lab)
    deploy(lab, 4)
    job = lab.submit("--image", "busybox", *SMALL, "--constraint", "node=n2", "--", "sh", "-c", LOOKUPS)
    data = layout.data_directory() / "n2"

    def lookups() -> list[str]:
        return [line for log in data.glob(f"containers/{job}.*/stdout") for line in log.read_text().splitlines()]

    def wait_for_lookups() -> None:
        count = len(lookups())
        eventually("the container has made more lookups", lambda: len(lookups()) >= count + 10)

    wait_for_lookups()
    eventually("the snapshot has the job", lambda: job in read_snapshot(data / "dns").local_tasks)
    lab.ok("lab", "kill", "n2")
    wait_for_lookups()
    lab.ok("lab", "start", "n2")
    wait_for_lookups()
    assert set(lookups()) == {"resolved"}
    assert "udp dport 53 " in lab.ok("lab", "exec", "n2", "--", "nft", "list", "ruleset").out, "no fallback port"
    lab.ok("job", "cancel", job)


def test_clients_reach_another_instance_when_host_fails(lab: CommandLine) -> None:
    deploy(lab, 5)
    lab.ok("service", "restart", "web")
    assert {instance["node"] for instance in lab.ok("service", "show", "web", "--json").json["instances"]} == {
        "n1",
        "n2",
    }
    requests = "for i in $(seq 40); do wget -qO- http://web:8080 || echo failed; sleep 0.05; done"
    # The client pauses while the host is killed, because an established connection would hang with the host.
    command = ("--", "sh", "-c", f"{requests}; read killed; {requests}")
    options = ("--image", "busybox", *SMALL, "--constraint", "node=n1")
    client = lab.start("run", "-q", "-i", *options, *command, stdin=subprocess.PIPE)
    responses = Counter(client.stdout.readline().strip() for _ in range(40))
    lab.ok("lab", "kill", "--host", "n2")
    responses.update(client.communicate("\n", timeout=120)[0].splitlines())
    lab.ok("lab", "start", "n2")
    assert (responses["failed"], responses.total(), len(responses)) == (0, 80, 2)
