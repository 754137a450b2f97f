"""`fofoca port-forward`: connect local ports to the ports of a task, with one exec session for each connection."""

import os
import re
import signal
import socket
import struct
import sys
import threading
import time
from contextlib import suppress
from functools import partial

import click

from fofoca.local_system import IS_WINDOWS
from fofoca.ranks import task_label
from fofoca.transport.agents import Agents
from fofoca_cli.arguments import find_task
from fofoca_cli.names import TASK_OR_SERVICE
from fofoca_cli.support import connect
from fofoca_cli.support.exec_session import RETRY_TIMEOUT_S, ExecSession, retry_while_unreachable
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.errors import ClientError
from node.base.plain_text import printable

CONNECTIONS_MAX = 56
"""A node allows a user 64 sessions, some of which must remain for `fofoca exec`."""
PORT_MAX = 65_535
NO_LINGER = struct.pack("hh" if IS_WINDOWS else "ii", 1, 0)
POLL_INTERVAL_S = 1.0
IDLE_TIMEOUT_S = 300
"""How long a local program may pause its reading before the node closes the connection."""


@click.command("port-forward", short_help="Forward local ports to a running task.")
@click.argument("task", type=TASK_OR_SERVICE, metavar="ID[.INDEX]|SERVICE")
@click.argument("ports", nargs=-1, required=True, metavar="[LOCAL:]PORT...")
@click.option("--address", metavar="IP", default="127.0.0.1", show_default=True, help="Local address to listen on.")
@connect.connection_options
def port_forward(task: str, ports: tuple[str, ...], address: str) -> None:
    """Forward local TCP ports to a task, until you press Ctrl-C or the task finishes.

    The task needs no published port, and its server may listen on localhost only. Every user of this machine can
    connect to the local port. Up to 56 connections are forwarded at a time, and further ones wait.

    \b
    fofoca port-forward notebook 8888
    fofoca port-forward 12001.3 8080:80    local port 8080 to the task's port 80
    fofoca port-forward web :80            any free local port, to one instance
    """
    pairs = [_parse_ports(text) for text in ports]
    agents = connect.agents()
    forwarder = Forwarder(agents, *find_task(agents, task))
    listeners = [(_listen(address, local), remote) for local, remote in pairs]
    forwarder.wait_until_running()
    for listener, remote in listeners:
        host, local, *_ = listener.getsockname()
        endpoint = f"[{host}]:{local}" if ":" in host else f"{host}:{local}"
        print(f"Forwarding {endpoint} to port {remote} of task {forwarder.name}. Press Ctrl-C to stop.", flush=True)
        threading.Thread(target=forwarder.serve, args=(listener, remote), daemon=True).start()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        while True:
            time.sleep(POLL_INTERVAL_S)
            forwarder.wait_until_running()
    finally:
        forwarder.close()


def _parse_ports(text: str) -> tuple[int, int]:
    """Return the local port, which is 0 for any free one, and the task's port."""
    if match := re.fullmatch(r"(?:([0-9]{0,5}):)?([0-9]{1,5})", text):
        remote = int(match[2])
        local = remote if match[1] is None else int(match[1] or 0)
        if local <= PORT_MAX and 0 < remote <= PORT_MAX:
            return local, remote
    raise CommandError(f"{text!r} is not a valid port. Use PORT, LOCAL:PORT or :PORT, with numbers up to {PORT_MAX}.")


def _listen(address: str, port: int) -> socket.socket:
    try:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        return socket.create_server((address, port), family=family, backlog=socket.SOMAXCONN)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
        raise CommandError(
            f"Cannot listen on port {port} of {address}: {reason}. Choose another with LOCAL:PORT, or any with :PORT."
        ) from None


class Forwarder:
    """The connections to one task. Each has a thread that receives, and the session's thread that sends."""

    def __init__(self, agents: Agents, job: int, index: int) -> None:
        self._agents = agents
        self._job = job
        self._index = index
        self.name = f"{job}.{task_label(index)}"
        self._slots = threading.Semaphore(CONNECTIONS_MAX)
        self._sessions: set[ExecSession] = set()

    def wait_until_running(self) -> None:
        """Wait while the task is pending, as it also is between attempts. Raises CommandError if it has finished."""
        has_reported = False
        while True:
            job = retry_while_unreachable(partial(self._agents.get_job, self._selector()), RETRY_TIMEOUT_S).json()
            if not job["tasks"]:
                raise CommandError(f"Job {self._job} has no task {task_label(self._index)}. Select one with ID.INDEX.")
            state = job["tasks"][0]["state"]
            if state == "running":
                return
            if state != "pending":
                raise CommandError(f"Task {self.name} has finished ({state}).", TASK_FAILED)
            if not has_reported:
                print(f"fofoca: Waiting for task {self.name} to start.", file=sys.stderr)
                has_reported = True
            time.sleep(POLL_INTERVAL_S)

    def _selector(self) -> str:
        return f"{self._job}.{self._index}"

    def serve(self, listener: socket.socket, port: int) -> None:
        while True:
            connection, _ = listener.accept()
            self._slots.acquire()
            threading.Thread(target=self._forward, args=(connection, port), daemon=True).start()

    def close(self) -> None:
        for session in list(self._sessions):
            session.close()

    def _forward(self, connection: socket.socket, port: int) -> None:
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._relay(connection, port)
            connection.shutdown(socket.SHUT_RDWR)
        except (ClientError, CommandError) as error:
            print(f"fofoca: Cannot forward to port {port} of task {self.name}: {error}", file=sys.stderr)
            with suppress(OSError):  # A reset keeps the local program from taking partial data for all of it.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
                connection.shutdown(socket.SHUT_RD)
        except OSError:
            pass  # The local program has closed the connection, as browsers often do.
        finally:
            connection.close()
            self._slots.release()

    def _relay(self, connection: socket.socket, port: int) -> None:
        session = ExecSession(self._agents, self._job, {"port": port, "task": self._index, "idle_s": IDLE_TIMEOUT_S})
        self._sessions.add(session)
        try:
            session.feed(connection.recv)
            message = b""
            for data, error_text, exit_code in session.output():
                connection.sendall(data)
                message += error_text
                if exit_code:
                    reason = printable(message.decode(errors="replace").strip()) or "The task has stopped"
                    raise CommandError(f"{reason}. Check that a server in the task listens on this port.")
        finally:
            self._sessions.discard(session)
            session.close()
