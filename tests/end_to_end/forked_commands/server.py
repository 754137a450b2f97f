"""Run each `fofoca` command in a fork of a process that has already imported the commands.

    python server.py DESCRIPTOR

Imports are most of a command's CPU time, and the end-to-end tests run thousands of commands. A forked command is an
ordinary process with the streams, arguments, variables and directory of its `client.py`. The server reads requests
from the socket DESCRIPTOR until that is closed.
"""

import gc
import importlib
import marshal
import os
import pkgutil
import select
import signal
import socket
import sys
import time
from functools import partial

import fofoca_cli
from fofoca_cli import commands
from fofoca_cli.lab.fork_server import exit_with
from node.host import pidfds

PRELOADED = ("fofoca_cli.program", "fofoca_cli.lab.control", "fofoca_cli.lab.administrator", "node.security.tokens")


def run_command(request, streams):
    arguments, variables, directory = request
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(directory)
    os.environb.clear()
    os.environb.update(variables)
    time.tzset()
    sys.argv[:] = arguments
    fofoca_cli.main()


def serve_client(descriptors):
    """Run one command, and send its exit code. Kill it if the client exits first, as it does after a timeout."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    *streams, descriptor = descriptors
    client = socket.socket(fileno=descriptor)
    with client.makefile("rb") as reader:
        request = marshal.load(reader)
    pid = os.fork()
    if pid == 0:
        client.close()
        exit_with(partial(run_command, request, streams))
    ready, _, _ = select.select([client, pidfds.open_pidfd(pid)], [], [])
    if client in ready:
        os.kill(pid, signal.SIGKILL)
    _, status = os.waitpid(pid, 0)
    if client not in ready:
        client.sendall(b"%d" % os.waitstatus_to_exitcode(status))


def main():
    requests = socket.socket(fileno=int(sys.argv[1]))
    for module in pkgutil.iter_modules(commands.__path__, f"{commands.__name__}."):
        importlib.import_module(module.name)
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel then reaps the children.
    while descriptors := socket.recv_fds(requests, 1, 4)[1]:
        if os.fork() == 0:
            requests.close()
            exit_with(partial(serve_client, descriptors))
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    main()
