"""Start a command server that inherits this command's context and limits, but none of its open files."""

import os
import resource
import signal
import socket
import subprocess
import sys

from fofoca_cli.support.server.context import oldest_equal_ancestor
from node.host.pidfds import open_pidfd
lazy from node.host.agent_limits import read_agent_limits

SOCKET_PREFIX = "\0fofoca-commands-"
MEMORY_BYTES_MIN = 1 << 30
"""The server needs about 25 MiB, which must be a negligible part of any limit."""
LIMITS_MIN = {
    resource.RLIMIT_AS: MEMORY_BYTES_MIN,
    resource.RLIMIT_DATA: MEMORY_BYTES_MIN,
    resource.RLIMIT_NPROC: 256,
    resource.RLIMIT_NOFILE: 512,
}
PROGRAM = "import sys; sys.path[:] = sys.argv[3:]; from fofoca_cli.support.server.serve import main; main()"


def start_server(*, is_forced: bool) -> str | None:
    """Return the name of a new server, or None if none should run here. Raises OSError.

    The socket accepts connections immediately, although the server is still importing the commands.
    """
    owner = oldest_equal_ancestor()
    if owner == os.getpid() or _has_tight_limits() or not (is_forced or _has_spare_memory()):
        return None
    name = os.urandom(8).hex()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(SOCKET_PREFIX + name)
        descriptors = (listener.fileno(), open_pidfd(owner))
        try:
            subprocess.Popen(
                [sys.executable, "-IS", "-c", PROGRAM, *map(str, descriptors), *sys.path],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env=_original_environment(),
                pass_fds=descriptors,
                start_new_session=True,
                preexec_fn=lambda: _prepare_server(listener),
            )
        except subprocess.SubprocessError:
            return None  # A security policy forbids listening.
    return name


def _prepare_server(listener: socket.socket) -> None:
    listener.listen()  # Launchers check the process that has made this call.
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _original_environment() -> dict[bytes, bytes]:
    """Return the caller's variables, without Python's change to LC_CTYPE (PEP 538) and without the ticket."""
    with open("/proc/self/environ", "rb") as file:
        entries = [entry.partition(b"=") for entry in file.read().split(b"\0")]
    return {name: value for name, _, value in entries if name and name in os.environb}


def _has_tight_limits() -> bool:
    for kind, minimum in LIMITS_MIN.items():
        soft_limit, _ = resource.getrlimit(kind)
        if soft_limit < minimum:
            return True
    return False


def _has_spare_memory() -> bool:
    # A job's container need not show its cgroup.
    job_mb = int(os.environ.get("SLURM_MEM_PER_NODE", 0))
    job_mb = job_mb or int(os.environ.get("SLURM_MEM_PER_CPU", 0)) * int(os.environ.get("SLURM_CPUS_ON_NODE", 1))
    is_in_job = "FOFOCA_JOB_ID" in os.environ
    if is_in_job and "SLURM_STEP_ID" in os.environ:
        return False  # Each of a job's many tasks could start a server.
    if is_in_job and job_mb:
        return job_mb << 20 >= MEMORY_BYTES_MIN
    limit_bytes = read_agent_limits().memory_bytes
    if limit_bytes is None:
        return not is_in_job
    return limit_bytes >= MEMORY_BYTES_MIN
