"""Makes one health check of a task: a command inside it, a TCP connection or an HTTP request to it.

Owns the processes and connections of one check, its time-out and the bound of what is kept of its output. Nothing of a
check outlives its time-out: a command is killed with all it started, as far as that is still below it. Knows neither
when to look nor what an outcome means (scheduler/executor/task_health.py).
"""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from node.base.host.process_tree import kill_tree
from node.containers.network.listening_ports import unreachable_port_hint
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.spec import DEFAULT_UMASK
from scheduler.model.condition import TEXT_MAX
from scheduler.model.spec.health import Health, HttpCheck

HEAD_BYTES_MAX = 8192
"""The first line of an HTTP response must end within this many bytes."""
OUTPUT_BYTES = 4 * TEXT_MAX
"""Kept of a command's output, its end; a character may have four bytes."""
QUIET_S = 0.1
"""How long to wait for more output after a command has ended, because processes that it started may keep it open."""


async def probe(runtime: Runtime, container: str, address: str, health: Health) -> str:
    """Return what is wrong with a task that runs; "" when nothing is. Takes no longer than its time-out."""
    with trio.move_on_after(health.timeout_s):
        return await _dispatch(runtime, container, address, health)
    return f"no response within {health.timeout_s:g} s"


def _dispatch(runtime: Runtime, container: str, address: str, health: Health) -> Awaitable[str]:
    if health.command:
        return _probe_command(runtime, container, health.command)
    init_pid = runtime.first_process(container)
    if health.http is not None:
        return _probe_port(
            address, health.http.port, lambda stream: _probe_http(stream, address, health.http), init_pid
        )
    return _probe_port(address, health.tcp, None, init_pid)


async def _probe_port(
    address: str, port: int, check: Callable[[trio.SocketStream], Awaitable[str]] | None, init_pid: int | None
) -> str:
    """`first`: a process of the task's, whose network shows where it listens."""
    try:
        async with await trio.open_tcp_stream(address, port) as stream:
            return await check(stream) if check is not None else ""
    except (OSError, trio.BrokenResourceError) as error:
        reason: BaseException = error.__cause__ or error
        while isinstance(reason, BaseExceptionGroup):  # an address may have been tried in several ways
            reason = reason.exceptions[0]
        number = getattr(reason, "errno", None)
        hint = (
            unreachable_port_hint(port, Path(f"/proc/{init_pid}/net"))
            if init_pid and number == errno.ECONNREFUSED
            else ""
        )
        return f"{address}:{port}: {os.strerror(number) if number else reason}{hint and f': {hint}'}"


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
    """Send a request; return the answer's status with its text, or None with the first line of what is no HTTP.

    Not by node/base/http/heads.py: whether an application is well does not depend on how strictly it writes its fields.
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
        attach = runtime.attach_command(container)
        process = await trio.lowlevel.open_process(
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


async def _wait_and_capture(process: trio.Process, output: bytearray) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_capture_tail, process, output, nursery.cancel_scope)
        await process.wait()
        nursery.cancel_scope.deadline = trio.current_time() + QUIET_S


async def _capture_tail(process: trio.Process, output: bytearray, done: trio.CancelScope) -> None:
    assert process.stdout is not None
    async for chunk in process.stdout:
        output += chunk
        del output[:-OUTPUT_BYTES]
    await process.wait()
    done.cancel()
