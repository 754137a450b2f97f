"""The list of problems in `fofoca cluster`, the API and the metrics, and the messages about it."""

import json
import re
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import pytest

from node.agent.notify import mail, web
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.edges import guard
from tests.simulation.edges.process import current_host

URL = "http://203.0.113.9/hooks/s3cret"


@dataclass
class Webhook:
    """Replaces the connection to the receiver, because the simulated network has only the cluster's hosts."""

    messages: list[dict] = field(default_factory=list)
    status: int = 200
    blocked_hosts: tuple[str, ...] = ()

    async def receive(self, request: httpx.Request, _context) -> httpx.Response:
        if current_host().name in self.blocked_hosts:
            raise httpx.ConnectError("no route")
        if self.status == 200:
            self.messages.append(json.loads(request.content))
        return httpx.Response(self.status)

    def senders(self, part: str, kind: str) -> list[str]:
        return [message["node"] for message in self.messages for each in message[part] if each["kind"] == kind]


@pytest.fixture
def webhook(monkeypatch) -> Webhook:
    receiver = Webhook()
    monkeypatch.setattr(web, "_send", receiver.receive)
    monkeypatch.setattr(web, "_load_tls_context", lambda: None)
    return receiver


@pytest.fixture
def homes(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.setattr(guard, "SHARED_DIRECTORIES", (str(tmp_path),))
    (tmp_path / "homes").mkdir(mode=0o700)
    return tmp_path / "homes"


def with_homes(homes: Path) -> HostSpec:
    return HostSpec(config={"files": {"volumes": {"homes": f"{homes}:rw,create,owner-at=1"}}})


def problems(shell: Shell) -> dict[str, dict]:
    """Return the problems by kind and subject, except the plain text that all simulated hosts allow."""
    listed = shell.ok("cluster", "--json").json["problems"]
    return {f"{each['kind']} {each['subject']}": each for each in listed if each["subject"] != "api.allow_plain_text"}


def metrics(shell: Shell) -> str:
    return shell.api().get("/metrics").body.decode()


@with_shell
def test_outage_of_the_homes_is_listed_counted_and_sent_once(shell, webhook, homes):
    shell.start_cluster([with_homes(homes)] * 3, ha=True)
    shell.ok("cluster", "notify", "--webhook", URL)
    shell.advance(45)
    assert not problems(shell)
    assert [message["text"].splitlines()[0] for message in webhook.messages] == [
        "Fofoca cluster fofoca: its problems are sent here"
    ]

    away = homes.rename(homes.with_name("away"))
    shell.advance(15)
    assert 'fofoca_problems{kind="host-volume-unavailable",severity="critical"} 1.0' in metrics(shell)
    output = shell.at("n2").ok("cluster").out
    assert "Critical: The host volume homes is unavailable on n1, n2, n3." in output
    assert str(homes) in output
    of_user = shell.with_token("ana").ok("cluster").out
    assert "homes is unavailable" in of_user
    assert str(homes) not in of_user + metrics(shell)
    away.rename(homes)
    shell.advance(90)
    assert len(webhook.messages) == 1, "a flap"

    homes.rename(away)
    shell.advance(60)
    assert webhook.senders("problems", "host-volume-unavailable") == ["n1"]
    shell.advance(60)
    away.rename(homes)
    shell.advance(90)
    assert len(webhook.messages) == 3
    assert "RESOLVED: The host volume homes" in webhook.messages[-1]["text"]


@pytest.mark.parametrize("lost", [["n1"], ["n1", "n2"]])
@with_shell
def test_failure_of_the_sender_is_sent_by_another_host_even_without_a_quorum(shell, webhook, lost):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    shell.ok("cluster", "notify", "--webhook", URL)
    shell.advance(20)
    for name in lost:
        shell.cluster.hosts[name].power_cut()
    shell.advance(120)
    assert webhook.senders("problems", "host-unreachable") == [f"n{len(lost) + 1}"] * len(lost)
    assert len(webhook.senders("problems", "no-quorum")) == len(lost) - 1

    shell.cluster.heal()
    shell.advance(150)
    assert len(webhook.senders("problems", "host-unreachable")) == len(lost)
    assert webhook.senders("resolved", "host-unreachable") == ["n1"] * len(lost)


@with_shell
def test_failing_receiver_is_a_problem_and_is_retried_from_other_hosts(shell, webhook):
    shell.start_cluster([HostSpec()] * 2)
    webhook.status = 404
    assert "status 404" in shell("cluster", "notify", "--webhook", URL, "--test").err
    shell.advance(60)
    assert "status 404" in problems(shell.at("n2"))["receiver-failing the webhook"]["cause"]
    assert not problems(shell.with_token("ana"))

    webhook.status = 200
    webhook.blocked_hosts = ("n1",)
    shell.advance(300)
    assert [message["node"] for message in webhook.messages] == ["n2"]
    assert not problems(shell)
    shell.at("n2").ok("cluster", "notify", "--test")
    assert "test message" in webhook.messages[-1]["text"]

    shell.ok("cluster", "notify", "--off")
    shell.advance(20)
    assert "no receiver" in shell("cluster", "notify", "--test").err
    assert not shell.cluster.hosts["n1"].base.store.tables["problem-deliveries"].items()


@with_shell
def test_only_operators_set_receivers_and_nobody_reads_the_url(shell, webhook):
    shell.start_cluster([HostSpec(config={"notify": {"mail_to": ["@example.org"]}})])
    ana = shell.with_token("ana")
    webhook.status = 500
    shell.ok("cluster", "notify", "--webhook", URL)
    shell.advance(20)
    for words in ((), ("--test",), ("--off",)):
        assert "Only operators" in ana("cluster", "notify", *words).err
    refusals = [shell("cluster", "notify", "--webhook", url) for url in ("ftp://x/s3cret", "http://[x/s3cret")]
    assert all("webhook" in refusal.err for refusal in refusals)
    assert "notify.mail_to" in shell("cluster", "notify", "--mail", "eve@example.com").err
    shown = [shell.ok(*words).out for words in (("cluster", "notify", "--json"), ("cluster", "--json"), ("events",))]
    assert "203.0.113.9" in shown[0]
    assert "s3cret" not in str([shown, [refusal.err for refusal in refusals], shell.cluster.logs])


@with_shell
def test_users_see_only_their_own_failing_workloads(shell, homes):
    shell.start_cluster([with_homes(homes)] * 2)
    ana, eve = shell.with_token("ana"), shell.with_token("eve")
    ana.ok("service", "deploy", "web", "--detach", "--image", IMAGE, "--constraint", "rack=none", "--", "serve")
    site = {"backend": "b:u:ana:1", "user": "ana", "application": "demo;port=8080", "home": "ana/home"}
    shell.api().post("/v1/sites", site)
    for host in shell.cluster.hosts.values():
        host.start_error = "the image is broken"
    shell("site", "wake", "b:u:ana:1")
    shell.advance(25)
    expected = {"service-unproven ana/web", "site-failing b:u:ana:1"}
    for viewer in (shell, shell.at("n2"), ana):
        assert expected <= problems(viewer).keys()
    assert not problems(eve)
    assert not re.search(r"\bana\b", metrics(shell))


@with_shell
def test_unsafe_settings_of_one_host_are_listed_on_all_hosts_for_operators(shell):
    gateway = {"listen": "192.0.2.2:8650", "front_ends": ["0.0.0.0/0"]}
    careful = HostSpec(config={"gateway": {"listen": "192.0.2.1:8650", "front_ends": ["10.0.0.0/8", "fc00::/7"]}})
    shell.start_cluster([careful, HostSpec(config={"security": {"accept_missing": ["apparmor"]}, "gateway": gateway})])
    shell.advance(25)
    found = problems(shell)
    assert found.keys() == {"unsafe-setting gateway.front_ends", "unsafe-setting security.accept_missing"}
    assert all("on n2" in problem["text"] for problem in found.values())
    assert "without encryption on n1, n2" in shell.ok("cluster").out
    assert "The cluster has no problems." in shell.with_token("ana").ok("cluster").out


@with_shell
def test_volume_of_a_lost_host_has_only_the_instruction_to_restore_it(shell):
    shell.start_cluster([HostSpec()] * 2)
    shell.ok("volume", "create", "data", "--node", "n2")
    shell.submit("--image", IMAGE, "--volume", "data:/d", "--", "true")
    shell.advance(10)
    shell.ok("volume", "backup", "create", "data")
    shell.advance(120)
    assert not problems(shell)

    shell.cluster.hosts["n2"].destroy()
    shell.advance(30)
    assert "volume restore --lost-host n2" in problems(shell)["volume-unreachable admin/data"]["instruction"]
    shell.ok("node", "rm", "n2", "--accept-risk", "abandoned-volumes,running-writers")
    output = shell.ok("cluster").out
    assert "Run `fofoca volume restore --lost-host n2`." in output
    assert "rm --lost" not in output
    shell.ok("volume", "restore", "--lost-host", "n2")
    assert "volume-lost admin/data" not in problems(shell)


@with_shell
def test_internal_error_of_one_delivery_does_not_stop_the_other_receivers(shell, webhook, monkeypatch):
    async def fail(*_arguments):
        raise OverflowError(URL)

    monkeypatch.setattr(mail, "send", fail)
    shell.start_cluster([HostSpec()] * 2)
    shell.ok("cluster", "notify", "--webhook", URL, "--mail", "ops@example.org")
    shell.cluster.hosts["n2"].power_cut()
    shell.advance(90)
    assert webhook.senders("problems", "host-unreachable") == ["n1"]
    assert "s3cret" not in problems(shell)["receiver-failing ops@example.org"]["cause"]
