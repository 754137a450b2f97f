"""Run the helper job that mounts a volume while the command line copies files from or to it.

The helper runs only as long as an exec session that the client holds open. It therefore exits even if the client is
killed.
"""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager

from node.base.errors import ClientError
from node.cli.interactive import PLACEHOLDER_SCRIPT, SESSION_SCRIPT, wait_until_running
from node.command_support import connect
from node.command_support.exec_session import ExecSession
from scheduler.model.volume_helper import CPU_LIMIT_MILLI, CPU_MILLI, EXPORT_LABEL, IMPORT_LABEL, MEMORY_BYTES

MOUNT_POINT = "/volume"
IDLE_TIMEOUT_S = 60
"""How long the helper continues to run after the last request from its client."""
KEEPALIVE_COMMAND = ("sh", "-c", SESSION_SCRIPT, "sh", "sleep", str(2**31 - 1))


@contextmanager
def interrupt_on_termination() -> Iterator[None]:
    """Handle SIGTERM and SIGHUP like Ctrl-C, so that cleanup runs. A signal that `nohup` ignores stays ignored."""
    numbers = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) != signal.SIG_IGN]
    previous = {each: signal.signal(each, signal.default_int_handler) for each in numbers}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def mounted(name: str, image: str, node: str = "", *, writing: bool = False) -> Iterator[int]:
    """Run a helper job that mounts a volume, yield its ID, and cancel it afterwards.

    With `writing`, no other task starts on the volume in the meantime.
    """
    agents = connect.agents()
    body = {
        "name": f"volume-{name[:40]}",
        "argv": ["sh", "-c", PLACEHOLDER_SCRIPT],
        "image": image,
        "cpu_milli": CPU_MILLI,
        "memory_bytes": MEMORY_BYTES,
        "limit": {"cpu_milli": CPU_LIMIT_MILLI},
        "stop_grace_s": 0,
        "on_lost": "fail",
        "constraints": [f"node={node}"] if node else [],
        "placement": {"labels": [IMPORT_LABEL if writing else EXPORT_LABEL]},
        "files": {"volumes": [{"name": "own", "folder": name, "target": MOUNT_POINT}]},
    }
    job = agents.post("/v1/jobs", body).json()["id"]
    done = threading.Event()
    try:
        wait_until_running(agents, job, explain=True)
        with closing(ExecSession(agents, job, {"argv": KEEPALIVE_COMMAND, "idle_s": IDLE_TIMEOUT_S})) as session:
            threading.Thread(target=_keep_alive, args=(session, done), daemon=True).start()
            try:
                yield job
            finally:
                done.set()
    finally:
        agents.delete(f"/v1/jobs/{job}")


def _keep_alive(session: ExecSession, done: threading.Event) -> None:
    try:
        for _ in session.output():
            if done.is_set():
                return
    except ClientError as error:
        if not done.is_set():
            print(f"fofoca: Lost contact with the volume's helper job: {error}", file=sys.stderr)
