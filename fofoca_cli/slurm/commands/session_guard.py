"""End the exec sessions of a step or an allocation if its srun is killed.

Sessions survive the restart of an agent, so their nodes would notice the missing client only after ten minutes.
"""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from fofoca.routes import API
from fofoca_cli.slurm.commands.job_containers import step_agents
from fofoca_cli.support.exec_session import ExecSession
from node.base.errors import ClientError

SESSIONS_VARIABLE = "FOFOCA_GUARDED_SESSIONS"
CLAIM_VARIABLE = "FOFOCA_GUARDED_CLAIM"
WAIT_SCRIPT = "trap '' HUP INT QUIT TERM USR1 USR2; read -r line; exec \"$@\""
"""A shell waits for the end of its stdin, because a second interpreter would double the cost of a step."""


@contextmanager
def guarded(sessions: Sequence[ExecSession], claim: ExecSession | None) -> Iterator[None]:
    """Have another process end the sessions and the claim, unless the block closes all of `sessions`."""
    if not sessions:
        yield
        return
    ids = [session.id for session in sessions]
    program = f"import sys; sys.path = {sys.path!r}; from {__name__} import end_sessions; end_sessions()"
    guard = subprocess.Popen(
        ["/bin/sh", "-c", WAIT_SCRIPT, "srun-guard", sys.executable, "-IS", "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={**os.environ, SESSIONS_VARIABLE: " ".join(ids), CLAIM_VARIABLE: claim.id if claim else ""},
        start_new_session=True,
    )
    assert guard.stdin is not None
    with guard.stdin:
        yield
        if all(session.is_closed for session in sessions):
            guard.kill()
            guard.wait()


def end_sessions() -> None:
    agents = step_agents()
    for session in os.environ[SESSIONS_VARIABLE].split():
        with suppress(ClientError):  # The session has ended, or it expires on an unreachable node.
            agents.remove_session(session)
    if claim := os.environ.get(CLAIM_VARIABLE):
        with suppress(ClientError):  # At the end of its input, the claim records that the step was killed.
            agents.post_bytes(API.write_session_input(claim, offset=0, ended=1), b"")
