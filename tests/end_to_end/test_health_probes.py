"""Test single health probes with real processes and sockets.

A probe reports the failure and never outlives its timeout.
"""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio
import trio.testing

from node.containers.allocations.monitoring.probes import OUTPUT_BYTES, probe
from node.containers.runtime.errors import EnterError
from node.containers.runtime.protocol import AttachCommand
from node.gateway.sites.probe import wait_until_ready
from scheduler.model.spec.health import Health, HttpCheck
from tests.end_to_end.agents import is_running
from tests.end_to_end.command_line import eventually
from tests.node.containers.runtime.fake_runtime import FakeRuntime
from tests.waiting import HANG_S, until_exists

LOOPBACK = "127.0.0.1"


class Host(FakeRuntime):
    """A runtime that runs a container's commands directly on the host."""

    def attach_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        if name == "gone":
            raise EnterError(name, "it does not run (any more)")
        return AttachCommand((), (), (("PATH", os.environ["PATH"]),))


async def command(*argv: str, timeout_s: float = 20.0, container: str = "1.0.1") -> str:
    return await probe(Host(), container, LOOPBACK, Health(command=argv, timeout_s=timeout_s))


async def test_command_probe_is_healthy_on_exit_code_0() -> None:
    assert await command("sh", "-c", "echo fine") == ""
    assert await command("sh", "-c", "echo no; echo disk full >&2; exit 3") == "exit code 3: no\ndisk full"
    assert "No such file" in await command("/no/such/program")
    assert "it does not run" in await command("true", container="gone")


async def test_command_probe_keeps_tail_of_large_output() -> None:
    failure = await command("sh", "-c", "head -c 3000000 /dev/zero | tr '\\0' x; echo last words; exit 1")
    assert len(failure) <= OUTPUT_BYTES + 20
    assert failure.endswith("last words")


async def test_background_process_does_not_block_command_probe(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    try:
        with trio.fail_after(HANG_S):
            assert await command("sh", "-c", f"{until_exists(gate)} & exit 0", timeout_s=2 * HANG_S) == ""
    finally:
        gate.touch()


async def test_timed_out_command_is_killed_with_its_descendants(
    tmp_path: Path, mock_clock: trio.testing.MockClock
) -> None:
    line = f"sleep 300 & echo $! >{tmp_path}/a; sh -c 'sleep 300 & echo $! >{tmp_path}/b; wait' & wait"

    def has_started() -> bool:
        return all(file.exists() and file.read_text() for file in (tmp_path / "a", tmp_path / "b"))

    async def start_clock() -> None:
        await trio.to_thread.run_sync(eventually, "the descendants have started", has_started)
        mock_clock.rate = 1.0

    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_clock)
        assert await command("sh", "-c", line, timeout_s=1.5) == "no response within 1.5 s"
    for name in ("a", "b"):
        pid = int((tmp_path / name).read_text())
        with trio.fail_after(30):
            while is_running(pid):
                await trio.sleep(0.02)


@pytest.fixture
def received() -> list[bytes]:
    return []


def make_handler(
    text: bytes, received: list[bytes], hold: bool = False
) -> Callable[[trio.SocketStream], Awaitable[None]]:
    async def respond(stream: trio.SocketStream) -> None:
        received.append(bytes(await stream.receive_some(4096)))
        for chunk in (text[:7], text[7:]):
            await stream.send_all(chunk)
        if hold:
            await trio.sleep_forever()
        await stream.aclose()

    return respond


async def http(
    text: bytes, received: list[bytes], hold: bool = False, timeout_s: float = 20.0, **fields: object
) -> str:
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, make_handler(text, received, hold), 0)
        port = listeners[0].socket.getsockname()[1]
        check = HttpCheck(port=port, **fields)  # type: ignore[arg-type]
        failure = await probe(Host(), "1.0.1", LOOPBACK, Health(http=check, timeout_s=timeout_s))
        nursery.cancel_scope.cancel()
    return failure


async def test_http_probe_is_healthy_for_status_in_range(received: list[bytes]) -> None:
    assert await http(b"HTTP/1.1 204 No Content\r\n\r\n", received, path="/healthz?x=1", host="web.example") == ""
    assert received[0].startswith(b"GET /healthz?x=1 HTTP/1.1\r\nHost: web.example\r\n")
    failure = await http(b"HTTP/1.1 503 Busy\r\nA: b\r\n\r\n", received)
    assert failure == "GET /: status 503 Busy, expected 200 to 399"
    assert await http(b"HTTP/1.1 503 Busy\r\n\r\n", received, status_min=500, status_max=599) == ""
    assert "the response is not HTTP" in await http(b"SSH-2.0-x\r\n", received)
    assert "the response is not HTTP" in await http(b"x" * 100_000, received, hold=True)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (b"HTTP/1.1 404 Not Found\r\n\r\n", None),
        (b"HTTP/1.0 503 Busy\n\n", "GET /up returned status 503"),
        (b"SSH-2.0-x\r\n", "GET /up got a response that is not HTTP"),
    ],
)
async def test_site_is_ready_once_its_path_responds(received: list[bytes], text: bytes, why: str | None) -> None:
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, make_handler(text, received), 0)
        port = listeners[0].socket.getsockname()[1]
        failure = await wait_until_ready(LOOPBACK, port, "/up", 1.0)
        nursery.cancel_scope.cancel()
    assert received[0] == b"GET /up HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n"
    assert failure == (f"port {port} did not respond within 1 s of the start: {why}" if why else "")


async def test_http_probe_times_out_on_incomplete_response(received: list[bytes]) -> None:
    assert await http(b"HTTP/1.1 2", received, hold=True, timeout_s=0.5) == "no response within 0.5 s"


async def test_tcp_probe_requires_accepted_connection() -> None:
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, make_handler(b"", []), 0)
        port = listeners[0].socket.getsockname()[1]
        assert await probe(Host(), "1.0.1", LOOPBACK, Health(tcp=port)) == ""
        nursery.cancel_scope.cancel()
    assert await probe(Host(), "1.0.1", LOOPBACK, Health(tcp=port)) == f"{LOOPBACK}:{port}: Connection refused"
