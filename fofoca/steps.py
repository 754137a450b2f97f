"""The I/O steps of the client's operations.

An operation is a generator that yields steps and receives their results. It performs no I/O itself, so `Client` and
`AsyncClient` share all request logic, and tests run it in virtual time.
"""

from collections.abc import Callable, Generator
from typing import Any, NamedTuple

from fofoca.api import Request
from fofoca.transport.agents import AgentAddress


class Send(NamedTuple):
    """Send a request to one address. The result is an `ApiResponse`. Raises AgentUnreachable or ApiProblem."""

    address: AgentAddress
    request: Request


class Sleep(NamedTuple):
    """Pause the operation."""

    seconds: float


class Blocking(NamedTuple):
    """Call a function that blocks, such as a file transfer. `AsyncClient` calls it in a thread."""

    function: Callable[[], Any]


Step = Send | Sleep | Blocking
type Operation[Result] = Generator[Step, Any, Result]
