"""The client of an agent's volume transfers: export, import, move and copy."""

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus

from fofoca.api import Request
from fofoca.documents import TransferBody, TransferDocument
from fofoca.local_system import known_signals
from fofoca.routes import API
from fofoca.transport.agents import Agents, ApiResponse
from fofoca.warning_kinds import relayed
from fofoca_cli import output
from fofoca_cli.error_handling import UNREACHABLE
from fofoca_cli.progress import progress_line
from fofoca_cli.support import connect
from fofoca_cli.support.exec_session import RETRY_S_MAX, RETRY_TIMEOUT_S, UNREACHABLE_STATUSES
from fofoca_cli.support.exit_codes import TASK_FAILED, TEMPORARY_FAILURE, CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.errors import AgentUnreachable, ApiProblem, ClientError
from node.base.plain_text import printable

CHUNK_BYTES = 1 << 20
KEEPALIVE_S = 15.0
PROGRESS_S = 10.0
"""The interval between progress messages if stderr is not a terminal."""


@contextmanager
def interrupt_on_termination() -> Iterator[None]:
    """Handle SIGTERM and SIGHUP like Ctrl-C, so that cleanup runs. A signal that `nohup` ignores stays ignored."""
    numbers = [number for number in known_signals("TERM", "HUP") if signal.getsignal(number) != signal.SIG_IGN]
    previous = {number: signal.signal(number, signal.default_int_handler) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def explain_unreachable(action: str) -> Iterator[None]:
    """Report an unreachable node as a CommandError that names the `action`, such as "export the volume data"."""
    try:
        yield
    except ApiProblem as problem:
        if problem.type != UNREACHABLE:
            raise
        advice = "Run `fofoca volume ls` to see which node has the volume, and whether that node is back."
        raise CommandError(f"Cannot {action}: {str(problem).rstrip('.')}. {advice}", TEMPORARY_FAILURE) from None


class Transfer:
    """A transfer that an agent has started. `action` describes it in messages, as in "export the volume data"."""

    def __init__(self, status: TransferDocument, action: str, report: Callable[[str], None]) -> None:
        self.status = status
        self.node = status["node"]
        self.id = status["id"]
        self._agents = connect.agents()
        self._action = action
        self._report = report

    def receive(self, write: Callable[[bytes], object]) -> None:
        """Pass an export's archive to `write`. Raises CommandError if the archive is incomplete."""
        offset = 0
        while True:
            response = self._post(API.read_node_transfer(self.node, self.id, offset=offset), b"")
            if response.status == HTTPStatus.NO_CONTENT:
                break
            write(response.body)
            offset += len(response.body)
            self._show(offset)
        self.wait()

    def send(self, read: Callable[[int], bytes]) -> None:
        """Send the archive that `read` returns to an import. Raises CommandError if it cannot be extracted."""
        offset = 0
        is_last = False
        while not is_last and self.status["state"] == "running":
            chunk = bytearray()
            while len(chunk) < CHUNK_BYTES and (block := read(CHUNK_BYTES - len(chunk))):
                chunk += block
            # Repeat the chunk until the agent's byte count shows that it was accepted.
            while chunk and self.status["bytes"] == offset and self.status["state"] == "running":
                request = API.write_node_transfer(self.node, self.id, offset=offset)
                self.status = self._post(request, bytes(chunk)).json()
            offset += len(chunk)
            is_last = len(chunk) < CHUNK_BYTES
            self._show(offset)
        if self.status["state"] == "running":
            self.status = self._post(API.write_node_transfer(self.node, self.id, offset=offset, ended=1), b"").json()
        self.wait()

    def wait(self) -> None:
        """Wait until the transfer has finished. Raises CommandError if it failed."""
        while self.status["state"] == "running":
            self.status = _with_retries(lambda: self._agents.get_node_transfer(self.node, self.id, wait=1)).json()
            self._show(self.status["bytes"])
        if self.status["state"] != "succeeded":
            raise CommandError(f"Cannot {self._action}: {printable(self.status['error']).rstrip('.')}.", TASK_FAILED)

    def _post[Decoded](self, request: Request[Decoded], body: bytes) -> ApiResponse[Decoded]:
        return _with_retries(lambda: self._agents.post_bytes(request, body))

    def _show(self, size_bytes: int) -> None:
        if size_bytes:
            self._report(f"{self.status['volume']}: {output.size(size_bytes)} transferred")
        else:
            self._report("copying")


@contextmanager
def started(name: str, owner: str | None, body: TransferBody) -> Iterator[Transfer]:
    """Start a transfer, and cancel it if the block does not complete it."""
    agents = connect.agents()
    kind = body["kind"]
    action = f"{kind}{' into' if kind == 'import' else ''} the volume {name}"
    with interrupt_on_termination(), explain_unreachable(action), progress_line(PROGRESS_S) as report:
        status = agents.transfer_volume(name, body, owner=owner).json()
        transfer = Transfer(status, action, report)
        done = threading.Event()
        threading.Thread(target=_keep_alive, args=(agents, transfer, done), daemon=True).start()
        try:
            yield transfer
        finally:
            done.set()
            try:
                if transfer.status["state"] == "running":
                    agents.remove_node_transfer(transfer.node, transfer.id)
            except ClientError as error:
                print(f"fofoca: Cannot cancel the transfer, which expires in a minute: {error}", file=sys.stderr)
    for warning in transfer.status["warnings"]:
        print_warning(relayed(f"{name}: {warning}"))


def _keep_alive(agents: Agents, transfer: Transfer, done: threading.Event) -> None:
    """Postpone a transfer's expiry while the command waits for a slow pipe."""
    while not done.wait(KEEPALIVE_S):
        try:
            agents.get_node_transfer(transfer.node, transfer.id)
        except ClientError as error:
            print(f"fofoca: Lost contact with the volume's node: {error}", file=sys.stderr)


def _with_retries[Decoded](request: Callable[[], ApiResponse[Decoded]]) -> ApiResponse[Decoded]:
    deadline_s = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            return request()
        except (AgentUnreachable, ApiProblem) as error:
            is_unreachable = isinstance(error, AgentUnreachable) or error.status in UNREACHABLE_STATUSES
            if not is_unreachable or time.monotonic() > deadline_s:
                raise
        time.sleep(RETRY_S_MAX)
