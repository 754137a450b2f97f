"""Run the operator's submission rule in a child process, so that a slow or broken rule cannot stall the agent."""

import subprocess
from collections.abc import Callable, Sequence
from math import inf

import msgspec
import trio

from node.agent.submit_rule_worker import Verdict
from node.base import logs
from node.base.errors import NotPermitted
from node.base.processes import Process, module_command, start_process
from scheduler.model.notice import Notice, NoticeKind
from scheduler.settings.submit_rule import Submission

LOAD_TIMEOUT_S = 10.0
CALL_TIMEOUT_S = 2.0
QUEUE_TIMEOUT_S = 10.0
EVENT_INTERVAL_S = 60.0

log = logs.get("agent")


class RuleFailed(Exception):
    """The rule could not be loaded, raised an error or was too slow."""


class RuleProcess:
    """Passes one submission at a time to the rule. After a failure, the next submission loads the rule again."""

    def __init__(self, name: str, directory: str, node: str, emit: Callable[[Sequence[Notice]], None]) -> None:
        self._name = name
        self._command = module_command("node.agent.submit_rule_worker", name, directory)
        self._node = node
        self._emit = emit
        self._process: Process | None = None
        self._lock = trio.Lock()
        self._failed_s = -inf
        self._next_event_s = -inf

    async def apply(self, submission: Submission) -> Submission | str:
        """Return the changed request or the rule's refusal. Raises NotPermitted if the rule fails."""
        arrived_s = trio.current_time()
        async with self._lock:
            # If every call is slow, each submission would otherwise wait for the timeouts of all earlier ones.
            if self._failed_s < arrived_s + QUEUE_TIMEOUT_S:
                try:
                    return await self._call(submission)
                except (RuleFailed, OSError, trio.BrokenResourceError) as error:
                    self._report(submission, error)
        raise NotPermitted(
            f"Cannot accept the request: the cluster's submission rule has failed on {self._node}. "
            "The error is in that agent's log. Ask an operator to fix the rule.",
            code="rule-failed",
        )

    async def _call(self, submission: Submission) -> Submission | str:
        process = self._process
        self._process = None
        try:
            if process is not None and process.returncode is not None:
                await process.aclose()
                process = None
            if process is None:
                process = await start_process(self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                await self._exchange(process, b"", LOAD_TIMEOUT_S)
            verdict = await self._exchange(process, msgspec.json.encode(submission) + b"\n", CALL_TIMEOUT_S)
            self._process = process
            return verdict.outcome
        finally:
            if process is not None and self._process is None:  # Its next response could belong to this request.
                await process.aclose()

    async def _exchange(self, process: Process, request: bytes, timeout_s: float) -> Verdict:
        assert process.stdin is not None
        assert process.stdout is not None
        line = b""
        with trio.move_on_after(timeout_s) as deadline:
            await process.stdin.send_all(request)
            while not line.endswith(b"\n"):
                chunk = await process.stdout.receive_some()
                if not chunk:
                    raise RuleFailed("The rule's process has exited.")
                line += chunk
        if deadline.cancelled_caught:
            self._failed_s = trio.current_time()
            raise RuleFailed(f"The rule did not finish within {timeout_s:g} s.")
        verdict = msgspec.json.decode(line, type=Verdict)
        if verdict.failure:
            raise RuleFailed(verdict.failure)
        return verdict

    def _report(self, submission: Submission, error: Exception) -> None:
        message = "the submission rule failed, so the request was refused"
        log.error(message, rule=self._name, user=submission.user, error=str(error))
        if trio.current_time() >= self._next_event_s:
            self._next_event_s = trio.current_time() + EVENT_INTERVAL_S
            text = f"the submission rule {self._name} failed and refused a request: see the agent's log"
            self._emit([Notice(NoticeKind.RULE_FAILED, text, node=self._node)])
