"""A container responds when a hosting platform's reverse proxy sends a request to any node of a real lab."""

import json
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine

pytestmark = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))

HEADERS = {
    "Host": "shimoo.com.br",
    "X-User": "shimoo",
    "X-User-Domains": "shimoo.com.br",
    "X-Homedir": "ha-pool02/ha-pool02-fs02/shimoo/home",
    "X-Application": "demo;port=8080",
    "X-Instance": "1",
    "X-Memory-Limit": "256",
    "X-CPU-Limit": "25",
    "X-Idle-Timout": "5",
    "X-Backend": "b:u:shimoo:1",
    "X-Realhost": "shimoo.com.br",
}
CATALOGUE = """
[app.tomcat8]
options = { jdk = ["11", "8"] }
image = "busybox"
command = ["/bin/sh", "-c", '''mkdir -p $HOME/www && echo "$(hostname) jdk {jdk} home $HOME" >$HOME/www/index.html &&
  exec httpd -f -p 8080 -h $HOME/www''']
port = 8080
ready_path = "/"
"""
"""BusyBox replaces a real Tomcat, because the tests cover only the path from the proxy's headers to a container."""

REQUEST = """
import http.client, json, sys
gateway, headers = sys.argv[1], json.loads(sys.argv[2])
connection = http.client.HTTPConnection(gateway, timeout=60)
connection.request("GET", "/", headers=headers)
answer = connection.getresponse()
print(json.dumps([answer.status, {k.lower(): v for k, v in answer.getheaders()}, answer.read().decode()]))
"""


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandLine]:
    catalogue = tmp_path_factory.mktemp("door") / "applications.toml"
    catalogue.write_text(CATALOGUE)
    fofoca.ok("lab", "up", "--nodes", 2, "--catalogue", catalogue)
    yield fofoca
    fofoca("lab", "down")


def send_request(lab: CommandLine, gateway: str, headers: dict[str, str]) -> tuple[int, dict[str, str], str]:
    """Send a request from n1, acting as a reverse proxy."""
    done: Any = lab.ok("lab", "exec", "n1", "--", sys.executable, "-c", REQUEST, gateway, json.dumps(headers)).json
    status, fields, body = done
    return status, fields, body


def test_request_to_any_node_starts_container_that_responds(lab: CommandLine) -> None:
    status, headers, body = send_request(lab, "10.78.0.2:8650", HEADERS)
    assert (status, headers["x-fofoca-cold-start"]) == (200, "1"), (status, headers, body)
    assert 0 < int(headers["x-fofoca-start-ms"]) < 60_000
    assert "host shimoo.com.br" in body

    # Now every gateway can route by the site headers or by the host name alone, without another cold start.
    for gateway in ("10.78.0.1:8650", "10.78.0.2:8650"):
        for request_headers in (HEADERS, {"Host": "Shimoo.com.br:80"}):
            status, headers, same = send_request(lab, gateway, request_headers)
            assert (status, same) == (200, body)
            assert "x-fofoca-cold-start" not in headers

    # A reverse proxy that connects directly receives the container's address.
    status, headers, _ = send_request(lab, "10.78.0.1:8650", {**HEADERS, "X-Fofoca-Door": "answer"})
    assert status == 200
    status, headers, same = send_request(lab, headers["x-backend-address"], {"Host": "shimoo.com.br"})
    assert (status, same) == (200, body)
    assert "via" not in headers


def test_hosting_platform_request_works_verbatim(lab: CommandLine) -> None:
    user = {"X-User": "slide", "X-Backend": "b:u:slide:1", "Host": "slide.com.br", "X-User-Domains": "slide.com.br"}
    request_headers = {
        **HEADERS,
        **user,
        "X-Application": "tomcat8;jdk=8",
        "X-Homedir": "ha-pool02/ha-pool02-fs02/slide/home",
    }
    request_headers["X-Idle-Timeout"] = request_headers.pop("X-Idle-Timout")
    status, headers, body = send_request(lab, "10.78.0.1:8650", request_headers)
    assert (status, headers["x-fofoca-cold-start"]) == (200, "1"), (status, headers, body)
    assert body == "b-u-slide-1 jdk 8 home /home/slide\n"
    (job,) = [job for job in lab.ok("jobs", "--json").json if job["owner"] == "slide"]
    inside = lab("exec", job["id"], "--", "sh", "-c", "cat /home/slide/www/index.html; hostname").out
    assert inside.split("\n")[:2] == [body.strip(), "b-u-slide-1"]


def test_unknown_host_gets_404(lab: CommandLine) -> None:
    status, headers, body = send_request(lab, "10.78.0.1:8650", {"Host": "nobody.example"})
    assert (status, headers["content-type"]) == (404, "application/problem+json")
    assert "X-Backend" in body
