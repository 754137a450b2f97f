"""Export or import a volume on a node whose release has no transfers, through an ordinary job that mounts the volume.

The job runs only as long as an exec session that the client holds open. It therefore exits even if the client is
killed.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from node.base.errors import ClientError
from node.cli.commands.cp import finish
from node.cli.interactive import PLACEHOLDER_SCRIPT, SESSION_SCRIPT, wait_until_running
from node.cli.volume_transfer import interrupt_on_termination
from node.command_support import connect
from node.command_support.exec_session import ExecSession
from node.command_support.exit_codes import CommandError

MOUNT_POINT = "/volume"
IDLE_TIMEOUT_S = 60
"""How long the helper continues to run after the last request from its client."""
KEEPALIVE_COMMAND = ("sh", "-c", SESSION_SCRIPT, "sh", "sleep", str(2**31 - 1))


def export(name: str, image: str, write: Callable[[bytes], object]) -> None:
    """Pass a volume's archive to `write`."""
    with _session(name, image, "", "get", f"{MOUNT_POINT}/.") as session:
        session.end_input()
        finish(session, write)


def import_(name: str, image: str, node: str, read: Callable[[int], bytes]) -> None:
    """Extract the archive that `read` returns into a volume. Errors of `read` are raised in the calling thread."""
    errors: list[CommandError] = []

    def read_or_end(size: int) -> bytes:
        try:
            return read(size)
        except CommandError as error:
            errors.append(error)
            return b""

    with _session(name, image, node, "put", MOUNT_POINT) as session:
        feeder = session.feed(read_or_end)
        try:
            finish(session, lambda _data: None)
        except CommandError as error:
            reason = str(error).removeprefix(f"{MOUNT_POINT}: ").rstrip(".")
            errors.append(CommandError(f"Cannot import into the volume {name}: {reason}.", error.code))
        else:
            feeder.join()
    if errors:
        raise CommandError(f"{errors[0]} The volume {name} may be incomplete.", errors[0].code)


@contextmanager
def _session(name: str, image: str, node: str, direction: str, path: str) -> Iterator[ExecSession]:
    """Run a job that mounts a volume, yield a session that copies files, and cancel the job afterwards."""
    agents, done = connect.agents(), threading.Event()
    body = {
        "name": f"volume-{name[:40]}",
        "argv": ["sh", "-c", PLACEHOLDER_SCRIPT],
        "image": image,
        "cpu_milli": 10,
        "memory_bytes": 32 << 20,
        "stop_grace_s": 0,
        "on_lost": "fail",
        "constraints": [f"node={node}"] if node else [],
        "files": {"volumes": [{"name": "own", "folder": name, "target": MOUNT_POINT}]},
    }
    with interrupt_on_termination():
        job = agents.submit_job(body).json()["id"]
        try:
            wait_until_running(agents, job, explain=True)
            with (
                closing(ExecSession(agents, job, {"argv": KEEPALIVE_COMMAND, "idle_s": IDLE_TIMEOUT_S})) as keepalive,
                closing(ExecSession(agents, job, {"copy": direction, "path": path, "task": 0})) as session,
            ):
                threading.Thread(target=_keep_alive, args=(keepalive, done), daemon=True).start()
                try:
                    yield session
                finally:
                    done.set()
        finally:
            agents.cancel_job(job)


def _keep_alive(session: ExecSession, done: threading.Event) -> None:
    try:
        for _ in session.output():
            if done.is_set():
                return
    except ClientError as error:
        if not done.is_set():
            print(f"fofoca: Lost contact with the volume's helper job: {error}", file=sys.stderr)
