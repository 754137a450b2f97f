"""Send directives to a container's supervisor."""

import math
import signal
from contextlib import suppress

import trio

from node.containers.runtime import supervisor
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.protocol import (
    SIGNAL_TARGETS,
)
from node.containers.runtime.spec import (
    ContainerSpec,
)

DIRECTIVE_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.002


def supervisor_options(spec: ContainerSpec) -> list[tuple[str, object]]:
    """Return the directives that let a supervisor manage and stop a container without the agent."""
    if spec.warn_alone:
        warn_target = "command"
    elif spec.warn_steps:
        warn_target = "steps"
    else:
        warn_target = "all"
    return [
        ("grace_ms", int(spec.stop_grace_s * 1000)),
        ("time_limit_ms", time_limit_ms(spec)),
        ("stop_signal", signal_number(spec.stop_signal)),
        ("warn_signal", signal_number(spec.warn_signal) if spec.warn_signal else 0),
        ("warn_ms", int(spec.warn_s * 1000)),
        ("warn_whom", SIGNAL_TARGETS.index(warn_target)),
        ("log_bytes", spec.log_bytes_max),
        ("output_quota_bytes", spec.output_quota_bytes),
        ("output_lock", spec.output_lock),
        ("terminal", int(spec.terminal)),
        ("stdin_open", int(spec.stdin_open)),
        ("write_lease", spec.write_lease),
    ]


def time_limit_ms(spec: ContainerSpec) -> int:
    return math.ceil((spec.time_limit_s or 0) * 1000)


def signal_number(name: str) -> int:
    if name.startswith("RTMIN+"):
        return signal.SIGRTMIN + int(name.removeprefix("RTMIN+"))
    return signal.Signals[f"SIG{name}"].value


async def send_directive(directory: ContainerDirectory, name: str, text: str) -> bool:
    """Send a directive to the supervisor, and return whether it was accepted.

    The supervisor accepts a directive by removing its file. Otherwise the directive is withdrawn.
    """
    path = directory.path / name
    accepted = True
    directory.write(name, text.encode())
    try:
        with trio.move_on_after(DIRECTIVE_TIMEOUT_S):
            await notify(directory)
            while path.exists() and directory.is_locked():  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL_S)
    finally:
        with suppress(FileNotFoundError):
            path.unlink()
            accepted = False  # The file still existed, so the supervisor had not accepted it.
    return accepted


async def notify(directory: ContainerDirectory) -> None:
    """Make the supervisor read its directives. If it is still starting, wait until it can be signalled."""
    while not supervisor.send_signal(directory, signal.SIGHUP) and directory.is_locked():  # noqa: ASYNC110
        await trio.sleep(POLL_INTERVAL_S)
