"""Wait for a job to finish, and retry while its home node restarts."""

import time
from contextlib import suppress

from fofoca.documents import JobDocument
from fofoca.transport.agents import Agents
from node.base.errors import AgentUnreachable, ApiProblem
lazy from fofoca.failover import add_other_addresses

FINAL_STATES = frozenset({"succeeded", "failed", "cancelled", "lost"})
LONG_POLL_S = 30.0  # how long the node may hold one request
SHORT_WAIT_S = 2.0  # how long to wait before looking up the addresses of the other nodes
READ_MARGIN_S = 10.0
RETRY_S = 0.3
UNAVAILABLE = 503
UNREACHABLE_S_MAX = 120.0  # how long to retry an unreachable home node when there is no timeout


def wait_for(
    agents: Agents, job_id: int, deadline: float | None, *, known: bool = False, reruns: int | None = None
) -> JobDocument | None:
    """Wait for a job to finish and return it, or return None at the deadline.

    If `known` is true, the job is known to exist, and restarts of its home node are tolerated from the start. Otherwise
    an agent must accept the first request.
    """
    began_at = time.monotonic()
    last_response_at = began_at if known else None
    needs_fallbacks = len(agents.addresses) == 1 and bool(agents.addresses[0].host)
    while True:
        if deadline is None:
            wait_s = LONG_POLL_S
        else:
            wait_s = max(0.0, min(LONG_POLL_S, deadline - time.monotonic()))
        if last_response_at is None:
            wait_s = 0.0
        elif needs_fallbacks:
            wait_s = min(wait_s, SHORT_WAIT_S)
        try:
            response = agents.get_job(
                job_id, read_timeout_s=wait_s + READ_MARGIN_S, wait_s=round(wait_s, 3), reruns=reruns
            )
            last_response_at = time.monotonic()
            job: JobDocument = response.json()
            if job["state"] in FINAL_STATES:
                return job
            if wait_s and needs_fallbacks:  # The node may sleep during a long wait.
                needs_fallbacks = False
                with suppress(ApiProblem):  # The wait then continues with the address that it has.
                    add_other_addresses(agents)
        except (AgentUnreachable, ApiProblem) as error:
            no_response = isinstance(error, AgentUnreachable) and error.is_unresponsive
            if not is_retryable(error, last_response_at or (began_at if no_response else None)):
                raise
            time.sleep(RETRY_S)
        if deadline is not None and time.monotonic() >= deadline:
            return None


def is_retryable(error: AgentUnreachable | ApiProblem, last_response_at: float | None) -> bool:
    """Return whether the error may be caused by an agent restart and should be retried.

    `last_response_at` is the monotonic time of the last response, or None if there was none.
    """
    if isinstance(error, ApiProblem) and error.status != UNAVAILABLE:
        return False
    if last_response_at is None:
        return isinstance(error, ApiProblem)
    return time.monotonic() - last_response_at < UNREACHABLE_S_MAX
