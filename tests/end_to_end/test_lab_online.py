"""A lab as a new user's trial. Everything runs in the sealed world of `outside_world.py`."""

import json
import re
import shutil
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.images.busybox import build_busybox_rootfs
from tests.end_to_end.command_line import BUSYBOX_LAB, FOFOCA, eventually
from tests.end_to_end.outside_world import (
    INDEX_ADDRESS,
    INDEX_NAME,
    MACHINE_ADDRESS,
    PAGE,
    PROGRAMS,
    STUB_ADDRESS,
    inside,
    outside_world,
)
from tests.end_to_end.transcript import ROOT, copy_sweep_example, run_transcript

pytestmark = [
    pytest.mark.lxc,
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}"),
]
CURL = ("curl", "--silent", "--show-error", "--fail", "--max-time", "20")
SMALL = ("--cpu", "50m", "--memory", "64M")
UDP_ECHO = b"""
#include <netinet/in.h>
int main(void) {
    struct sockaddr_in address = {AF_INET, htons(5300)};
    socklen_t size = sizeof address;
    char data[100];
    int server = socket(AF_INET, SOCK_DGRAM, 0);
    bind(server, (void *)&address, size);
    for (;;) {
        int length = recvfrom(server, data, sizeof data, 0, (void *)&address, &size);
        sendto(server, data, length, 0, (void *)&address, size);
    }
}
"""
WARM_EXECUTOR = """
import fofoca, os, socket
def call():
    import demo_package
    return demo_package.ANSWER, socket.gethostname(), os.getpid()
with fofoca.Executor(cpu=0.25, memory="128M", pip=["demo-package"], keep_warm="5m") as pool:
    first = pool.submit(call).result()
    print(first[0], pool.submit(call).result() == first)
"""


@pytest.fixture(scope="class")
def world(lab_name):
    with outside_world(lab_name) as world:
        yield world


def deploy(world, name, *options):
    """Deploy a service, and return the URL that the command prints."""
    return re.search(r"is published at (\S+)", world.output(FOFOCA, "service", "deploy", name, *SMALL, *options))[1]


class TestOnlineLab:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _lab(cls, world):
        world.environment |= BUSYBOX_LAB
        world.output(FOFOCA, "lab", "up", "--online")

    def test_machine_gets_no_route_or_firewall_rule(self, world):
        assert world.output("nft", "list", "ruleset") == ""
        assert [line.split()[0] for line in world.output("ip", "route").splitlines()] == ["203.0.113.0/24"]

    @pytest.mark.parametrize("servers", [(MACHINE_ADDRESS, STUB_ADDRESS), ("::1",)], ids=["first-is-dead", "ipv6"])
    def test_names_resolve_with_any_server_of_the_machine(self, world, servers):
        """This precedes all other queries, because slirp4netns would continue with a server that it has used."""
        with inside(world.machine):
            silent = socket.socket(type=socket.SOCK_DGRAM)
        with silent:
            silent.bind((MACHINE_ADDRESS, 53))
            world.use_name_servers(*servers)
            try:
                assert INDEX_ADDRESS in world.output(FOFOCA, "run", "--", "nslookup", "-type=a", INDEX_NAME)
            finally:
                world.use_name_servers(STUB_ADDRESS)

    def test_pull_stores_an_image_from_the_hub(self, world):
        pulled = world.run(FOFOCA, "image", "pull", "nginx")
        assert pulled.stdout.startswith("nginx:latest  sha256:"), pulled
        assert "nginx:latest" in world.output(FOFOCA, "image", "ls")
        assert world.output(FOFOCA, "run", "nginx:latest", "cat", "/index.html") == PAGE
        pinned = re.search(r"Pulling (\S+)", pulled.stderr)[1]
        assert pulled.stdout.split()[1] in world.output(FOFOCA, "pull", pinned)

    @pytest.mark.parametrize(
        ("image", "cause"),
        [("nginx:absent", "absent"), ("busybox", "an imported image"), ("other.example/app", "registry allow")],
    )
    def test_refused_pull_names_the_cause(self, world, image, cause):
        done = world.run(FOFOCA, "image", "pull", image)
        assert done.returncode
        assert cause in done.stderr
        assert "--online" not in done.stderr

    def test_containers_reach_the_outside_but_not_the_machines_loopback(self, world):
        world.serve_files(world.machine, "0.0.0.0", 8000)
        targets = f"{INDEX_NAME} {MACHINE_ADDRESS}:8000 10.78.1.2:8000 10.78.1.3:8000 10.78.0.254:8000"
        script = f"for at in {targets}; do timeout 10 wget -qO /dev/null http://$at/ && echo $at; done; true"
        assert world.output(FOFOCA, "run", "--", "sh", "-c", script).split() == targets.split()[:2]
        assert world.output(FOFOCA, "run", "--internal", "--", "sh", "-c", script) == ""

    def test_warm_executor_installs_packages(self, world):
        assert world.output(sys.executable, "-c", WARM_EXECUTOR) == "42 True\n"

    def test_url_answers_while_a_host_is_killed_and_the_host_returns_online(self, world):
        def request_until_done():
            while not done.wait(0.1):
                assert world.output(*CURL, "--retry", "1", "--retry-all-errors", url) == PAGE

        url = deploy(world, "web", "--image", "nginx", "--replicas", "3", "--publish", "8088:80")
        done = threading.Event()
        with inside(world.machine):
            idle = socket.create_connection(("127.78.0.1", 8088), timeout=30)
        with idle, ThreadPoolExecutor() as pool:
            requests = pool.submit(request_until_done)  # Only a request in flight can need its retry.
            try:
                world.output(FOFOCA, "lab", "kill", "n1", "--host")
                assert world.output(*CURL, *[url] * 12) == PAGE * 12
                with pytest.raises(ConnectionResetError):
                    idle.recv(1)
                world.output(FOFOCA, "lab", "start", "n1")
            finally:
                done.set()
            requests.result()
        assert "demo-package" in world.output(FOFOCA, "lab", "exec", "n1", "--", *CURL, f"https://{INDEX_NAME}/simple/")


class TestSealedLab:
    HTTPD = ("--image", "busybox", "--", "sh", "-c", "echo ola >/tmp/index.html; exec httpd -f -h /tmp")

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _lab(cls, world, tmp_path_factory):
        """Start the lab in a project whose modules have the names of Fofoca's."""
        world.environment |= BUSYBOX_LAB
        project = tmp_path_factory.mktemp("project")
        for name in ("node", "fofoca_cli", "scheduler", "cluster", "fofoca", "trio", "queue"):
            (project / f"{name}.py").write_text("raise SystemExit('the wrong module')\n")
        world.output("env", f"PYTHONPATH=.:{project}", FOFOCA, "lab", "up", "--nodes", "1", directory=project)

    @pytest.mark.parametrize(
        "command",
        [
            (FOFOCA, "service", "deploy", "web", "--image", "nginx"),
            (FOFOCA, "run", "--", "wget", "http://outside.example/"),
            (FOFOCA, "run", "--", "nslookup", "outside.example"),
            (FOFOCA, "run", "--", "wget", f"http://{INDEX_ADDRESS}/"),
            (sys.executable, "-c", WARM_EXECUTOR),
        ],
        ids=["image", "dns", "nslookup", "address", "pip"],
    )
    def test_error_names_the_option(self, world, command):
        done = world.run(*command)
        assert done.returncode
        assert "fofoca lab up --online" in done.stderr, done.stdout + done.stderr

    def test_allowed_registry_names_the_option(self, world):
        world.output(FOFOCA, "registry", "allow", "docker.io")
        assert "fofoca lab up --online" in world.run(FOFOCA, "image", "pull", "nginx").stderr

    def test_image_in_place_of_the_command_gets_its_own_hint(self, world):
        error = world.run(FOFOCA, "run", "ubuntu", "bash").stderr
        assert "--image ubuntu" in error
        assert "--online" not in error

    def test_port_that_the_machine_uses_gets_another_number_until_the_service_is_removed(self, world):
        world.serve_files(world.machine, "0.0.0.0", 8090)
        url = deploy(world, "taken", "--publish", "8090:80", *self.HTTPD)
        assert world.output(*CURL, url) == "ola\n"
        world.output(FOFOCA, "service", "rm", "taken")
        eventually("the connection is refused", lambda: world.run(*CURL, url).returncode == 7)

    def test_compose_prints_urls_for_loopback_and_udp_ports(self, world, tmp_path):
        build_busybox_rootfs(tmp_path / "root")
        subprocess.run(["gcc", "-static", "-xc", "-o", tmp_path / "root/echo", "-"], input=UDP_ECHO, check=True)
        world.output(FOFOCA, "image", "import", "echo", tmp_path / "root")
        services = {
            "web": {"image": "busybox", "command": self.HTTPD[3:], "ports": ["127.0.0.1:8091:80"]},
            "echo": {"image": "echo", "command": ["/echo"], "ports": ["8092:5300/udp"]},
        }
        (tmp_path / "compose.yaml").write_text(json.dumps({"name": "shop", "services": services}))
        output = world.output(FOFOCA, "compose", "up", directory=tmp_path)
        assert world.output(*CURL, re.search(r"http://\S+", output)[0]) == "ola\n"
        assert "udp://127.78.0.254:8092" in output
        with inside(world.machine), socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(20)
            client.connect(("127.78.0.254", 8092))
            client.send(b"ola")
            assert client.recv(100) == b"ola"

    @pytest.mark.skipif(not shutil.which("caddy"), reason="needs caddy")
    def test_printed_command_reaches_the_ingress(self, world):
        world.output(FOFOCA, "ingress", "set", "--nodes", "n1")
        eventually("Caddy listens", lambda: "443/tcp" in world.output(FOFOCA, "lab", "status"))
        output = world.output(FOFOCA, "service", "deploy", "site", *SMALL, "--ingress", "shop.example:80", *self.HTTPD)
        command = output.partition("Try: ")[2].split()
        eventually("the ingress responds", lambda: world.run(*command).stdout == "ola\n")


def test_readme_works_as_documented(lab_name, tmp_path):
    def run(line):
        if line.startswith("cd "):
            return ""
        if line == "fofoca lab down":
            for example in re.findall(r"(?s)```python\n(.*?)```", (ROOT / "README.md").read_text()):
                assert world.output(sys.executable, "-c", example).strip() == re.search(r"# (\d+)", example)[1]
        return world.output("bash", "-c", f"PATH={Path(FOFOCA).parent}:$PATH; {line}", directory=directory)

    directory = copy_sweep_example(tmp_path)
    with outside_world(lab_name) as world:
        assert run_transcript("README.md", run, lambda name, text: None) == 11
