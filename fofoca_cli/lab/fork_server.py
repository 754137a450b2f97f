"""Start the hosts of a large lab by forking one process that has already imported the agent.

Imports are two thirds of the CPU time that an agent needs to start, and all agents of a lab share one machine. A forked
agent is otherwise an ordinary agent in its own process. If it is restarted, it runs from the command line as usual.

    python -m fofoca_cli.lab.fork_server PADDING < COMMANDS

COMMANDS is a JSON list of `host_process.py` command lines. The PID of each host process is printed on its own line. The
lab finds its processes by their command lines, so each process overwrites the inherited one. PADDING makes it long
enough for that.
"""

import ctypes
import gc
import importlib
import json
import os
import runpy
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NoReturn

from fofoca_cli.lab import host_process

PRELOADED = ("node.agent.restarts", "node.api.app")
ARGUMENTS_FIELD = 48
"""The field of /proc/PID/stat with the start address of the command line. The next field has the end address."""
INTERPRETER_WORDS = len(["python", "_fofoca_main.py", "MODULE"])


def _set_command_line(command: list[str]) -> None:
    """Change the command line that /proc and `ps` show for this process."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()  # starts with field 3
    start, end = map(int, fields[ARGUMENTS_FIELD - 3 : ARGUMENTS_FIELD - 1])
    text = b"\0".join(map(os.fsencode, command))[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def exit_with(function: Callable[[], object]) -> NoReturn:
    """Run a function as the main program of a forked process, which must never return to its parent's code."""
    code: object = 1
    try:
        code = function()
    except SystemExit as exit_:
        code = exit_.code
    except BaseException:  # noqa: BLE001 (the interpreter would print it too)
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code if isinstance(code, int) else 0)


def _run_agent(barrier: int, command: list[str]) -> NoReturn:
    """Run an agent's command line in this process, with the same effect as `exec`.

    The agent starts when the pipe `barrier` closes. Agents that join together share their gossip packets.
    """
    _set_command_line(command)
    os.read(barrier, 1)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    sys.argv[1:] = command[INTERPRETER_WORDS:]
    module = command[INTERPRETER_WORDS - 1]
    exit_with(lambda: runpy.run_module(module, run_name="__main__"))


def _start_host(command: list[str], barrier: tuple[int, int]) -> int:
    barrier_read_fd, barrier_write_fd = barrier
    os.close(barrier_write_fd)
    _set_command_line(command)
    return host_process.main(command[INTERPRETER_WORDS:], first_exec=partial(_run_agent, barrier_read_fd))


def main() -> int:
    gc.disable()
    for module in PRELOADED:
        importlib.import_module(module)
    gc.freeze()
    barrier = os.pipe()
    for command in json.load(sys.stdin):
        pid = os.fork()
        if pid == 0:
            exit_with(partial(_start_host, command, barrier))
        _, status = os.waitpid(pid, 0)
        if status != 0:
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
