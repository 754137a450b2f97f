"""When problems are sent, and when they count as resolved."""

from cluster.problems.announcements import SENT_MAX, Delivery, ProblemHistory, after_attempt, merged, next_message
from cluster.problems.model import Kind, Problem

GREETED = Delivery(messages=1, attempt_unix_s=-1000)


def problem(kind: Kind, subject: str = "x", owner: str = "") -> Problem:
    return Problem(kind=kind, subject=subject, severity=kind.severity, text="", instruction="", owner=owner)


HOST = problem(Kind.HOST_UNREACHABLE)


def messages(problems_at, until_s: int, delivery: Delivery = GREETED, error: str = "") -> list[tuple[int, int, int]]:
    """Return the time of each attempt, with its numbers of new and of resolved problems."""
    history = ProblemHistory(0)
    attempts = []
    for now_s in range(0, until_s, 10):
        history.observe(problems_at(now_s), now_s)
        if message := next_message(history, "x", delivery, now_s):
            attempts.append((now_s, len(message.new), len(message.resolved)))
            delivery = after_attempt(delivery, message.sent, error, now_s)
    return attempts


def test_lasting_problem_is_sent_once_and_resolved_once() -> None:
    assert messages(lambda now_s: [HOST] * (now_s <= 200), 1000) == [(30, 1, 0), (260, 0, 1)]


def test_short_problem_and_notice_are_not_sent() -> None:
    assert messages(lambda now_s: [HOST] * (now_s <= 20) + [problem(Kind.NO_OTHER_COPY)], 1000) == []


def test_problem_that_keeps_returning_is_sent_once() -> None:
    assert messages(lambda now_s: [HOST] * (now_s % 40 == 0), 1000) == [(40, 1, 0)]
    site = problem(Kind.SITE_FAILING)
    assert messages(lambda now_s: [site] * (now_s % 900 == 0), 9000) == [(900, 1, 0)]


def test_warnings_and_services_wait_and_changes_are_batched() -> None:
    slow = [problem(Kind.SERVICE_DOWN), problem(Kind.BACKUP_LATE)]
    assert messages(lambda _: slow, 1000) == [(600, 2, 0)]
    hosts = [problem(Kind.HOST_UNREACHABLE, f"n{number}") for number in range(4)]
    assert messages(lambda now_s: hosts[: 1 + now_s // 10], 200) == [(30, 1, 0), (60, 3, 0)]


def test_new_sender_waits_before_it_resolves_a_problem() -> None:
    sent = Delivery(sent={HOST.key: ""}, messages=1, attempt_unix_s=-1000)
    assert messages(lambda now_s: [HOST] * (now_s >= 30), 200, sent) == []


def test_failing_receiver_is_retried_with_growing_pauses_but_not_about_itself() -> None:
    attempts = messages(lambda _: [problem(Kind.RECEIVER_FAILING)], 1000, Delivery(attempt_unix_s=-1000), "refused")
    assert attempts == [(now_s, 0, 0) for now_s in (0, 10, 20, 50, 110, 230, 530, 830)]


def test_record_from_a_clock_that_was_ahead_does_not_stop_messages() -> None:
    assert messages(lambda _: [HOST], 100, Delivery(messages=1, attempt_unix_s=1e6)) == [(30, 1, 0)]


def test_failing_workloads_do_not_displace_a_fault_of_the_cluster() -> None:
    services = [problem(Kind.SERVICE_DOWN, str(number), "ana") for number in range(SENT_MAX + 5)]
    assert messages(lambda now_s: services + [HOST] * (now_s >= 610), 660) == [(600, SENT_MAX, 0), (640, 1, 0)]


def test_problems_of_both_sides_of_a_partition_are_remembered() -> None:
    records = [Delivery(sent={"a": ""}, messages=3), Delivery(sent={"b": ""}, messages=2, failures=4, error="old")]
    assert merged(records) == Delivery(sent={"a": "", "b": ""}, messages=3)
