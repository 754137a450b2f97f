"""The submission rule's child process isolates the agent from the rule's faults."""

import pytest
import trio
import trio.testing

from node.agent import submit_rule
from node.agent.submit_rule import RuleProcess
from node.base.errors import NotPermitted
from scheduler.settings.submit_rule import Submission

pytestmark = pytest.mark.slow

RULE = """
import os
def rule(job):
    print("a debugging line")
    while job.name == "loops":
        pass
    if job.name == "raises":
        1 / 0
    if job.name == "exits":
        os._exit(0)
    if job.name == "refused":
        job.refuse("Not\\ntoday.")
    job.partition = job.name
"""


def submission(name):
    return Submission(
        user="ana",
        partition="",
        account="",
        qos="",
        time_limit_s=None,
        cpus=1,
        memory_bytes=1,
        gpus=0,
        nodes=1,
        name=name,
    )


@pytest.fixture
async def rule(tmp_path):
    (tmp_path / "site.py").write_text(RULE)
    events = []
    process = RuleProcess("site:rule", str(tmp_path), "n1", events.extend)
    process.events = events
    yield process
    if process._process is not None:
        await process._process.aclose()


async def test_failure_refuses_only_its_own_request_and_is_reported_once(rule):
    assert await rule.apply(submission("refused")) == "Not\ntoday."
    for name in ("raises", "exits"):
        with pytest.raises(NotPermitted, match="submission rule has failed on n1"):
            await rule.apply(submission(name))
    assert (await rule.apply(submission("good"))).partition == "good"
    assert [event.kind for event in rule.events] == ["rule.failed"]


async def test_endless_rule_is_stopped_and_its_waiting_requests_are_refused(rule, monkeypatch):
    monkeypatch.setattr(submit_rule, "CALL_TIMEOUT_S", 1.0)
    monkeypatch.setattr(submit_rule, "QUEUE_TIMEOUT_S", 0.0)
    await rule.apply(submission("first"))
    child = rule._process

    async def submit():
        with pytest.raises(NotPermitted):
            await rule.apply(submission("loops"))

    async with trio.open_nursery() as nursery:
        for _ in range(1000):
            nursery.start_soon(submit)
    assert child.returncode is not None
    assert (await rule.apply(submission("good"))).partition == "good"


async def test_request_behind_a_slow_one_is_still_evaluated(rule):
    async def submit_slow():
        with pytest.raises(NotPermitted):
            await rule.apply(submission("loops"))

    await rule.apply(submission("first"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(submit_slow)
        await trio.testing.wait_all_tasks_blocked()
        assert (await rule.apply(submission("good"))).partition == "good"


async def test_cancelled_request_does_not_leave_its_verdict_to_the_next(rule):
    await rule.apply(submission("first"))
    with trio.move_on_after(0.05):
        await rule.apply(submission("loops"))
    assert (await rule.apply(submission("second"))).partition == "second"


async def test_missing_rule_refuses_requests_until_its_file_is_fixed(rule, tmp_path):
    (tmp_path / "site.py").write_text("def rule(")
    with pytest.raises(NotPermitted):
        await rule.apply(submission("good"))
    (tmp_path / "site.py").write_text(RULE)
    assert (await rule.apply(submission("good"))).partition == "good"
