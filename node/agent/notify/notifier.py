"""Sends notifications about jobs, each once, with a few tries.

A notification is saved before it is sent, so an agent that restarts still sends it. Owns the folder with one file for
each; a file is removed once its notification is sent or given up.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec
import trio

from node.agent.notify import texts, web
from node.agent.notify.addresses import Reachable
from node.agent.notify.delivery_limits import Turns
from node.agent.notify.web import NotTold
from node.base import logs
from node.base.config.notify import NotifySection
from node.base.errors import InvalidValue
from node.base.host.durable_file import write_durably
from node.base.host.set_aside import is_set_aside, set_aside_if_damaged
from node.base.lazy_module import lazy_module
from scheduler.core.shares import may_have_more
from scheduler.job_list import JobFilter, ShownTasks
from scheduler.model.errors import UnknownJob
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import JobWarning, WarningCode
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.spec.notify import Notify, Occasion
from scheduler.views import JobSummary

if TYPE_CHECKING:
    from node.agent.notify import mail
else:
    mail = lazy_module("node.agent.notify.mail")

PAUSES_S = (5.0, 60.0, 600.0)
"""The pauses between tries; there is one more try than pauses."""
WAITING_MAX = 10_000
TOLD_MAX = 10_000
TASKS_TOLD_MAX = 100
FORGOTTEN_S = 86_400.0

log = logs.get("notify")


class Word(msgspec.Struct, frozen=True):
    """One notification and its receiver: a URL, or with `subject` a mail address. `owner`: of the job."""

    key: str
    to: str
    subject: str
    content: str
    since_unix_s: float
    owner: str = ""

    @property
    def receiver(self) -> str:
        """The server that has to answer, or the host's mail program."""
        return "" if self.subject else urlsplit(self.to).netloc.lower()


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Word).decode


class Notifier:
    """The notifications of one home. `spec` returns a job's spec (UnknownJob), `jobs` the home's jobs."""

    def __init__(
        self,
        folder: Path,
        settings: NotifySection,
        cluster: str,
        spec: Callable[[int], JobSpec],
        jobs: Callable[[JobFilter], Sequence[JobSummary]],
    ) -> None:
        self._folder = folder
        self._settings = settings
        self._cluster = cluster
        self._spec = spec
        self._jobs = jobs
        self._reachable = Reachable([ip_network(text) for text in settings.url_networks])
        self._told: dict[tuple[int, Occasion, int], None] = {}
        self._due: list[Word] = []
        self._waiting: Counter[str] = Counter()
        self._wake = trio.Event()

    def warning(self, spec: JobSpec) -> str:
        """Return what this host can't do for a job, "" for nothing."""
        if not spec.notify.mail or Path(program := self._settings.sendmail or mail.SENDMAIL).exists():
            return ""
        told = f"no email will be sent: {program} does not exist on this node (notify.sendmail)"
        return JobWarning(told, WarningCode.NOBODY_TOLD)

    def check(self, spec: JobSpec, of_host: bool) -> None:
        """Raise InvalidValue if this node may not notify an address. `of_host`: for operators and users of this
        host."""
        wanted, settings = spec.notify, self._settings
        if wanted.url:
            host = urlsplit(wanted.url).hostname or ""
            why = "" if settings.urls else "webhooks are disabled in this cluster (notify.urls)"
            with suppress(ValueError):  # it has a name, which is looked up when it is called
                ip_address(host)
                why = why or self._reachable.why_not(host)
            if why or (host == "localhost" and self._reachable.why_not("127.0.0.1")):
                raise InvalidValue(
                    "notify.url",
                    wanted.url,
                    (why and f"This URL is not allowed: {why}.")
                    or "Use a host other than localhost, or ask an operator to allow it in notify.url_networks.",
                )
        if not all(self._may_write(address, of_host) for address in wanted.addresses):
            known = ", ".join(settings.mail_to or ()) or "recipients chosen by operators and this host's users"
            raise InvalidValue("notify.mail", wanted.mail, f"This node sends email only to {known} (notify.mail_to).")

    def _may_write(self, address: str, of_host: bool) -> bool:
        if self._settings.mail_to is None:
            return of_host
        allowed, wanted = set(map(str.lower, self._settings.mail_to)), address.lower()
        return wanted in allowed or f"@{wanted.partition('@')[2]}" in allowed

    def tell(self, notices: Sequence[Notice]) -> None:
        """Notify those who asked for one of these. It is called for everything that happens here, so it is quick."""
        for notice in notices:
            occasion = _occasion(notice) if notice.job else None
            if occasion is None:
                continue
            with suppress(UnknownJob):
                spec = self._spec(notice.job)
                if spec.notify.url or spec.notify.mail:
                    self._tell(notice, occasion, spec)

    def _tell(self, notice: Notice, occasion: Occasion, spec: JobSpec) -> None:
        wanted = spec.notify
        if occasion is Occasion.FAIL and Occasion.FAIL not in wanted.on:
            occasion = Occasion.END
        once = (notice.job, occasion, notice.attempt if occasion is Occasion.REQUEUE else 0)
        if occasion not in wanted.on or once in self._told:
            return
        self._told[once] = None
        if len(self._told) > TOLD_MAX:
            del self._told[next(iter(self._told))]
        try:
            self.check(spec, of_host=True)
        except InvalidValue as error:  # what is allowed may have changed since
            log.warning("notification not allowed", job=notice.job, why=str(error))
            return
        if jobs := self._jobs(JobFilter(ids=frozenset({notice.job}), tasks=ShownTasks.ALL)):
            owner = jobs[0].owner
            if not may_have_more(self._waiting[owner], self._waiting.total(), WAITING_MAX):
                log.warning(
                    "notification dropped: too many are pending", job=notice.job, owner=owner, occasion=occasion.value
                )
                return
            from node.api.schema import render  # imports all documents of the API, which only few jobs need

            job = msgspec.to_builtins(render.summary(jobs[0]))
            words = list(self._words(occasion, job, wanted, notice.attempt))
            self._waiting[owner] += len(words)
            self._due += words
            self._wake.set()

    def _words(self, occasion: Occasion, job: Mapping[str, Any], wanted: Notify, attempt: int) -> Iterator[Word]:
        key, now = f"{job['id']}-{occasion.value}-{attempt}", time.time()
        if wanted.url:
            brief = {**job, "listed": job["listed"][:TASKS_TOLD_MAX]}
            content = texts.document(occasion, brief, self._cluster).decode()
            yield Word(f"{key}-url", wanted.url, "", content, now, job["owner"])
        for number, address in enumerate(wanted.addresses):
            about, content = texts.subject(occasion, job), "\n".join(texts.lines(job))
            yield Word(f"{key}-mail{number or ''}", address, about, content, now, job["owner"])

    async def run(self) -> None:
        """Send notifications until cancelled, beginning with those that an earlier agent left."""
        turns = Turns()
        words = await trio.to_thread.run_sync(self._left)
        self._waiting.update(word.owner for word in words)
        async with trio.open_nursery() as nursery:
            while True:
                for word in words:
                    nursery.start_soon(self._deliver, word, turns)
                if not self._due:
                    self._wake = trio.Event()
                    await self._wake.wait()
                words, self._due = self._due, []
                await trio.to_thread.run_sync(self._keep, words)

    def _left(self) -> list[Word]:
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            paths = sorted(each for each in self._folder.iterdir() if not is_set_aside(each))[:WAITING_MAX]
        except OSError as error:
            log.warning(
                "cannot access the notification directory, so notifications will not survive a restart", why=str(error)
            )
            return []
        words = []
        for path in paths:
            try:
                word = _decode(path.read_bytes())
            except OSError as error:
                log.warning(
                    "cannot read a notification, leaving it for the next agent start", path=str(path), why=str(error)
                )
                continue
            except msgspec.DecodeError as error:
                set_aside_if_damaged(path, error)
                continue
            if time.time() - word.since_unix_s < FORGOTTEN_S:
                words.append(word)
            else:
                path.unlink(missing_ok=True)
        return words

    def _keep(self, words: Sequence[Word]) -> None:
        with suppress(OSError):  # a full disk: it is sent all the same, but not after a restart
            for word in words:
                write_durably(self._folder / word.key, _encode(word))

    async def _deliver(self, word: Word, turns: Turns) -> None:
        """Send one notification. If the agent ends before that, the file stays for the next agent."""
        try:
            await self._try(word, turns)
        except Exception:
            log.exception("notification failed with an internal error", about=word.key)
        self._waiting[word.owner] -= 1
        self._waiting += Counter()  # drops those that are 0
        with suppress(OSError):
            await trio.to_thread.run_sync((self._folder / word.key).unlink)

    async def _try(self, word: Word, turns: Turns) -> None:
        for pause_s in (*PAUSES_S, None):
            try:
                async with turns.turn(word.owner, word.receiver):
                    await self._send(word)
            except NotTold as error:
                if not error.later or pause_s is None:
                    log.warning("notification failed permanently", to=word.to, about=word.key, why=str(error))
                    return
                log.info("notification failed, will retry", to=word.to, about=word.key, why=str(error))
            else:
                return
            await trio.sleep(pause_s)

    async def _send(self, word: Word) -> None:
        if word.subject:
            await mail.send(self._settings.sendmail, word.to, word.subject, word.content.splitlines())
        else:
            await web.call(word.to, word.content.encode(), word.key, self._reachable)


def _occasion(notice: Notice) -> Occasion | None:
    if notice.state:
        return Occasion.FAIL if notice.state in ("failed", "lost") else Occasion.END
    if notice.kind == NoticeKind.TASK_STARTED:
        return Occasion.BEGIN
    return Occasion.REQUEUE if notice.kind == NoticeKind.JOB_REQUEUED else None
