"""Perform one health check on a task: run a command in it, open a TCP connection, or send an HTTP request.

Nothing outlives a check's timeout. A command is killed together with all processes that are still its descendants. The
captured output is limited in size. scheduler/executor/task_health.py decides when to check and how to interpret the
result.
"""

import errno
import os
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from node.base.processes import Process, start_process
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.spec import DEFAULT_UMASK
from node.host.process_tree import kill_tree
from node.network.listening_ports import unreachable_port_hint
from scheduler.model.condition import TEXT_MAX
from scheduler.model.spec.health import Health, HttpCheck

HEAD_BYTES_MAX = 8192
"""The first line of an HTTP response must end within this many bytes."""
OUTPUT_BYTES = 4 * TEXT_MAX
"""The number of trailing bytes to keep of a command's output. A character can take four bytes."""
QUIET_S = 0.1
"""How long to wait for more output after a command has exited, because its descendants may keep the pipe open."""


async def probe(runtime: Runtime, container: str, address: str, health: Health) -> str:
    """Check a running task within the check's timeout. Return a description of the failure, or "" on success."""
    with trio.move_on_after(health.timeout_s):
        return await _dispatch(runtime, container, address, health)
    return f"no response within {health.timeout_s:g} s"


def _dispatch(runtime: Runtime, container: str, address: str, health: Health) -> Awaitable[str]:
    if health.command:
        return _probe_command(runtime, container, health.command)
    init_pid = runtime.access.first_process(container)
    if health.http is not None:
        return _probe_port(
            address, health.http.port, lambda stream: _probe_http(stream, address, health.http), init_pid
        )
    return _probe_port(address, health.tcp, check=None, init_pid=init_pid)


async def _probe_port(
    address: str, port: int, check: Callable[[trio.SocketStream], Awaitable[str]] | None, init_pid: int | None
) -> str:
    """Connect to a port and run `check` on the stream, if given.

    If the connection is refused, the network of the process `init_pid` is inspected to find where the task listens.
    """
    try:
        async with await trio.open_tcp_stream(address, port) as stream:
            return await check(stream) if check is not None else ""
    except (OSError, trio.BrokenResourceError) as error:
        reason: BaseException = error.__cause__ or error
        while isinstance(reason, BaseExceptionGroup):  # several connection attempts may have failed
            reason = reason.exceptions[0]
        number = getattr(reason, "errno", None)
        if init_pid and number == errno.ECONNREFUSED:
            hint = unreachable_port_hint(port, Path(f"/proc/{init_pid}/net"))
        else:
            hint = ""
        failure = f"{address}:{port}: {os.strerror(number) if number else reason}"
        return f"{failure}: {hint}" if hint else failure


async def _probe_http(stream: trio.SocketStream, address: str, health: HttpCheck | None) -> str:
    assert health is not None
    host = health.host or (f"[{address}]" if ":" in address else address)
    request = f"GET {health.path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: fofoca-health\r\nConnection: close\r\n\r\n"
    status, text = await request_status(stream, request.encode("ascii"))
    if status is None:
        return f"GET {health.path}: the response is not HTTP: {text[:100]!r}"
    if health.status_min <= status <= health.status_max:
        return ""
    return f"GET {health.path}: status {text[:100]}, expected {health.status_min} to {health.status_max}"


async def request_status(stream: trio.SocketStream, request: bytes) -> tuple[int | None, str]:
    """Send a request, and return the response's status code and status text.

    If the response is not HTTP, return None and its first line. The strict parser in node/base/http/heads.py is not
    used, because an application's health does not depend on well-formed headers.
    """
    await stream.send_all(request)
    head = bytearray()
    while b"\n" not in head and len(head) < HEAD_BYTES_MAX:
        chunk = await stream.receive_some(HEAD_BYTES_MAX)
        if not chunk:
            break
        head += chunk
    line = bytes(head).split(b"\n", 1)[0].decode("latin-1").strip()
    version, _, text = line.partition(" ")
    status = text[:3]
    if not version.startswith("HTTP/") or not (status.isascii() and status.isdigit()):
        return None, line
    return int(status), text


async def _probe_command(runtime: Runtime, container: str, argv: tuple[str, ...]) -> str:
    try:
        attach = runtime.access.attach_command(container)
        process = await start_process(
            [*attach.command, *argv],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=dict(attach.env),
            start_new_session=True,
            close_fds=True,
            umask=DEFAULT_UMASK,
        )
    except (ContainerError, OSError) as error:
        return str(error)
    output = bytearray()
    try:
        await _wait_and_capture(process, output)
    finally:
        if process.returncode is None:
            kill_tree(process.pid)
        with trio.CancelScope(shield=True):
            await process.wait()
            if process.stdout is not None:
                await process.stdout.aclose()
    if process.returncode == 0:
        return ""
    text = bytes(output).decode("utf-8", "replace").strip()
    return f"exit code {process.returncode}{': ' if text else ''}{text}"


async def _wait_and_capture(process: Process, output: bytearray) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_capture_tail, process, output, nursery.cancel_scope)
        await process.wait()
        nursery.cancel_scope.deadline = trio.current_time() + QUIET_S


async def _capture_tail(process: Process, output: bytearray, done: trio.CancelScope) -> None:
    assert process.stdout is not None
    async for chunk in process.stdout:
        output += chunk
        del output[:-OUTPUT_BYTES]
    await process.wait()
    done.cancel()
