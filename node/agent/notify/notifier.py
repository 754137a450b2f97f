"""Send each job notification once, with a few retries.

A notification is written to disk before it is sent, so that it survives an agent restart. The spool directory has one
file per notification. The file is removed when the notification is delivered or abandoned.
"""

import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from ipaddress import ip_network
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import trio

from node.agent.notify import texts
from node.agent.notify.addresses import AddressPolicy, Cluster, parse_address
from node.agent.notify.errors import DeliveryError
from node.agent.notify.web import Webhooks
from node.base import logs
from node.base.errors import InvalidValue
from node.config.notify import NotifySection
from node.host.durable_file import write_durably
from node.host.set_aside import is_set_aside, set_aside_if_damaged
from scheduler.core.shares import is_below_threshold
from scheduler.model.errors import UnknownJob
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningCode, WarningText, as_advice
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.spec.notify import Notify, Occasion
from scheduler.queries.job_list import JobFilter, ShownTasks
from scheduler.queries.views import JobSummary
lazy from node.agent.notify import mail
lazy from node.api.schema import render

RETRY_DELAYS_S = (5.0, 60.0, 600.0)
"""The shortest delays between delivery attempts. There is one more attempt than there are delays."""
JITTER = 0.3
"""The largest random extension of a delay, as a fraction. It spreads the retries of simultaneous notifications."""
WAITING_MAX = 10_000
DEDUPLICATION_MAX = 10_000
TASKS_INCLUDED_MAX = 100
EXPIRY_S = 86_400.0

log = logs.get("notify")

AT_ONCE_MAX = 64
OWNER_AT_ONCE_MAX = 8
RECEIVER_AT_ONCE_MAX = 2


class DeliveryLimiter:
    """The concurrency limits for deliveries. Each limiter exists only while a delivery holds it or waits for it.

    An unresponsive receiver therefore delays only its own notifications. An owner with many such receivers does not
    delay other owners.
    """

    def __init__(self) -> None:
        self._limits: dict[Hashable, trio.CapacityLimiter] = {}

    @asynccontextmanager
    async def slot(self, owner: str, receiver: str) -> AsyncIterator[None]:
        """Hold a delivery slot while the block runs.

        The receiver's limit is acquired first, so that a notification waiting for it does not occupy a shared slot.
        """
        async with (
            self._limit((owner, receiver), RECEIVER_AT_ONCE_MAX),
            self._limit(owner, OWNER_AT_ONCE_MAX),
            self._limit(None, AT_ONCE_MAX),
        ):
            yield

    @asynccontextmanager
    async def _limit(self, key: Hashable, count_max: int) -> AsyncIterator[None]:
        limit = self._limits.setdefault(key, trio.CapacityLimiter(count_max))
        try:
            async with limit:
                yield
        finally:
            if not limit.borrowed_tokens and not limit.statistics().tasks_waiting:
                self._limits.pop(key, None)


class Notification(msgspec.Struct, frozen=True):
    """A notification and its recipient.

    `to` is an email address if `subject` is set, and otherwise a URL. `owner` is the job's owner. `failures` counts the
    failed attempts, and `not_before_unix_s` is the earliest time for a retry that the receiver accepts.
    """

    key: str
    to: str
    subject: str
    content: str
    since_unix_s: float
    owner: str = ""
    failures: int = 0
    not_before_unix_s: float = 0.0

    @property
    def receiver(self) -> str:
        """The destination for concurrency limits: the URL's host and port, or "" for the mail program."""
        return "" if self.subject else urlsplit(self.to).netloc.lower()


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Notification).decode


class Notifier:
    """Sends the notifications of one home node.

    `spec` returns a job's spec or raises UnknownJob. `jobs` lists the home node's jobs.
    """

    def __init__(
        self,
        directory: Path,
        settings: NotifySection,
        cluster: str,
        spec: Callable[[int], JobSpec],
        jobs: Callable[[JobFilter], Sequence[JobSummary]],
        addresses: Cluster,
    ) -> None:
        self._directory = directory
        self._settings = settings
        self._cluster = cluster
        self._spec = spec
        self._jobs = jobs
        self._address_policy = AddressPolicy(addresses, [ip_network(text) for text in settings.url_networks])
        self._webhooks = Webhooks(self._address_policy, settings.use_proxy, settings.proxy_hosts)
        self._already_queued: dict[str, None] = {}
        self._due: list[Notification] = []
        self._waiting: Counter[str] = Counter()
        self._wake = trio.Event()

    def warning(self, spec: JobSpec) -> WarningText | None:
        """Return a warning if this host cannot send the job's email."""
        program = self._settings.sendmail or mail.SENDMAIL
        if not spec.notify.mail or Path(program).exists():
            return None
        text = f"no email will be sent: {program} does not exist on this node (notify.sendmail)"
        return as_advice(text, WarningCode.NOTIFICATION_UNAVAILABLE)

    def check(self, spec: JobSpec, of_host: bool) -> None:
        """Raise InvalidValue if this node may not notify one of the job's recipients.

        `of_host` is true for operators and for users of this host.
        """
        if spec.notify.url and not self._settings.urls:
            expected = "This URL is not allowed: webhooks are disabled in this cluster (notify.urls)."
            raise InvalidValue("notify.url", spec.notify.url, expected)
        self.check_recipients(spec.notify, of_host)

    def check_recipients(self, subscription: Notify, of_host: bool) -> None:
        """Apply the rules of `check` that also hold for the messages about the cluster's problems."""
        settings = self._settings
        if subscription.url:
            host = urlsplit(subscription.url).hostname or ""
            reason = ""
            with suppress(ValueError):  # a hostname is checked when it is resolved for delivery
                reason = self._address_policy.blocked_reason(parse_address(host))
            if reason:
                raise InvalidValue("notify.url", subscription.url, f"This URL is not allowed: {reason}.")
            if host == "localhost" and self._address_policy.blocked_reason(parse_address("127.0.0.1")):
                advice = "Use a host other than localhost, or ask an operator to allow it in notify.url_networks."
                raise InvalidValue("notify.url", subscription.url, advice)
        if not all(self._may_email(address, of_host) for address in subscription.addresses):
            recipients = ", ".join(settings.mail_to or ()) or "recipients chosen by operators and this host's users"
            raise InvalidValue(
                "notify.mail", subscription.mail, f"This node sends email only to {recipients} (notify.mail_to)."
            )

    def _may_email(self, address: str, of_host: bool) -> bool:
        if self._settings.mail_to is None:
            return of_host
        allowed = set(map(str.lower, self._settings.mail_to))
        recipient = address.lower()
        return recipient in allowed or f"@{recipient.partition('@')[2]}" in allowed

    def handle_notices(self, notices: Sequence[Notice]) -> None:
        """Queue notifications for the jobs that subscribed to these events.

        This is called for every local event, so it must be fast.
        """
        for notice in notices:
            occasion = _occasion(notice) if notice.job else None
            if occasion is None:
                continue
            with suppress(UnknownJob):
                spec = self._spec(notice.job)
                if spec.notify.url or spec.notify.mail:
                    self._enqueue(notice, occasion, spec)

    def _enqueue(self, notice: Notice, occasion: str, spec: JobSpec) -> None:
        subscription = spec.notify
        if occasion is Occasion.FAIL and Occasion.FAIL not in subscription.on:
            occasion = Occasion.END
        # The tasks of an array can be idle by the thousand, and a long job can be warned again.
        day = int(time.time() // 86_400) if occasion == texts.GPU_IDLE else ""
        deduplication_key = f"{notice.job}-{occasion}{day}"
        if occasion not in (*subscription.on, texts.GPU_IDLE) or deduplication_key in self._already_queued:
            return
        self._already_queued[deduplication_key] = None
        if len(self._already_queued) > DEDUPLICATION_MAX:
            oldest = next(iter(self._already_queued))
            del self._already_queued[oldest]
        try:
            self.check(spec, of_host=True)
        except InvalidValue as error:  # the policy may have changed since submission
            log.warning("notification not allowed", job=notice.job, why=str(error))
            return
        jobs = self._jobs(JobFilter(ids=frozenset({notice.job}), tasks=ShownTasks.ALL))
        if jobs:
            owner = jobs[0].owner
            if not is_below_threshold(self._waiting[owner], self._waiting.total(), WAITING_MAX):
                log.warning(
                    "notification dropped: too many are pending", job=notice.job, owner=owner, occasion=str(occasion)
                )
                return
            job = msgspec.to_builtins(render.summary(jobs[0]))
            body = [notice.text] if occasion == texts.GPU_IDLE else texts.lines(job)
            notifications = list(
                self._build_notifications(f"{deduplication_key}-{notice.attempt}", occasion, job, subscription, body)
            )
            self._waiting[owner] += len(notifications)
            self._due += notifications
            self._wake.set()

    def _build_notifications(
        self, key: str, occasion: str, job: Mapping[str, Any], subscription: Notify, body: Sequence[str]
    ) -> Iterator[Notification]:
        now = time.time()
        if subscription.url:
            truncated_job = {**job, "listed": job["listed"][:TASKS_INCLUDED_MAX]}
            content = texts.document(occasion, truncated_job, self._cluster, body).decode()
            yield Notification(
                key=f"{key}-url", to=subscription.url, subject="", content=content, since_unix_s=now, owner=job["owner"]
            )
        for number, address in enumerate(subscription.addresses):
            subject = texts.subject(occasion, job)
            content = "\n".join(body)
            yield Notification(
                key=f"{key}-mail{number or ''}",
                to=address,
                subject=subject,
                content=content,
                since_unix_s=now,
                owner=job["owner"],
            )

    async def run(self) -> None:
        """Deliver notifications until cancelled, starting with those that a previous agent left on disk."""
        limiter = DeliveryLimiter()
        notifications = await trio.to_thread.run_sync(self._load_pending)
        self._waiting.update(notification.owner for notification in notifications)
        async with trio.open_nursery() as nursery:
            while True:
                for notification in notifications:
                    nursery.start_soon(self._deliver, notification, limiter)
                if not self._due:
                    self._wake = trio.Event()
                    await self._wake.wait()
                notifications, self._due = self._due, []
                await trio.to_thread.run_sync(self._persist, notifications)

    def _load_pending(self) -> list[Notification]:
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            paths = sorted(path for path in self._directory.iterdir() if not is_set_aside(path))[:WAITING_MAX]
        except OSError as error:
            log.warning(
                "cannot access the notification directory, so notifications will not survive a restart", why=str(error)
            )
            return []
        notifications = []
        for path in paths:
            try:
                notification = _decode(path.read_bytes())
            except OSError as error:
                log.warning(
                    "cannot read a notification, leaving it for the next agent start", path=str(path), why=str(error)
                )
                continue
            except msgspec.DecodeError as error:
                set_aside_if_damaged(path, error)
                continue
            if time.time() - notification.since_unix_s < EXPIRY_S:
                notifications.append(notification)
            else:
                path.unlink(missing_ok=True)
        return notifications

    def _persist(self, notifications: Sequence[Notification]) -> None:
        with suppress(OSError):  # on a full disk, still send, but without surviving a restart
            for notification in notifications:
                write_durably(self._directory / notification.key, _encode(notification))

    async def _deliver(self, notification: Notification, limiter: DeliveryLimiter) -> None:
        """Deliver one notification. If the agent stops first, the file remains for the next start."""
        try:
            await self._send_with_retries(notification, limiter)
        except Exception:
            log.exception("notification failed with an internal error", about=notification.key)
        self._waiting[notification.owner] -= 1
        self._waiting += Counter()  # removes zero counts
        with suppress(OSError):
            await trio.to_thread.run_sync((self._directory / notification.key).unlink)

    async def _send_with_retries(self, notification: Notification, limiter: DeliveryLimiter) -> None:
        remaining_s = notification.not_before_unix_s - time.time()
        if remaining_s > 0:
            await trio.sleep(min(remaining_s, EXPIRY_S))
        for pause_s in (*RETRY_DELAYS_S[notification.failures :], None):
            try:
                async with limiter.slot(notification.owner, notification.receiver):
                    await self.send(notification)
            except DeliveryError as error:
                if not error.retryable or pause_s is None:
                    log.warning(
                        "notification failed permanently", to=notification.to, about=notification.key, why=str(error)
                    )
                    return
                log.info("notification failed, will retry", to=notification.to, about=notification.key, why=str(error))
                jitter_s = random.uniform(0, JITTER * pause_s)
                not_before_unix_s = time.time() + min(error.delay_s, EXPIRY_S) + jitter_s if error.delay_s else 0.0
                notification = msgspec.structs.replace(
                    notification, failures=notification.failures + 1, not_before_unix_s=not_before_unix_s
                )
                await trio.to_thread.run_sync(self._persist, [notification])
                await trio.sleep(min(max(pause_s, error.delay_s), EXPIRY_S) + jitter_s)
            else:
                return

    async def send(self, notification: Notification) -> None:
        """Make one attempt to deliver a notification. Raises DeliveryError."""
        if notification.subject:
            await mail.send(
                self._settings.sendmail, notification.to, notification.subject, notification.content.splitlines()
            )
        else:
            content = notification.content.encode()
            await self._webhooks.call(notification.to, content, notification.key, notification.owner)


def _occasion(notice: Notice) -> str | None:
    if notice.kind == NoticeKind.TASK_GPU_IDLE:
        return texts.GPU_IDLE
    if notice.state:
        if notice.state in ("failed", "lost"):
            return Occasion.FAIL
        return Occasion.END
    if notice.kind == NoticeKind.TASK_STARTED:
        return Occasion.BEGIN
    if notice.kind in (NoticeKind.JOB_REQUEUED, NoticeKind.TASK_MOVED, NoticeKind.TASK_LOST):
        return Occasion.REQUEUE
    return None
