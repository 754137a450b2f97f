"""Tests for proxies, expiring tokens, credential helpers and the built-in hosts, against servers on loopback."""

import json
import os
import threading
from contextlib import aclosing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from urllib.parse import parse_qs

import pytest
import trio

from node.base.http.outbound import proxy_for
from node.images.errors import RegistryBusy
from node.images.reference import origin_of
from node.images.registry.allowed import Registry
from node.images.registry.challenge import basic
from node.images.registry.client import RegistryClient, retry_while_busy
from node.images.registry.errors import RegistryRefused, RegistryUnavailable

MANIFEST = (200, {}, b"manifest")


@pytest.fixture(autouse=True)
def without_proxies(monkeypatch):
    monkeypatch.setattr("node.images.registry.client.PAUSE_S", 0.01)
    for name in [variable for variable in os.environ if variable.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@contextmanager
def server(respond):
    """Serve `respond(path, authorization, body)`, and provide the server's address."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            status, headers, content = respond(self.path, self.headers.get("authorization", ""), body.decode())
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

        do_POST = do_GET  # noqa: N815

        def do_HEAD(self):
            self.send_error(405)

        def log_message(self, *_): ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as http:
        thread = threading.Thread(target=http.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"127.0.0.1:{http.server_port}"
        finally:
            http.shutdown()
            thread.join()


class Client(RegistryClient):
    """A client for which every registry is allowed, with the password in plain text."""

    def __init__(self, host="", helper=""):
        super().__init__(self)
        self.credential_helpers = {host: helper}
        self.aclose = self.close

    def find(self, host):
        return Registry(host, plain_http=True)

    def password(self, registry):
        return registry.sealed.decode()

    async def pull(self, host):
        return await retry_while_busy(lambda: self.manifest(origin_of(f"{host}/app"), "1"), 10.0)


def write_helper(path, script):
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize(
    ("exceptions", "host", "port", "is_direct"),
    [
        ("10.0.0.0/8", "10.1.2.3", 5000, True),
        ("10.0.0.0/8", "11.1.2.3", 5000, False),
        ("fd00::/8, 10.1.2.9/24", "10.1.2.3", None, True),
        ("fd00::/8", "fd00::1", None, True),
        ("fd00::/8,10.0.0.0/8", "registry.example", None, False),
        ("[fd00::1]:5000", "fd00::1", 5000, True),
        ("[fd00::1]:5000", "fd00::1", None, False),
        ("Example.com", "example.com", None, True),
        ("example.com", "a.example.com", None, True),
        ("example.com", "badexample.com", None, False),
        (".example.com", "example.com", None, False),
        ("*.example.com", "a.example.com", None, True),
        ("example.com:443", "example.com", None, True),
        ("example.com:443", "example.com", 5000, False),
        ("https://example.com", "example.com", None, True),
        (",,*", "example.com", None, True),
        ("", "example.com", None, False),
    ],
)
def test_no_proxy_has_the_syntax_of_docker(exceptions, host, port, is_direct):
    proxy = proxy_for("https", host, port, {"HTTPS_PROXY": "proxy:3128", "no_proxy": exceptions})
    assert proxy == ("" if is_direct else "http://proxy:3128")


async def test_registry_in_an_excepted_range_bypasses_the_proxy(monkeypatch):
    with server(lambda *_: MANIFEST) as host, server(lambda *_: (200, {}, b"proxied")) as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy)
        async with aclosing(Client()) as client:
            monkeypatch.setenv("NO_PROXY", "fd00::/8")
            assert await client.pull(host) == b"proxied"
            monkeypatch.setenv("NO_PROXY", "fd00::/8,127.0.0.0/8")
            assert await client.pull(host) == b"manifest"
            monkeypatch.setenv("NO_PROXY", "")
            monkeypatch.setenv("HTTP_PROXY", f"ftp://ana:hidden@{proxy}")
            with pytest.raises(RegistryRefused, match=r"^(?!.*hidden).*proxy .* is not valid"):
                await client.pull(host)


async def test_token_that_expires_while_the_registry_throttles_is_renewed():
    tokens = []

    def respond(path, authorization, _body):
        if path.startswith("/token"):
            tokens.append(f"t{len(tokens)}")
            return 200, {}, json.dumps({"token": tokens[-1]}).encode()
        if tokens == ["t0"]:
            tokens.append("expired")
            return 429, {"retry-after": "0"}, b""
        challenge = {"www-authenticate": f'Bearer realm="http://{host}/token"'}
        return MANIFEST if authorization == "Bearer t2" else (401, challenge, b"")

    with server(respond) as host:
        async with aclosing(Client()) as client:
            assert await client.pull(host) == b"manifest"


async def test_token_service_may_throttle_and_redirect_and_send_a_large_token_with_nulls():
    token = "t" * 20_000
    responses = [
        (429, {"retry-after": "0"}, b""),
        (307, {"location": "/token2"}, b""),
        (200, {}, json.dumps({"token": token, "access_token": None, "expires_in": None}).encode()),
    ]

    def respond(path, authorization, _body):
        if path.startswith("/token"):
            return responses.pop(0)
        challenge = {"www-authenticate": f'Bearer realm="http://{host}/token"'}
        return MANIFEST if authorization == f"Bearer {token}" else (401, challenge, b"")

    with server(respond) as host:
        async with aclosing(Client()) as client:
            assert await client.pull(host) == b"manifest"


async def test_redirect_of_a_token_service_needs_permission_and_drops_the_password():
    logins = []

    def issue(_path, authorization, _body):
        logins.append(authorization)
        return 200, {}, b'{"token": "t"}'

    def respond(path, authorization, _body):
        if path.startswith("/token"):
            return 307, {"location": f"http://{issuer}/"}, b""
        challenge = {"www-authenticate": f'Bearer realm="http://{host}/token"'}
        return MANIFEST if authorization == "Bearer t" else (401, challenge, b"")

    with server(respond) as host, server(issue) as issuer:
        async with aclosing(Client()) as client:
            with pytest.raises(RegistryRefused, match=f"--beside {issuer}"):
                await client.check(Registry(host, plain_http=True, user="ana", sealed=b"secret"))
            await client.check(Registry(host, plain_http=True, user="ana", sealed=b"secret", beside=(issuer,)))
    assert logins == [""]


@pytest.mark.parametrize(("makes_progress", "attempt_count"), [(True, 50), (False, 4)])
async def test_busy_registry_is_retried_as_long_as_the_pull_progresses(autojump_clock, makes_progress, attempt_count):
    attempts = []

    async def attempt():
        attempts.append(trio.current_time())
        if len(attempts) < 50:
            raise RegistryBusy("busy", delay_s=30.0)

    with suppress(RegistryBusy):
        await retry_while_busy(attempt, 160.0, lambda: makes_progress and len(attempts))
    assert len(attempts) == attempt_count
    assert min(later - earlier for earlier, later in pairwise(attempts)) >= 30.0


async def test_tag_is_resolved_by_a_registry_without_head_requests():
    with server(lambda *_: (200, {"docker-content-digest": f"sha256:{'a' * 64}"}, b"")) as host:
        async with aclosing(Client()) as client:
            assert await client.digest(origin_of(f"{host}/app"), "1") == f"sha256:{'a' * 64}"


async def test_helper_runs_again_when_its_password_has_expired(tmp_path, monkeypatch):
    password = tmp_path / "password"
    script = (
        f"""[ "$1" = get ] && cat >{tmp_path}/asked; echo '{{"Username": "AWS", "Secret": "'$(cat {password})'"}}'"""
    )
    write_helper(tmp_path / "docker-credential-test", script)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def respond(_path, authorization, _body):
        return (
            MANIFEST
            if authorization == basic("AWS", password.read_text())
            else (401, {"www-authenticate": "Basic"}, b"")
        )

    with server(respond) as host:
        async with aclosing(Client(host, "test")) as client:
            for secret in ("first", "second"):
                password.write_text(secret)
                assert await client.pull(host) == b"manifest"
    assert (tmp_path / "asked").read_text() == host


async def test_identity_token_is_exchanged_for_an_access_token(tmp_path):
    def respond(path, authorization, body):
        if path == "/token" and parse_qs(body)["refresh_token"] == ["identity"]:
            return 200, {}, b'{"access_token": "access"}'
        challenge = {"www-authenticate": f'Bearer realm="http://{host}/token",service="s"'}
        return MANIFEST if authorization == "Bearer access" else (401, challenge, b"")

    helper = write_helper(tmp_path / "helper", """echo '{"Username": "<token>", "Secret": "identity"}'""")
    with server(respond) as host:
        async with aclosing(Client(host, helper)) as client:
            assert await client.pull(host) == b"manifest"


@pytest.mark.parametrize(
    ("script", "error", "message"),
    [
        (None, RegistryRefused, "cannot be run: No such file"),
        ("echo hidden", RegistryRefused, "did not print a JSON object"),
        ("echo session expired; exit 1", RegistryUnavailable, r"code 1 \(session expired\)"),
        ("echo credentials not found in native keychain; exit 1", RegistryRefused, "denied access.*credential helper"),
    ],
)
async def test_failure_of_a_helper_is_explained(tmp_path, script, error, message):
    if script:
        write_helper(tmp_path / "helper", script)
    with server(lambda *_: (401, {"www-authenticate": "Basic"}, b"")) as host:
        async with aclosing(Client(host, str(tmp_path / "helper"))) as client:
            with pytest.raises(error, match=rf"^(?!.*hidden).*{message}"):
                await client.pull(host)


async def test_wrong_password_is_rejected_after_a_successful_login():
    def respond(_path, authorization, _body):
        return MANIFEST if authorization == basic("ana", "right") else (401, {"www-authenticate": "Basic"}, b"")

    with server(respond) as host:
        async with aclosing(Client()) as client:
            await client.check(Registry(host, plain_http=True, user="ana", sealed=b"right"))
            with pytest.raises(RegistryRefused, match="denied access as ana"):
                await client.check(Registry(host, plain_http=True, user="ana", sealed=b"wrong"))


@pytest.mark.parametrize(
    ("registry", "address"),
    [
        ("docker.io", "auth.docker.io"),
        ("ghcr.io", "pkg-containers.githubusercontent.com"),
        ("quay.io", "cdn02.quay.io"),
        ("1.dkr.ecr.eu-west-1.amazonaws.com", "prod-eu-west-1-starport-layer-bucket.s3.eu-west-1.amazonaws.com"),
    ],
)
def test_built_in_hosts_apply_only_to_their_registry(registry, address):
    assert Registry(registry).may_redirect_to(address)
    assert not Registry("registry.example").may_redirect_to(address)
    assert not any(Registry(registry).may_redirect_to(target) for target in (f"{address}.example", f"{address}:8443"))
