"""Tests for job notifications by webhook and mail.

Each notification is delivered once, and never to an address that would trust the agent more than a user. The tests
contact only servers and programs that they create.
"""

import email
import json
import os
import shutil
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from email.policy import default
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest
import trio
import trio.testing

from fofoca.job_syntax import MAIL_TYPE_EVENTS
from node.agent.notify import notifier as notifier_module
from node.agent.notify import web
from node.agent.notify.addresses import AddressPolicy, parse_address
from node.agent.notify.errors import DeliveryError
from node.agent.notify.mail import message
from node.agent.notify.notifier import DeliveryLimiter, Notifier
from node.agent.notify.texts import document
from node.agent.notify.web import Webhooks
from node.base.errors import InvalidConfig, InvalidValue
from node.base.plain_text import printable
from node.config.notify import NotifySection
from scheduler.model.errors import UnknownJob
from scheduler.model.job import JobSpec, State
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.resources import Resources
from scheduler.model.spec.notify import Notify, Occasion
from scheduler.model.task import Result
from scheduler.queries.views import JobSummary, TaskView
from tests.end_to_end.https_lab import self_signed
from tests.node.images.docker_registry import free_port
from tests.waiting import eventually, fail_on_hang, until

JOB = 1001
NOW = 1_700_000_000.0
ALLOW_LOOPBACK = NotifySection(url_networks=("127.0.0.0/8",))


class Server:
    """A webhook server that responds with each of `statuses` in turn and then repeats the last status."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}/hook"
        self.statuses = [200]
        self.requests: list[tuple[str, dict[str, object]]] = []
        self.received = trio.Event()
        self.headers = ""
        self.hosts: list[str] = []

    async def serve(self, stream: trio.SocketStream) -> None:
        read = b""
        while b"\r\n\r\n" not in read:
            read += await stream.receive_some()
        head, _, content = read.partition(b"\r\n\r\n")
        fields = dict(line.lower().split(": ", 1) for line in head.decode().splitlines()[1:])
        while len(content) < int(fields["content-length"]):
            content += await stream.receive_some()
        self.requests.append((fields["idempotency-key"], json.loads(content)))
        self.hosts.append(fields["host"])
        self.received.set()
        status = self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]
        location_header = f"Location: {self.url}\r\n" if status == 302 else ""
        await stream.send_all(
            f"HTTP/1.1 {status} X\r\n{location_header}{self.headers}Content-Length: 0\r\n\r\n".encode()
        )
        await stream.aclose()


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    async with trio.open_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        server = Server(listeners[0].socket.getsockname()[1])
        nursery.start_soon(trio.serve_listeners, server.serve, listeners)
        yield server
        nursery.cancel_scope.cancel()


class Home:
    """A fake home node with one job that requests notifications."""

    def __init__(self, wanted: Notify) -> None:
        self.job = JobSpec("fit", ("true",), Resources(4000, 16 << 30), notify=wanted)
        self.state = State.SUCCEEDED

    def spec(self, job: int) -> JobSpec:
        if job != JOB:
            raise UnknownJob(f"no job {job}")
        return self.job

    def jobs(self, _: object) -> list[JobSummary]:
        result = Result(0, memory_peak_bytes=2 << 30, cpu_ns=120 * 10**9, started_unix_s=NOW, ended_unix_s=NOW + 120)
        task = TaskView(0, self.state, "n2", 1, 0, "", result)
        counts = {self.state: 1}
        return [
            JobSummary(
                JOB, "fit", "n1", self.state, "ana", NOW - 5, counts,
                spec=self.job, started_unix_s=NOW, ended_unix_s=NOW + 120, tasks=(task,),
            )
        ]  # fmt: skip


def notifier(directory: Path, home: Home, settings: NotifySection = ALLOW_LOOPBACK) -> Notifier:
    return Notifier(directory / "notices", settings, "lab", home.spec, home.jobs, frozenset())


async def call(url: str, *networks: str, cluster: Any = frozenset(), owner: str = "ana", **options: Any) -> None:
    policy = AddressPolicy(cluster, [ip_network(network) for network in networks])
    await Webhooks(policy, **options).call(url, b"{}", "x", owner)


def ended(state: str = "succeeded") -> Notice:
    return Notice(NoticeKind.TASK_ENDED, "ended", job=JOB, attempt=1, state=state)


async def wait_until_delivered(directory: Path) -> None:
    """Wait until no notification is pending."""
    await until(lambda: not any((directory / "notices").iterdir()))


async def test_unwritable_directory_does_not_stop_agent(tmp_path: Path):
    receiver = tmp_path / "sendmail"
    receiver.write_text(f"#!/bin/sh\ncat > {tmp_path}/mail\n")
    receiver.chmod(0o755)
    home = Home(Notify(mail="ana", on=(Occasion.END,)))
    sender = notifier(tmp_path / "missing", home, NotifySection(sendmail=str(receiver), mail_to=("ana",)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.run)
        sender.handle_notices([ended("succeeded")])
        await until((tmp_path / "mail").exists)
        nursery.cancel_scope.cancel()


def test_unreadable_notification_is_left_for_next_agent(tmp_path: Path):
    unreadable = tmp_path / "notices" / "1001-end-0-url"
    unreadable.mkdir(parents=True)
    assert notifier(tmp_path, Home(Notify()))._load_pending() == []
    assert unreadable.exists()


def test_webhook_policy_rejects_local_and_host_only_addresses():
    """This test only evaluates the policy and opens no connection."""
    reachable = AddressPolicy(frozenset(), [ip_network("127.0.0.8/32")])
    for address in ("93.184.216.34", "10.1.0.6", "192.168.7.7", "2606:2800:220:1::1", "fd12::7", "127.0.0.8"):
        assert reachable.blocked_reason(parse_address(address)) == "", address
    for address in (
        "127.0.0.1", "0.0.0.0", "169.254.1.1", "224.0.0.1", "255.255.255.255", "::1", "::", "fe80::1%eth0",
        "::ffff:127.0.0.1", "::ffff:169.254.1.1", "64:ff9b::7f00:1", "2002:7f00:1::", "fd00:ec2::1",
    ):  # fmt: skip
        assert "notify.url_networks" in reachable.blocked_reason(parse_address(address)), address


async def test_hostname_is_resolved_once_and_checked_by_resolved_address(server: Server):
    class Resolver(trio.abc.HostnameResolver):
        lookups = 0

        async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # type: ignore[no-untyped-def]
            self.lookups += 1
            return [(trio.socket.AF_INET, trio.socket.SOCK_STREAM, 6, "", ("127.0.0.1", int(port)))]

        async def getnameinfo(self, sockaddr, flags):  # type: ignore[no-untyped-def]
            raise NotImplementedError

    resolver = Resolver()
    trio.socket.set_custom_hostname_resolver(resolver)
    url = server.url.replace("127.0.0.1", "hooks.test")
    with pytest.raises(DeliveryError, match="an address of this host") as refused:
        await call(url)
    assert (refused.value.retryable, server.requests, resolver.lookups) == (False, [], 1)
    await call(url, "127.0.0.0/8")
    assert (len(server.requests), resolver.lookups) == (1, 2)


def resolve_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    """Resolve hooks.test to loopback addresses."""
    real = trio.socket.getaddrinfo

    async def getaddrinfo(host, port, **options):  # type: ignore[no-untyped-def]
        hosts = addresses if host == "hooks.test" else [host]
        return [entry for address in hosts for entry in await real(address, port, **options)]

    monkeypatch.setattr(trio.socket, "getaddrinfo", getaddrinfo)


async def test_webhook_tries_the_next_address_unless_one_is_blocked(server: Server, monkeypatch: pytest.MonkeyPatch):
    url = server.url.replace("127.0.0.1", "hooks.test")
    resolve_to(monkeypatch, "127.0.0.2", "127.0.0.1")
    with trio.socket.socket() as refusing:
        await refusing.bind(("127.0.0.2", urlsplit(url).port))
        with pytest.raises(DeliveryError, match="an address of this host"):
            await call(url, "127.0.0.2/32")
        await call(url, "127.0.0.0/8")
    assert server.hosts == [urlsplit(url).netloc]


async def start_receiver(nursery: trio.Nursery, pem: Path | None) -> tuple[Server, int]:
    """Start a webhook server, with TLS if it gets a certificate. Return the server and its port."""
    server = Server(0)
    if pem is None:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port = listeners[0].socket.getsockname()[1]
    else:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(pem)
        listeners = await trio.open_ssl_over_tcp_listeners(0, context, host="127.0.0.1", https_compatible=True)
        port = listeners[0].transport_listener.socket.getsockname()[1]
    nursery.start_soon(trio.serve_listeners, server.serve, listeners)
    return server, port


def use_proxy_at(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    for name in [variable for variable in os.environ if variable.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("ALL_PROXY", f"127.0.0.1:{port}")


async def test_https_webhook_verifies_the_name_and_ignores_a_proxy_by_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery, server: Server
):
    pem = self_signed(tmp_path / "hooks.pem", "DNS:hooks.test", "P-256")
    monkeypatch.setattr(web, "_load_tls_context", lambda: ssl.create_default_context(cafile=pem))
    receiver, port = await start_receiver(nursery, pem)
    use_proxy_at(monkeypatch, urlsplit(server.url).port)
    resolve_to(monkeypatch, "127.0.0.1")
    await call(f"https://hooks.test:{port}/", "127.0.0.0/8")
    assert receiver.hosts == [f"hooks.test:{port}"]


class Proxy:
    """A proxy that opens tunnels to 127.0.0.1, and refuses everything else."""

    def __init__(self) -> None:
        self.requests: list[str] = []

    async def serve(self, client: trio.SocketStream) -> None:
        async def copy(source: trio.SocketStream, target: trio.SocketStream) -> None:
            with suppress(trio.BrokenResourceError):
                async for chunk in source:
                    await target.send_all(chunk)
            copies.cancel_scope.cancel()

        self.requests.append((await client.receive_some()).decode())
        host, _, port = self.requests[-1].split()[1].rpartition(":")
        if host != "127.0.0.1":
            await client.send_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
            return
        async with await trio.open_tcp_stream(host, int(port)) as server, trio.open_nursery() as copies:
            await client.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            copies.start_soon(copy, client, server)
            copies.start_soon(copy, server, client)

    @property
    def targets(self) -> list[str]:
        return [request.split()[1] for request in self.requests]


@pytest.fixture
async def proxy(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Proxy:
    proxy = Proxy()
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    nursery.start_soon(trio.serve_listeners, proxy.serve, listeners)
    port = listeners[0].socket.getsockname()[1]
    use_proxy_at(monkeypatch, port)
    monkeypatch.setenv("ALL_PROXY", f"http://ana:secret@127.0.0.1:{port}")
    return proxy


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_proxy_connects_to_the_checked_address_while_the_receiver_gets_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery, proxy: Proxy, scheme: str
):
    pem = self_signed(tmp_path / "hooks.pem", "DNS:hooks.test", "P-256")
    monkeypatch.setattr(web, "_load_tls_context", lambda: ssl.create_default_context(cafile=pem))
    receiver, port = await start_receiver(nursery, pem if scheme == "https" else None)
    url = f"{scheme}://hooks.test:{port}/"
    resolve_to(monkeypatch, "::1", "127.0.0.1")

    with pytest.raises(DeliveryError, match="an address of this host"):
        await call(url, use_proxy=True)
    await call(url, "127.0.0.0/8", "::1/128", use_proxy=True)

    assert proxy.targets == [f"[::1]:{port}", f"127.0.0.1:{port}"]
    assert "Proxy-Authorization: Basic YW5hOnNlY3JldA==" in proxy.requests[0]
    assert receiver.hosts == [f"hooks.test:{port}"], "the Host header selects a virtual host"


async def test_proxy_receives_only_the_names_that_the_operator_has_listed(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    resolve_to(monkeypatch, "127.0.0.2")
    with pytest.raises(DeliveryError, match=r"403.* add hooks\.test to notify\.proxy_hosts"):
        await call("https://hooks.test/", "127.0.0.0/8", use_proxy=True, proxy_hosts=("other.test",))
    with pytest.raises(DeliveryError, match="403"):
        await call("https://hooks.test/", use_proxy=True, proxy_hosts=("hooks.test",))
    with pytest.raises(DeliveryError, match="an address of this host"):
        await call("https://hooks.test/", proxy_hosts=("hooks.test",))
    assert proxy.targets == ["127.0.0.2:443", "hooks.test:443"]


async def test_unusable_proxy_is_reported(server: Server, monkeypatch: pytest.MonkeyPatch):
    use_proxy_at(monkeypatch, free_port())
    with pytest.raises(DeliveryError, match="through the proxy failed"):
        await call(server.url, "127.0.0.0/8", use_proxy=True)
    for scheme in ("socks5", "gopher"):
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://127.0.0.1:1")
        with pytest.raises(DeliveryError, match="is not valid"):
            await call(server.url, "127.0.0.0/8", use_proxy=True)


class ContainerOfAna(frozenset):
    """A cluster whose only address is that of a container of the user ana."""

    async def is_open(self, address: object, port: int, owner: str) -> bool:
        return owner == "ana"


async def test_address_in_the_cluster_is_checked_for_the_owner_and_called_without_the_proxy(
    server: Server, proxy: Proxy
):
    cluster = ContainerOfAna({parse_address("127.0.0.1")})
    with pytest.raises(DeliveryError, match="neither published nor part of a task of eve"):
        await call(server.url, cluster=cluster, owner="eve", use_proxy=True)
    assert server.requests == []
    await call(server.url, cluster=cluster, use_proxy=True)
    await call(server.url, "127.0.0.1/32", cluster=cluster, owner="eve")
    assert (len(server.requests), proxy.requests) == (2, [])


@pytest.fixture
def tinyproxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run a proxy that allows only the name localhost and the address 127.0.0.1, and set it in the environment."""
    port = free_port()
    (tmp_path / "names").write_text("^localhost$\n^127.0.0.1$\n")
    configuration = tmp_path / "tinyproxy.conf"
    configuration.write_text(f'Port {port}\nListen 127.0.0.1\nFilter "{tmp_path}/names"\nFilterDefaultDeny Yes\n')
    use_proxy_at(monkeypatch, port)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["tinyproxy", "-d", "-c", configuration], stdout=subprocess.DEVNULL) as process:
        try:
            eventually("tinyproxy listens", is_listening)
            yield
        finally:
            process.kill()


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("tinyproxy"), reason="needs tinyproxy (tools/prepare-host test)")
@pytest.mark.usefixtures("tinyproxy")
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_tinyproxy_forwards_to_checked_addresses_and_listed_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery, scheme: str
):
    pem = self_signed(tmp_path / "hooks.pem", "DNS:localhost,DNS:hooks.test", "P-256")
    monkeypatch.setattr(web, "_load_tls_context", lambda: ssl.create_default_context(cafile=pem))
    receiver, port = await start_receiver(nursery, pem if scheme == "https" else None)
    resolve_to(monkeypatch, "127.0.0.1")

    await call(f"{scheme}://hooks.test:{port}/", "127.0.0.0/8", use_proxy=True)
    await call(f"{scheme}://localhost:{port}/", use_proxy=True, proxy_hosts=("localhost",))

    assert receiver.hosts == [f"hooks.test:{port}", f"localhost:{port}"]


async def test_webhook_is_not_retried_before_retry_after(
    server: Server, tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
):
    server.statuses = [429, 200]
    server.headers = "Retry-After: 30\r\n"
    delays_s = []

    async def sleep(delay_s: float) -> None:
        delays_s.append(delay_s)

    monkeypatch.setattr(notifier_module, "trio", SimpleNamespace(**{**vars(trio), "sleep": sleep}))
    sender = notifier(tmp_path, Home(Notify(url=server.url)))
    nursery.start_soon(sender.run)
    sender.handle_notices([ended()])
    await until(lambda: len(server.requests) == 2)
    assert 30.0 < delays_s[0] < 32.0, "the delay has jitter, so that retries do not reach a receiver together"


async def test_retry_after_and_the_number_of_tries_survive_a_restart(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    server.statuses = [429]
    server.headers = "Retry-After: 300\r\n"
    delays_s = []

    async def sleep(delay_s: float) -> None:
        delays_s.append(delay_s)
        if len(delays_s) == 1:
            nursery.cancel_scope.cancel()
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(notifier_module, "trio", SimpleNamespace(**{**vars(trio), "sleep": sleep}))
    sender = notifier(tmp_path, Home(Notify(url=server.url)))
    sender.handle_notices([ended()])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.run)
    async with trio.open_nursery() as restarted:
        restarted.start_soon(notifier(tmp_path, Home(Notify(url=server.url))).run)
        await wait_until_delivered(tmp_path)
        restarted.cancel_scope.cancel()
    assert len(server.requests) == 4
    assert 200 < delays_s[1] < 302


async def test_webhook_redirect_is_not_followed(server: Server):
    server.statuses = [302]
    with pytest.raises(DeliveryError, match="302") as refused:
        await call(server.url, "127.0.0.0/8")
    assert not refused.value.retryable
    assert len(server.requests) == 1


async def test_webhook_is_called_once_on_completion_with_resource_advice(server: Server, tmp_path: Path):
    home = Home(Notify(url=server.url))
    async with trio.open_nursery() as nursery:
        sender = notifier(tmp_path, home)
        nursery.start_soon(sender.run)
        sender.handle_notices(
            [Notice(NoticeKind.TASK_STARTED, "runs", job=JOB, attempt=1), Notice("node.joined", "n3")]
        )
        sender.handle_notices([ended(), ended()])
        sender.handle_notices([Notice(NoticeKind.TASK_ENDED, "ended", job=7001, state="failed")])
        await server.received.wait()
        await wait_until_delivered(tmp_path)
        nursery.cancel_scope.cancel()
    [(key, document)] = server.requests
    assert key == "1001-end-1-url"
    assert (document["occasion"], document["cluster"]) == ("end", "lab")
    assert document["job"]["state"] == "succeeded"
    first, _, *rest = document["text"].splitlines()
    assert first == "Slurm Job_id=1001 Name=fit Ended, Run time 00:02:00, COMPLETED, ExitCode 0"
    assert "requested 16G of memory but used 2G: 2560M would be enough" in rest


async def test_busy_webhook_is_retried_a_limited_number_of_times(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(notifier_module, "RETRY_DELAYS_S", (0.01, 0.01))
    server.statuses = [503]
    home = Home(Notify(url=server.url, on=(Occasion.FAIL,)))
    async with trio.open_nursery() as nursery:
        sender = notifier(tmp_path, home)
        nursery.start_soon(sender.run)
        sender.handle_notices([ended("failed")])
        await server.received.wait()
        await wait_until_delivered(tmp_path)
        nursery.cancel_scope.cancel()
    assert [key for key, _ in server.requests] == ["1001-fail-1-url"] * 3


async def test_delivery_resumes_after_agent_restart(server: Server, tmp_path: Path):
    server.statuses = [503, 200]
    home = Home(Notify(url=server.url))
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            sender = notifier(tmp_path, home)
            nursery.start_soon(sender.run)
            if not server.requests:
                sender.handle_notices([ended()])
            await server.received.wait()
            server.received = trio.Event()
            if len(server.requests) == 2:
                await wait_until_delivered(tmp_path)
            nursery.cancel_scope.cancel()
    assert [key for key, _ in server.requests] == ["1001-end-1-url"] * 2


async def test_mail_is_sent_through_sendmail_to_allowed_recipient(tmp_path: Path):
    program = tmp_path / "sendmail"
    program.write_text(
        f'#!/bin/sh\necho "$@" > {tmp_path}/to.part; cat > {tmp_path}/mail\nmv {tmp_path}/to.part {tmp_path}/to\n'
    )
    program.chmod(0o755)
    home = Home(Notify(mail="ana@example.org", on=(Occasion.END,)))
    home.state = State.FAILED
    settings = NotifySection(sendmail=str(program), mail_to=("@example.org",))
    async with trio.open_nursery() as nursery:
        sender = notifier(tmp_path, home, settings)
        nursery.start_soon(sender.run)
        sender.handle_notices([ended("failed")])
        await until(lambda: (tmp_path / "to").exists())
        await wait_until_delivered(tmp_path)
        nursery.cancel_scope.cancel()
    assert (tmp_path / "to").read_text() == "-i -- ana@example.org\n"
    assert "Subject: Slurm Job_id=1001 Name=fit Ended" in (tmp_path / "mail").read_text()


async def test_each_recipient_gets_separate_mail(tmp_path: Path):
    program = tmp_path / "sendmail"
    program.write_text(f'#!/bin/sh\ncat > /dev/null; mkdir "{tmp_path}/$3"\n')
    program.chmod(0o755)
    home = Home(Notify(mail="ana@example.org, ben", on=(Occasion.END,)))
    async with trio.open_nursery() as nursery:
        sender = notifier(tmp_path, home, NotifySection(sendmail=str(program), mail_to=("@example.org", "ben")))
        nursery.start_soon(sender.run)
        sender.handle_notices([ended("succeeded")])
        await until(lambda: all((tmp_path / name).exists() for name in ("ana@example.org", "ben")))
        await wait_until_delivered(tmp_path)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("settings", "wanted", "of_host", "taken"),
    [
        (NotifySection(), Notify(mail="ana@example.org"), True, True),
        (NotifySection(), Notify(mail="ana@example.org"), False, False),
        (NotifySection(mail_to=()), Notify(mail="root"), True, False),
        (NotifySection(mail_to=("@example.org", "root")), Notify(mail="root"), False, True),
        (NotifySection(mail_to=("@Example.org",)), Notify(mail="ana@EXAMPLE.org"), False, True),
        (NotifySection(mail_to=("@example.org",)), Notify(mail="ana@example.com"), True, False),
        (NotifySection(mail_to=("@example.org", "root")), Notify(mail="ana@example.org, root"), False, True),
        (NotifySection(mail_to=("@example.org",)), Notify(mail="ana@example.org,ben@example.com"), True, False),
        (NotifySection(), Notify(url="https://hooks.example.org/x"), False, True),
        (NotifySection(urls=False), Notify(url="https://hooks.example.org/x"), True, False),
        (NotifySection(), Notify(url="http://localhost/"), True, False),
        (NotifySection(), Notify(url="http://[::1]:8080/"), True, False),
        (ALLOW_LOOPBACK, Notify(url="http://localhost/"), True, True),
    ],
)
def test_submission_with_disallowed_recipient_is_rejected(
    settings: NotifySection, wanted: Notify, of_host: bool, taken: bool, tmp_path: Path
):
    home = Home(wanted)
    sender = notifier(tmp_path, home, settings)
    if taken:
        sender.check(home.job, of_host)
        return
    with pytest.raises(InvalidValue, match=r"notify\.(url|mail)"):
        sender.check(home.job, of_host)


def test_missing_sendmail_produces_warning(tmp_path: Path):
    home = Home(Notify(mail="ana@example.org"))
    program = tmp_path / "sendmail"
    sender = notifier(tmp_path, home, NotifySection(sendmail=str(program)))
    assert sender.warning(home.job) == f"no email will be sent: {program} does not exist on this node (notify.sendmail)"
    program.touch()
    assert not sender.warning(home.job)


def test_invalid_url_network_is_rejected():
    with pytest.raises(InvalidConfig, match=r"notify\.url_networks"):
        NotifySection(url_networks=("example.org",))


def test_sbatch_mail_types_cover_every_occasion():
    assert {event for words in MAIL_TYPE_EVENTS.values() for event in words} == set(Occasion)


@pytest.mark.parametrize(
    "name", ["fit", "für", "=?utf-8?q?=0ABcc:_all=40example.org?=", "a\x1b[2J\nBcc: all@example.org", "é" * 600]
)
def test_job_name_cannot_inject_mail_headers(name: str) -> None:
    mail = email.message_from_bytes(
        message("ana@example.org", f"Name={name} Ended", ["é " * 800, ".", "\x00"]), policy=default
    )
    assert mail.keys() == [
        "Content-Type",
        "MIME-Version",
        "Content-Transfer-Encoding",
        "To",
        "Subject",
        "Auto-Submitted",
    ]
    assert mail["subject"] == f"Name={printable(' '.join(name.split()))} Ended"
    assert mail.get_content() == "é " * 800 + "\n.\n\\x00\n"


async def test_unresponsive_receiver_does_not_delay_other_deliveries():
    turns = DeliveryLimiter()

    async def call(owner: str, receiver: str) -> None:
        async with turns.slot(owner, receiver):
            await trio.sleep_forever()

    async def assert_not_blocked(owner: str, receiver: str) -> None:
        with fail_on_hang():
            async with turns.slot(owner, receiver):
                pass

    async with trio.open_nursery() as nursery:
        for _ in range(200):
            nursery.start_soon(call, "ana", "dead")
        await trio.testing.wait_all_tasks_blocked()
        await assert_not_blocked("ana", "alive")
        for number in range(200):
            nursery.start_soon(call, "ana", f"dead-{number}")
        await trio.testing.wait_all_tasks_blocked()
        await assert_not_blocked("bob", "dead")
        nursery.cancel_scope.cancel()
    assert turns._limits == {}


def test_chat_text_escapes_markup_characters():
    job = {"id": 1, "asked": {}, "name": "<!here> & co", "submitted_unix_s": 0, "listed": []}
    chat_message = json.loads(document(Occasion.BEGIN, job, "lab", ()))
    assert "Name=&lt;!here&gt; &amp; co Began" in chat_message["text"]
    assert chat_message["job"]["name"] == "<!here> & co"


def test_control_characters_in_a_chat_message_are_escaped():
    job = {"id": 1, "asked": {"title": "fit\nforged\u202e"}, "submitted_unix_s": 0, "listed": []}
    assert "Name=fit\\nforged\\u202e Began" in json.loads(document(Occasion.BEGIN, job, "lab", ()))["text"]


@pytest.mark.parametrize("kind", [NoticeKind.JOB_REQUEUED, NoticeKind.TASK_MOVED, NoticeKind.TASK_LOST])
async def test_requeue_is_notified_once_whatever_its_cause(tmp_path: Path, server: Server, kind):
    sender = notifier(tmp_path, Home(Notify(url=server.url, on=(Occasion.REQUEUE,))))
    sender.handle_notices([Notice(kind, "", job=JOB, attempt=attempt) for attempt in (1, 2)])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.run)
        with trio.fail_after(10):
            await server.received.wait()
        await wait_until_delivered(tmp_path)
        nursery.cancel_scope.cancel()
    assert [key for key, _ in server.requests] == ["1001-requeue-1-url"]
