"""Wait for the parts of a step, and pass signals, Ctrl-C and the time limit on to them.

Each part's launcher decides which processes receive a signal (srun_signals.h).
"""

import queue
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf

from fofoca_cli.slurm.commands.step_marks import REQUEST_STATUS, REQUEST_STOP, REQUEST_WAIT_EXPIRED
from fofoca_cli.slurm.commands.step_output import FIRST_EXIT, OOM_RULED_OUT, USAGE
from fofoca_cli.slurm.commands.step_parts import FORWARDED_SIGNALS, StepPart, print_messages
from fofoca_cli.slurm.commands.step_usage import UNKNOWN_USAGE, StepUsage, total_usage
from fofoca_cli.slurm.options.option_parser import ParsedOptions
from fofoca_cli.slurm.options.steps import kills_on_bad_exit

ABORT_S = 1.0
"""Pressing Ctrl-C twice within this time aborts the step."""
KILL_DELAY_S = 2.0
STOP_DELAY_S = 1.0
"""How long the other nodes of a stopping job have to signal their tasks, which must not get the signal twice."""
GIVE_UP_S = 5.0
"""How long srun waits for the output of killed tasks."""
Action = Callable[[], object]


class _Worker:
    """A thread that runs actions in order, so that an unreachable node or a full pipe delays nothing else."""

    def __init__(self) -> None:
        self.actions: queue.SimpleQueue[Action | None] = queue.SimpleQueue()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        while action := self.actions.get():
            action()


class StepControl:
    """The event loop of a step. Signal handlers and other threads only add actions to its queue."""

    def __init__(self, parsed: ParsedOptions) -> None:
        self._kills_on_failure = kills_on_bad_exit(parsed)
        self._quits_on_interrupt = "quit-on-interrupt" in parsed
        self._prints_status = "disable-status" not in parsed
        self._is_quiet = "quiet" in parsed
        self._wait_s = int(parsed.get("wait")) if parsed.get("wait").isdecimal() else 0
        self._has_task_exited = False
        self._actions: queue.SimpleQueue[Action] = queue.SimpleQueue()
        self._workers: dict[StepPart | None, _Worker] = defaultdict(_Worker)
        """The worker of each part, and under None the one that prints messages."""
        self._running: set[StepPart] = set()
        self._killed: set[StepPart] = set()
        self._killed_without_oom: set[StepPart] = set()
        self._usages: dict[StepPart, StepUsage | None] = {}
        self._code = 0
        self._interrupted_s = -inf
        self._step_id = ""
        self._first_node = ""

    @property
    def oom_ruled_out(self) -> bool:
        """Whether tasks were killed, but none for lack of memory."""
        return bool(self._killed) and self._killed <= self._killed_without_oom

    @property
    def usage(self) -> StepUsage:
        """The usage of the whole step. It is unknown if a part has not reported its own."""
        reported = [usage for usage in self._usages.values() if usage is not None]
        return total_usage(reported) if reported and len(reported) == len(self._usages) else UNKNOWN_USAGE

    def on_claim_event(self, event: str) -> None:
        """Handle an event of the step's claim. Any thread may call this."""
        kind, _, number = event.partition(" ")
        if kind == "timeout":
            self._actions.put(self._on_time_limit)
        elif kind == "signal":
            self._actions.put(partial(self._signal, int(number)))
        elif kind == "ending":
            self._actions.put(self._on_job_ending)
            if not self._is_quiet:  # The loop may have ended already.
                print_messages(["Job step aborted: its job is being stopped"])

    def wait(self, parts: Sequence[StepPart], step_id: str, first_node: str) -> int:
        """Launch the parts and return their highest exit code. Call this on the main thread."""
        self._running = set(parts)
        self._usages = dict.fromkeys(parts)
        self._step_id = step_id
        self._first_node = first_node
        handlers = {number: signal.signal(number, self._on_signal) for number in FORWARDED_SIGNALS}
        try:
            for part in parts:
                part.on_event = partial(self._on_part_event, part)
                part.launch()
                threading.Thread(target=self._wait_for_part, args=(part,), daemon=True).start()
            while self._running:
                with suppress(queue.Empty):  # A signal that another thread receives does not interrupt the wait.
                    self._actions.get(timeout=ABORT_S / 2)()
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
        for worker in self._workers.values():
            worker.actions.put(None)
        if None in self._workers:
            self._workers[None].thread.join(GIVE_UP_S)
        return self._code

    def _wait_for_part(self, part: StepPart) -> None:
        code = 1
        try:
            code = part.wait()
        finally:
            part.input.close()
            self._actions.put(partial(self._on_part_exit, part, code))

    def _on_part_event(self, part: StepPart, event: str) -> None:
        if event == FIRST_EXIT:
            self._actions.put(self._on_task_exit)
        elif event.startswith(USAGE):
            self._usages[part] = StepUsage.parse(event.removeprefix(USAGE))
        elif event == OOM_RULED_OUT:
            self._actions.put(partial(self._killed_without_oom.add, part))

    def _on_task_exit(self) -> None:
        if self._wait_s and not self._has_task_exited:
            self._after(min(self._wait_s, threading.TIMEOUT_MAX), self._on_wait_expired)
        self._has_task_exited = True

    def _on_wait_expired(self) -> None:
        # The launcher of an older release takes no requests.
        self._for_each_part(lambda part: part.request(REQUEST_WAIT_EXPIRED) or part.signal(signal.SIGTERM))

    def _on_part_exit(self, part: StepPart, code: int) -> None:
        self._running.discard(part)
        self._on_task_exit()
        self._code = max(self._code, code if code >= 0 else 128 - code)
        if code in (-signal.SIGKILL, 128 + signal.SIGKILL):
            self._killed.add(part)
        if code and self._kills_on_failure:
            self._for_each_part(lambda other: other.signal(signal.SIGTERM))

    def _on_signal(self, number: int, _frame: object) -> None:
        self._actions.put(self._on_interrupt if number == signal.SIGINT else partial(self._signal, number))

    def _on_interrupt(self) -> None:
        """Handle Ctrl-C. srun_tasks.c does the same for a step on its own node."""
        aborts = self._quits_on_interrupt or time.monotonic() - self._interrupted_s < ABORT_S
        self._interrupted_s = time.monotonic()
        sending = f"sending Ctrl-C to StepId={self._step_id}"
        if aborts:
            self._print(sending, "forcing job termination")
            self._signal(signal.SIGKILL)
        elif self._prints_status:
            self._print("interrupt (one more within 1 sec to abort)")
            self._for_each_part(lambda part: part.request(REQUEST_STATUS))
        else:
            self._print(sending)
            self._signal(signal.SIGINT)

    def _on_time_limit(self) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%S")
        self._print(f"error: *** STEP {self._step_id} ON {self._first_node} CANCELLED AT {now} DUE TO TIME LIMIT ***")
        self._code = max(self._code, 1)  # The tasks can handle the signal, and exit with 0.
        self._for_each_part(lambda part: part.signal(signal.SIGTERM))
        self._after(KILL_DELAY_S, partial(self._for_each_part, StepPart.kill))

    def _on_job_ending(self) -> None:
        for part in self._running:
            part.stop_waiting_for_node()
        # A preemption or a requeue stops only the script's node, and the other nodes after the script has exited.
        self._after(STOP_DELAY_S, partial(self._for_each_part, lambda part: part.request(REQUEST_STOP)))

    def _signal(self, number: int) -> None:
        if number == signal.SIGKILL:
            self._for_each_part(StepPart.kill)
            self._after(GIVE_UP_S, self._give_up)
        elif number == signal.SIGTERM:
            self._for_each_part(StepPart.terminate)
        else:
            self._for_each_part(lambda part: part.signal(number))

    def _give_up(self) -> None:
        self._code = max(self._code, 128 + signal.SIGKILL)
        self._running.clear()

    def _for_each_part(self, action: Callable[[StepPart], object]) -> None:
        for part in self._running:
            self._workers[part].actions.put(partial(action, part))

    def _print(self, *lines: str) -> None:
        self._workers[None].actions.put(partial(print_messages, lines))

    def _after(self, delay_s: float, action: Action) -> None:
        timer = threading.Timer(delay_s, self._actions.put, (action,))
        timer.daemon = True
        timer.start()
