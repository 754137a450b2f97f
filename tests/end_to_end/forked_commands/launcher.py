"""Run `fofoca` commands through this process's own `server.py`, which starts at the first command."""

import atexit
import os
import socket
import subprocess
import sys
from functools import cache
from pathlib import Path

DIRECTORY = Path(__file__).parent
INTERPRETER_VARIABLES = ("PYTHON", "LANG", "LC_", "LD_")
"""The prefixes of the variables that take effect only when the interpreter starts."""
DAEMON_COMMANDS = (["agent"], ["lab", "up"], ["lab", "start"], ["lab", "demo"])
"""These commands start agents, which must inherit nothing from the server."""
SERVER_ENVIRONMENT = dict(os.environ)


def run(command, env, **options):
    """Act like `subprocess.run`. The command gets a new interpreter only if a fork could behave differently."""
    starts_daemon = any(command[1 : len(words) + 1] == words for words in DAEMON_COMMANDS)
    if starts_daemon or _interpreter_settings(env) != _interpreter_settings(SERVER_ENVIRONMENT):
        return subprocess.run(command, env=env, check=False, **options)
    descriptor = _server().fileno()
    client = [sys.executable, "-IS", DIRECTORY / "client.py", str(descriptor)]
    return subprocess.run([*client, *command], env=env, pass_fds=[descriptor], check=False, **options)


def _interpreter_settings(environment):
    return {name: value for name, value in environment.items() if name.startswith(INTERPRETER_VARIABLES)}


@cache
def _server():
    requests, remote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with remote_end:
        # Python sets up its streams for pipes, which the commands have too. The server has its own session, because
        # tests need it to remove their labs after Ctrl-C.
        process = subprocess.Popen(
            [sys.executable, "-P", DIRECTORY / "server.py", str(remote_end.fileno())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd="/",
            env=SERVER_ENVIRONMENT,
            pass_fds=[remote_end.fileno()],
            start_new_session=True,
        )
    atexit.register(process.wait)  # Exit handlers run in reverse order.
    atexit.register(process.kill)
    return requests
