"""Jobs that only keep nodes for somebody: `salloc`'s, and those that `srun` makes where there is none.

What runs in one is `srun --hold`. It ends with its keeper, a session of ours, so that nothing is kept for who is gone.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from node.base.client.api_client import Agents
from node.base.errors import AgentUnreachable, ApiProblem, ClientError, NodeError
from node.cli.commands.wait import may_pass
from node.cli.exec_session import ExecSession
from node.cli.umask import own_umask
from node.slurm.commands.agent_client import patiently
from node.slurm.commands.submission import Ask, on_enough_nodes, submit, submit_line
from node.slurm.host_files import with_hosts_of_files
from node.slurm.option_parser import OptionError, Parsed, Table, refuse
from node.slurm.request import Submission, job_body
from node.slurm.sbatch_options import from_environment
from node.slurm.steps import PROGRAM, Allocation
from node.slurm.submission_messages import NotTaken, expected_start

HOLD = f"#!/bin/sh\nexec {PROGRAM} --hold\n"
KEEP = "#!/bin/sh\nexec sleep infinity\n"
"""Until its time limit, or until it is cancelled."""
TELL = r"cat /proc/$$/environ; printf '\0'"
"""A shell's own variables, as it was given them, and an empty one."""
KEEPER = ["/bin/sh", "-c", f"{TELL}; exec {PROGRAM} --keep"]
Output = Iterator[tuple[bytes, bytes, int | None]]
FAILED = {"srun": "Unable to allocate resources", "salloc": "Job submit/allocate failed"}
AT_ONCE_S = 2.0
"""What `--immediate` without a number leaves for finding nodes, and for starting there."""
LOOK_S = 0.03
LOOK_S_MAX = 2.0
SAY_AFTER_S = 1.0
END_WAIT_S = 5
KEPT_S = 120
"""Nodes are given back so long after whoever asked for them is gone without a word."""
ENDS_WAIT = (signal.SIGTERM, signal.SIGHUP)
"""As Ctrl-C does, so that no job is left that nobody waits for."""


class Wanted(NamedTuple):
    """The nodes that somebody wants."""

    program: str
    options: Mapping[str, str]
    submission: Submission

    def ask_for(self, ask: Ask, send: Callable[[dict[str, Any]], int]) -> int:
        """Send the job that they are, with as many nodes as its tasks need. NotTaken, InvalidValue."""
        return on_enough_nodes(ask, self.options, lambda options: send(job_body(options, self.submission)))


def wanted(program: str, parsed: Parsed, table: Table, name: str, text: str = HOLD) -> Wanted:
    """Return what is asked for; OptionError."""
    for told in refuse(parsed, table):
        if "verbose" in parsed:
            print(f"{program}: {told}", file=sys.stderr)
    options = {**from_environment(program.upper(), table, os.environ), **parsed.values, "output": "/dev/null"}
    for of_step in ("error", "input", "open-mode"):
        options.pop(of_step, None)
    own = Submission(
        text=text, name=name, directory=os.getcwd(), umask=own_umask(), environment=dict(os.environ), line=submit_line()
    )
    return Wanted(program, with_hosts_of_files(options), own)


def told_start(agents: Agents, nodes: Wanted) -> int:
    """Say when and where a job would start, as tools read it (`--test-only`)."""
    ask = asking(agents)

    def tell(body: dict[str, Any]) -> int:
        print(f"{nodes.program}: {expected_start(body, ask('POST', '/v1/jobs?test_only=1', body))}", file=sys.stderr)
        return 0

    return nodes.ask_for(ask, tell)


def asking(agents: Agents) -> Ask:
    return lambda *request: patiently(lambda: agents.request(*request).json(), request[0])


def at_once(parsed: Parsed) -> float | None:
    """Return how long to wait for nodes (`--immediate`), None for as long as it takes. OptionError."""
    if "immediate" not in parsed:
        return None
    text = parsed.get("immediate") or "0"
    if not text.isdecimal():
        raise OptionError(f"error: Invalid --immediate specification: {text}, expected seconds")
    return max(AT_ONCE_S, float(text))


class NewAllocation:
    """A job of ours; `end` it on every way out."""

    def __init__(
        self,
        agents: Agents,
        nodes: Wanted,
        *,
        quiet: bool,
        kept: bool = True,
        within_s: float | None = None,
    ) -> None:
        """Returns once its nodes are there; NotTaken, ClientError, or KeyboardInterrupt with nothing left."""
        self._agents = agents
        self._keeper: ExecSession | None = None
        self._ending = threading.Event()
        self.revoked = threading.Event()
        """Set when its nodes are gone before they are given back."""
        ask, program = asking(agents), nodes.program
        self.job = nodes.ask_for(ask, lambda body: submit(ask, body, FAILED[program]))
        before = {number: signal.signal(number, signal.default_int_handler) for number in ENDS_WAIT}
        try:
            self._wait(program, quiet, within_s)
            if kept:
                self._keeper = ExecSession(agents, self.job, {"argv": KEEPER, "idle_s": KEPT_S})
                output = self._keeper.output()
                self.allocation = _allocation(self.job, output)
                threading.Thread(target=self._stay, args=(output,), daemon=True).start()
            else:
                self.allocation = read_allocation(agents, self.job)
        except BaseException:
            with suppress(ClientError):
                agents.delete(f"/v1/jobs/{self.job}")
            raise
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def _wait(self, program: str, quiet: bool, within_s: float | None) -> None:
        began_s, pause_s, told = time.monotonic(), LOOK_S, False
        answered_s = began_s
        while True:
            try:
                job = self._agents.get(f"/v1/jobs/{self.job}").json()
                answered_s = time.monotonic()
            except (AgentUnreachable, ApiProblem) as error:
                if not may_pass(error, answered_s):
                    raise
                time.sleep(pause_s)
                continue
            if job["state"] not in ("pending", "running"):
                why = job["tasks"][0]["reason"] if job["tasks"] else job["state"]
                raise NodeError(f"Job allocation {self.job} has been revoked: {why}")
            if all(task["state"] == "running" for task in job["tasks"]):
                break
            if within_s is not None and time.monotonic() - began_s > within_s:
                raise NotTaken("Unable to allocate resources: Requested nodes are busy")
            if not told and not quiet and time.monotonic() - began_s > SAY_AFTER_S:
                print(f"{program}: job {self.job} queued and waiting for resources", file=sys.stderr, flush=True)
                told = True
            time.sleep(pause_s)
            pause_s = min(LOOK_S_MAX, pause_s * 1.5)
        if told:
            print(f"{program}: job {self.job} has been allocated resources", file=sys.stderr, flush=True)

    def _stay(self, output: Output) -> None:
        """Hear the keeper out, for one whose client asks for nothing is ended."""
        with suppress(ClientError):
            for _ in output:
                pass
        if not self._ending.is_set():
            self.revoked.set()

    def end(self, code: int) -> None:
        """Give the nodes back; the job ends with this exit code."""
        self._ending.set()
        keeper, told = self._keeper, [b"%d\n" % code]
        try:
            if keeper is not None:
                keeper.feed(lambda _: told.pop() if told else b"").join()
                self._agents.get(f"/v1/jobs/{self.job}", wait_s=END_WAIT_S)
        except (ClientError, KeyboardInterrupt):
            with suppress(ClientError):
                self._agents.delete(f"/v1/jobs/{self.job}")


def read_allocation(agents: Agents, job: int, task: int = 0) -> Allocation:
    """Return a running job as it sees itself; ClientError, NodeError."""
    try:
        session = ExecSession(agents, job, {"argv": ["/bin/sh", "-c", TELL], "task": task})
    except ApiProblem as problem:
        raise NodeError(f"Unable to confirm allocation for job {job}: {problem}") from None
    try:
        return _allocation(job, session.output())
    finally:
        session.close()


def _allocation(job: int, output: Output) -> Allocation:
    """Read what TELL tells; more may follow."""
    told = b""
    for out, _, _ in output:
        told += out
        if told.endswith(b"\0\0"):
            break
    text = told.decode("utf-8", "surrogateescape")
    variables = dict(each.partition("=")[::2] for each in text.split("\0") if each)
    if "SLURM_JOB_ID" not in variables:
        raise NodeError(f"Cannot start steps in job {job}: it does not run a batch script.")
    return Allocation.read(variables)
