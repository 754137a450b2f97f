"""A command that executes its first argument as Python code. It starts as the Slurm commands do."""

import fcntl
import os
import resource
import signal
import sys
import time

from fofoca_cli.support import repeated_commands

EDITION = 1


def server():
    """Return the PID of the command server, or 0 if the command runs directly."""
    return os.getppid() if repeated_commands.decline else 0


def wait():
    print(server(), os.getpid(), flush=True)
    sys.stdin.readline()


def inherited_descriptors():
    numbers = [int(name) for name in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{name}")]
    return [number for number in numbers if not fcntl.fcntl(number, fcntl.F_GETFD)]


def state():
    streams = (sys.stdin, sys.stdout, sys.stderr)
    return {
        "arguments": sys.argv,
        "variables": [pair for pair in os.environ.items() if pair[0] != repeated_commands.MODE_VARIABLE],
        "directory": os.getcwd(),
        "umask": os.umask(0),
        "limits": [resource.getrlimit(kind) for kind in range(16)],
        "niceness": os.nice(0),
        "blocked": signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        "handlers": [signal.getsignal(number) for number in range(1, 32)],
        "streams": [(stream.encoding, stream.errors, stream.line_buffering, stream.seekable()) for stream in streams],
        "descriptors": inherited_descriptors(),
        "zone": time.tzname,
    }


def run_command():
    exec(sys.argv[1])
    return 0


def main():
    repeated_commands.start_server_if_requested()
    run_command()
    repeated_commands.count_command()
