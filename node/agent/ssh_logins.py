"""Decide for pam_fofoca.c whether a user may log in with SSH, and move the session into the user's job.

pam_fofoca.c describes the protocol. Only root can connect to the socket.
"""

import os
import socket
from array import array
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import trio

from node.api.framework.server import PEER, is_served, open_local_socket
from node.base import logs
from node.containers.allocations.slurm_variables import slurm_job_id
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.runtime import Runtime
from scheduler.model.task import Allocation

log = logs.get("agent")

SOCKET = "ssh.sock"
REQUEST_BYTES_MAX = 512
TIMEOUT_S = 10.0


def job_to_join(running: Iterable[Allocation], uid: int, is_origin: Callable[[str], bool]) -> Allocation | None:
    """Return the task for a user's session. `running` is ordered by start time, and the newest task is chosen.

    A job that also runs on the node where the connection began takes precedence, because some MPI launchers use SSH.
    """
    user_tasks = []
    for allocation in running:
        user = allocation.spec.user
        if user and user.uid == uid and user.name == allocation.owner:
            user_tasks.append(allocation)
    on_origin = [allocation for allocation in user_tasks if any(map(is_origin, allocation.gang_nodes))]
    candidates = on_origin or user_tasks
    return candidates[-1] if candidates else None


class SshLogins:
    """`running` returns the node's running tasks, oldest first. `address_of` returns a node's `host:port`."""

    def __init__(
        self, runtime: Runtime, running: Callable[[], Sequence[Allocation]], address_of: Callable[[str], str | None]
    ) -> None:
        self._runtime = runtime
        self._running = running
        self._address_of = address_of

    async def run(self, directory: Path) -> None:
        """Serve until cancelled."""
        path = directory / SOCKET
        try:
            if is_served(path):
                return
            listener = open_local_socket(path)
        except OSError as error:
            log.warning("cannot listen for SSH logins", path=path, why=str(error))
            return
        try:
            await trio.serve_listeners(self._serve, [listener])
        finally:
            path.unlink(missing_ok=True)

    async def _serve(self, stream: trio.SocketStream) -> None:
        try:
            with trio.fail_after(TIMEOUT_S):
                request = await stream.receive_some(REQUEST_BYTES_MAX)
                verb, uid, origin = request.decode().split(" ", 2)
                pid, _, _ = PEER.unpack(stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER.size))
                text, descriptors = self._decide(int(uid), origin, pid if verb == "join" else None)
                try:
                    if descriptors:
                        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", descriptors))]
                    else:
                        rights = []
                    await stream.socket.sendmsg([b"\0"], rights)
                finally:
                    for descriptor in descriptors:
                        os.close(descriptor)
                await stream.send_all(text.encode())
        except (ValueError, OSError, trio.TooSlowError, trio.BrokenResourceError) as error:
            log.warning("cannot respond to an SSH login", why=repr(error))

    def _decide(self, uid: int, origin: str, pid: int | None) -> tuple[str, list[int]]:
        """Return the response's text and descriptors. The process `pid`, if any, is moved into the job."""

        def is_origin(node: str) -> bool:
            host = (self._address_of(node) or "").rpartition(":")[0].strip("[]")
            return origin == host or origin.partition(".")[0] == node

        allocation = job_to_join(self._running(), uid, is_origin)
        if allocation is None:
            return "no you have no running job on this node.", []
        if pid is None:
            return f"yes {slurm_job_id(allocation)}", []
        try:
            descriptor = self._runtime.access.adopt_process(str(allocation.id), pid)
        except (ContainerError, OSError) as error:
            log.warning("cannot move an SSH session into its job", allocation=str(allocation.id), why=str(error))
            return f"no cannot enter job {slurm_job_id(allocation)}: {error}", []
        log.info("an SSH session joined a job", user=allocation.owner, allocation=str(allocation.id), origin=origin)
        return f"yes {slurm_job_id(allocation)}", [] if descriptor is None else [descriptor]
