"""Who wants to know how a job ended is told once, by servers and programs of this test alone, and never where an
agent's word counts for more than a user's."""

from __future__ import annotations

import email
import json
from collections.abc import AsyncIterator
from email.policy import default
from ipaddress import ip_network
from pathlib import Path

import pytest
import trio
import trio.testing

from node.agent.notify import notifier as notifier_module
from node.agent.notify import web
from node.agent.notify.addresses import Reachable
from node.agent.notify.delivery_limits import Turns
from node.agent.notify.mail import message
from node.agent.notify.notifier import Notifier
from node.agent.notify.texts import document
from node.agent.notify.web import NotTold
from node.base.config.notify import NotifySection
from node.base.errors import InvalidConfig, InvalidValue
from node.base.notation.job_syntax import OCCASIONS
from node.base.plain_text import printable
from scheduler.model.errors import UnknownJob
from scheduler.model.job import JobSpec, State
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.resources import Resources
from scheduler.model.spec.notify import Notify, Occasion
from scheduler.model.task import Result
from scheduler.views import JobSummary, TaskView

JOB = 1001
NOW = 1_700_000_000.0
OWN_NETWORK = NotifySection(url_networks=("127.0.0.0/8",))


class Server:
    """Answers with one status after the other, the last one again and again."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}/hook"
        self.answers = [200]
        self.got: list[tuple[str, dict[str, object]]] = []
        self.heard = trio.Event()

    async def serve(self, stream: trio.SocketStream) -> None:
        read = b""
        while b"\r\n\r\n" not in read:
            read += await stream.receive_some()
        head, _, content = read.partition(b"\r\n\r\n")
        fields = dict(line.lower().split(": ", 1) for line in head.decode().splitlines()[1:])
        while len(content) < int(fields["content-length"]):
            content += await stream.receive_some()
        self.got.append((fields["idempotency-key"], json.loads(content)))
        self.heard.set()
        status = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        elsewhere = f"Location: {self.url}\r\n" if status == 302 else ""
        await stream.send_all(f"HTTP/1.1 {status} X\r\n{elsewhere}Content-Length: 0\r\n\r\n".encode())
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
    """One job, whose owner wants something told."""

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


def notifier(folder: Path, home: Home, settings: NotifySection = OWN_NETWORK) -> Notifier:
    return Notifier(folder / "notices", settings, "lab", home.spec, home.jobs)


def ended(state: str = "succeeded") -> Notice:
    return Notice(NoticeKind.TASK_ENDED, "ended", job=JOB, attempt=1, state=state)


async def told(folder: Path) -> None:
    """Return once nothing is left to tell."""
    with trio.fail_after(10):
        while any((folder / "notices").iterdir()):
            await trio.sleep(0.01)


async def test_a_disk_that_takes_nothing_ends_no_agent(tmp_path: Path):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(notifier(tmp_path / "missing", Home(Notify())).run)
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()


def test_what_cannot_be_read_now_is_left_for_the_next_agent(tmp_path: Path):
    unreadable = tmp_path / "notices" / "1001-end-0-url"
    unreadable.mkdir(parents=True)
    assert notifier(tmp_path, Home(Notify()))._left() == []
    assert unreadable.exists()


def test_an_agent_calls_servers_but_not_itself_nor_what_answers_to_hosts_alone():
    """Judged only; nothing is called."""
    reachable = Reachable([ip_network("127.0.0.8/32")], own=lambda: ["10.1.0.5"])
    for address in ("93.184.216.34", "10.1.0.6", "192.168.7.7", "2606:2800:220:1::1", "fd12::7", "127.0.0.8"):
        assert reachable.why_not(address) == "", address
    for address in (
        "127.0.0.1", "10.1.0.5", "0.0.0.0", "169.254.1.1", "224.0.0.1", "255.255.255.255", "::1", "::", "fe80::1%eth0",
        "::ffff:127.0.0.1", "::ffff:169.254.1.1", "64:ff9b::7f00:1", "2002:7f00:1::", "fd00:ec2::1",
    ):  # fmt: skip
        assert "notify.url_networks" in reachable.why_not(address), address


async def test_a_name_is_looked_up_once_and_judged_by_what_it_leads_to(server: Server):
    class Resolver(trio.abc.HostnameResolver):
        asked = 0

        async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # type: ignore[no-untyped-def]
            self.asked += 1
            return [(trio.socket.AF_INET, trio.socket.SOCK_STREAM, 6, "", ("127.0.0.1", int(port)))]

        async def getnameinfo(self, sockaddr, flags):  # type: ignore[no-untyped-def]
            raise NotImplementedError

    resolver = Resolver()
    trio.socket.set_custom_hostname_resolver(resolver)
    url = server.url.replace("127.0.0.1", "hooks.test")
    with pytest.raises(NotTold, match="this host itself") as refused:
        await web.call(url, b"{}", "x", Reachable())
    assert (refused.value.later, server.got, resolver.asked) == (False, [], 1)
    await web.call(url, b"{}", "x", Reachable([ip_network("127.0.0.0/8")]))
    assert (len(server.got), resolver.asked) == (1, 2)


async def test_whoever_answers_does_not_choose_where_to_call_next(server: Server):
    server.answers = [302]
    with pytest.raises(NotTold, match="302") as refused:
        await web.call(server.url, b"{}", "x", Reachable([ip_network("127.0.0.0/8")]))
    assert not refused.value.later
    assert len(server.got) == 1


async def test_a_url_hears_once_of_an_end_with_what_to_ask_for_next_time(server: Server, tmp_path: Path):
    home = Home(Notify(url=server.url))
    async with trio.open_nursery() as nursery:
        told_by = notifier(tmp_path, home)
        nursery.start_soon(told_by.run)
        told_by.tell([Notice(NoticeKind.TASK_STARTED, "runs", job=JOB, attempt=1), Notice("node.joined", "n3")])
        told_by.tell([ended(), ended()])
        told_by.tell([Notice(NoticeKind.TASK_ENDED, "ended", job=7001, state="failed")])
        await server.heard.wait()
        await told(tmp_path)
        nursery.cancel_scope.cancel()
    [(key, document)] = server.got
    assert key == "1001-end-1-url"
    assert (document["occasion"], document["cluster"]) == ("end", "lab")
    assert document["job"]["state"] == "succeeded"
    first, _, *rest = document["text"].splitlines()
    assert first == "Slurm Job_id=1001 Name=fit Ended, Run time 00:02:00, COMPLETED, ExitCode 0"
    assert "asked for 16G of memory, used 2G: 2.5G would do" in rest


async def test_who_is_busy_is_tried_again_a_few_times_and_never_for_ever(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(notifier_module, "PAUSES_S", (0.01, 0.01))
    server.answers = [503]
    home = Home(Notify(url=server.url, on=(Occasion.FAIL,)))
    async with trio.open_nursery() as nursery:
        told_by = notifier(tmp_path, home)
        nursery.start_soon(told_by.run)
        told_by.tell([ended("failed")])
        await server.heard.wait()
        await told(tmp_path)
        nursery.cancel_scope.cancel()
    assert [key for key, _ in server.got] == ["1001-fail-1-url"] * 3


async def test_an_agent_that_restarts_goes_on_telling(server: Server, tmp_path: Path):
    server.answers = [503, 200]
    home = Home(Notify(url=server.url))
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            told_by = notifier(tmp_path, home)
            nursery.start_soon(told_by.run)
            if not server.got:
                told_by.tell([ended()])
            await server.heard.wait()
            server.heard = trio.Event()
            if len(server.got) == 2:
                await told(tmp_path)
            nursery.cancel_scope.cancel()
    assert [key for key, _ in server.got] == ["1001-end-1-url"] * 2


async def test_mail_goes_through_the_hosts_own_program_to_whom_the_operator_lets_it(tmp_path: Path):
    program = tmp_path / "sendmail"
    program.write_text(
        f'#!/bin/sh\necho "$@" > {tmp_path}/to.part; cat > {tmp_path}/mail\nmv {tmp_path}/to.part {tmp_path}/to\n'
    )
    program.chmod(0o755)
    home = Home(Notify(mail="ana@example.org", on=(Occasion.END,)))
    home.state = State.FAILED
    settings = NotifySection(sendmail=str(program), mail_to=("@example.org",))
    async with trio.open_nursery() as nursery:
        told_by = notifier(tmp_path, home, settings)
        nursery.start_soon(told_by.run)
        told_by.tell([ended("failed")])
        with trio.fail_after(10):
            while not await trio.Path(tmp_path / "to").exists():
                await trio.sleep(0.01)
        await told(tmp_path)
        nursery.cancel_scope.cancel()
    assert (tmp_path / "to").read_text() == "-i -- ana@example.org\n"
    assert "Subject: Slurm Job_id=1001 Name=fit Ended" in (tmp_path / "mail").read_text()


async def test_each_of_several_addresses_gets_a_mail_of_its_own(tmp_path: Path):
    program = tmp_path / "sendmail"
    program.write_text(f'#!/bin/sh\ncat > /dev/null; mkdir "{tmp_path}/$3"\n')
    program.chmod(0o755)
    home = Home(Notify(mail="ana@example.org, ben", on=(Occasion.END,)))
    async with trio.open_nursery() as nursery:
        told_by = notifier(tmp_path, home, NotifySection(sendmail=str(program), mail_to=("@example.org", "ben")))
        nursery.start_soon(told_by.run)
        told_by.tell([ended("succeeded")])
        with trio.fail_after(10):
            while not all([await trio.Path(tmp_path / name).exists() for name in ("ana@example.org", "ben")]):
                await trio.sleep(0.01)
        await told(tmp_path)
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
        (OWN_NETWORK, Notify(url="http://localhost/"), True, True),
    ],
)
def test_a_submission_is_refused_for_whom_it_would_never_tell(
    settings: NotifySection, wanted: Notify, of_host: bool, taken: bool, tmp_path: Path
):
    home = Home(wanted)
    told_by = notifier(tmp_path, home, settings)
    if taken:
        told_by.check(home.job, of_host)
        return
    with pytest.raises(InvalidValue, match=r"notify\.(url|mail)"):
        told_by.check(home.job, of_host)


def test_a_mail_that_no_program_would_send_is_told_of(tmp_path: Path):
    home, program = Home(Notify(mail="ana@example.org")), tmp_path / "sendmail"
    told_by = notifier(tmp_path, home, NotifySection(sendmail=str(program)))
    assert told_by.warning(home.job) == f"nobody is sent a mail: this node has no {program} (notify.sendmail)"
    program.touch()
    assert not told_by.warning(home.job)


def test_a_network_that_is_none_is_refused():
    with pytest.raises(InvalidConfig, match=r"notify\.url_networks"):
        NotifySection(url_networks=("example.org",))


def test_sbatchs_words_mean_what_can_be_told():
    assert {each for words in OCCASIONS.values() for each in words} == set(Occasion)


@pytest.mark.parametrize(
    "name", ["fit", "für", "=?utf-8?q?=0ABcc:_all=40example.org?=", "a\x1b[2J\nBcc: all@example.org", "é" * 600]
)
def test_a_jobs_name_is_text_in_a_mail_whatever_it_says(name: str) -> None:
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


async def test_who_does_not_answer_delays_nobody_else():
    turns = Turns()

    async def call(owner: str, receiver: str) -> None:
        async with turns.turn(owner, receiver):
            await trio.sleep_forever()

    async def answered(owner: str, receiver: str) -> None:
        with trio.fail_after(1):
            async with turns.turn(owner, receiver):
                pass

    async with trio.open_nursery() as nursery:
        for _ in range(200):
            nursery.start_soon(call, "ana", "dead")
        await trio.testing.wait_all_tasks_blocked()
        await answered("ana", "alive")
        for number in range(200):
            nursery.start_soon(call, "ana", f"dead-{number}")
        await trio.testing.wait_all_tasks_blocked()
        await answered("bob", "dead")
        nursery.cancel_scope.cancel()
    assert turns._limits == {}


def test_what_chat_rooms_show_has_their_own_signs_escaped():
    job = {"id": 1, "asked": {}, "name": "<!here> & co", "submitted_unix_s": 0, "listed": []}
    chat_message = json.loads(document(Occasion.BEGIN, job, "lab"))
    assert "Name=&lt;!here&gt; &amp; co Began" in chat_message["text"]
    assert chat_message["job"]["name"] == "<!here> & co"


def test_control_characters_in_a_chat_message_are_escaped():
    job = {"id": 1, "asked": {"title": "fit\nforged\u202e"}, "submitted_unix_s": 0, "listed": []}
    assert "Name=fit\\nforged\\u202e Began" in json.loads(document(Occasion.BEGIN, job, "lab"))["text"]
