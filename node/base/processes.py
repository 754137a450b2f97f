"""Start the agent's child processes from asynchronous code.

A child's parent-death signal follows the thread that started it, and not the process (see prctl(2)). trio starts
children from pooled threads, which exit when idle and would thus kill a long backup. Here, each child has a thread that
lives as long as the child. A blocking `subprocess.run` has that property already.
"""

import os
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO

import trio
from trio.lowlevel import FdStream

from node.base.affinity import unpinned
from node.base.own_modules import RUN_MODULE

Redirection = int | IO[bytes] | None


def module_command(module: str, *arguments: str) -> tuple[str, ...]:
    """Return the command that runs one of Fofoca's modules in a child that is killed when the agent exits."""
    return ("setpriv", "--pdeathsig", "KILL", *RUN_MODULE, module, *arguments)


def proxy_variables() -> dict[str, str]:
    """Return the agent's proxy settings, for a child that connects to a server outside the cluster."""
    names = ("http_proxy", "https_proxy", "no_proxy")
    return {name: value for name, value in os.environ.items() if name.lower() in names}


class Process:
    """A child process. The caller closes the streams, which exist for each `subprocess.PIPE`."""

    def __init__(self, child: subprocess.Popen[bytes]) -> None:
        self._child = child
        self._exited = trio.Event()
        self.pid = child.pid
        self.stdin = _as_stream(child.stdin)
        self.stdout = _as_stream(child.stdout)
        self.stderr = _as_stream(child.stderr)

    @property
    def returncode(self) -> int | None:
        """The exit code, the negated number of the fatal signal, or None while the process runs."""
        return self._child.poll()

    async def wait(self) -> int:
        await self._exited.wait()
        return self._child.wait()

    def terminate(self) -> None:
        self._child.terminate()

    def kill(self) -> None:
        self._child.kill()

    async def aclose(self) -> None:
        """Kill the process if it still runs, wait for it, and close its streams. Cancellation has no effect."""
        self.kill()
        with trio.CancelScope(shield=True):
            await self.wait()
        for stream in (self.stdin, self.stdout, self.stderr):
            if stream is not None:
                stream.close()

    def _reap(self) -> None:
        self._child.poll()
        self._exited.set()


def _as_stream(pipe: IO[bytes] | None) -> FdStream | None:
    if pipe is None:
        return None
    with pipe:
        return FdStream(os.dup(pipe.fileno()))


def _be_parent(
    spawn: Callable[[], subprocess.Popen[bytes]],
    token: trio.lowlevel.TrioToken,
    report: Callable[[Process | Exception], None],
) -> None:
    """Start a child, and block until it exits."""
    try:
        process = Process(spawn())
    except Exception as error:  # noqa: BLE001 (start_process raises it)
        token.run_sync_soon(report, error)
        return
    token.run_sync_soon(report, process)
    # Only the event loop reaps the child, so that it never signals a reused pid. It may have done so already.
    with suppress(ChildProcessError):
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    with suppress(trio.RunFinishedError):  # The child has outlived the event loop.
        token.run_sync_soon(process._reap)


async def start_process(
    command: Sequence[str | Path],
    *,
    stdin: Redirection = subprocess.DEVNULL,
    stdout: Redirection = None,
    stderr: Redirection = None,
    env: Mapping[str, str] | None = None,
    cwd: str | Path | None = None,
    start_new_session: bool = False,
    close_fds: bool = True,
    pass_fds: Sequence[int] = (),
    umask: int = -1,
) -> Process:
    """Start a program, with the options of `subprocess.Popen`. It may use all cores. Raises OSError."""

    @unpinned()
    def spawn() -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            command,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            env=env,
            cwd=cwd,
            start_new_session=start_new_session,
            close_fds=close_fds,
            pass_fds=pass_fds,
            umask=umask,
        )

    await trio.lowlevel.checkpoint_if_cancelled()
    sender, receiver = trio.open_memory_channel[Process | Exception](1)
    parent = partial(_be_parent, spawn, trio.lowlevel.current_trio_token(), sender.send_nowait)
    trio.lowlevel.start_thread_soon(parent, lambda result: result.unwrap())
    with trio.CancelScope(shield=True):  # A cancellation would leave a child that nobody stops.
        started = await receiver.receive()
    if isinstance(started, Exception):
        raise started
    return started


async def run_process(
    command: Sequence[str | Path],
    *,
    stdin: bytes = b"",
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    stdout_bytes_max: int = 64 << 20,
    stderr_bytes_max: int = 64 << 10,
) -> subprocess.CompletedProcess[bytes]:
    """Run a program, and return its exit code and the end of its output. Cancellation kills it. Raises OSError."""
    input_stream = subprocess.PIPE if stdin else subprocess.DEVNULL
    output_stream = subprocess.PIPE if stdout_bytes_max else subprocess.DEVNULL
    process = await start_process(
        command,
        stdin=input_stream,
        stdout=output_stream,
        stderr=subprocess.PIPE,
        env=env,
        cwd=cwd,
    )
    output = bytearray()
    errors = bytearray()
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_feed, process.stdin, stdin)
            nursery.start_soon(_collect, process.stdout, output, stdout_bytes_max)
            nursery.start_soon(_collect, process.stderr, errors, stderr_bytes_max)
        code = await process.wait()
    finally:
        await process.aclose()
    return subprocess.CompletedProcess(command, code, bytes(output), bytes(errors))


async def _feed(stream: FdStream | None, content: bytes) -> None:
    if stream is None:
        return
    with suppress(trio.BrokenResourceError):  # The exit code shows whether the program needed the rest.
        await stream.send_all(content)
    stream.close()


async def _collect(stream: FdStream | None, tail: bytearray, bytes_max: int) -> None:
    if stream is None:
        return
    async for chunk in stream:
        tail += chunk
        del tail[:-bytes_max]
