"""The `fofoca` command.

Start reading at `grammar.py`, which has the table of commands. The commands are in `commands/`, and each is imported
only when it is used. `output.py` prints tables and JSON, and `error_handling.py` converts errors into a message and an
exit code. `quick.py` runs the most frequently polled commands without loading click.

Commands must start quickly. Import heavy modules, such as rich, trio and the agent, with `lazy import`.
"""

import atexit
import gc
import os
import sys
from typing import NoReturn

from fofoca.local_system import IS_LINUX
from fofoca_cli.support import repeated_commands
lazy from fofoca_cli import error_handling
lazy from fofoca_cli.base.running_release import retain_modules
lazy from fofoca_cli.program import run
lazy from fofoca_cli.quick import find_quick_command

SHORT_COMMANDS = (
    "cancel", "create", "explain", "history", "hold", "jobs", "ls", "ps", "queue", "release", "rm", "show", "status",
    "submit", "update", "whoami",
)  # fmt: skip
"""The commands that may run in the command server, with or without `job` before them."""
LONG_OPTIONS = ("--file", "--pip", "--upload")


def main() -> NoReturn:
    repeated_commands.start_server_if_requested()
    try:
        run_command()
    finally:
        repeated_commands.count_command()


def _is_short(args: list[str]) -> bool:
    if any(word.startswith(LONG_OPTIONS) for word in args):
        return False
    match args:
        case ["secret", *_] | ["job", "results", *_]:
            return True
        case ["job", word, *_]:
            return word in SHORT_COMMANDS or word[:1].isdecimal()
        case ["nodes", *options] | ["node", "ls", *options]:
            return options in ([], ["--json"])
        case [word, *_]:
            return word in SHORT_COMMANDS
    return False


def run_command() -> NoReturn:
    """Run the command in `sys.argv`. This is the entry point of the command server's workers."""
    try:
        _import_and_run(sys.argv[1:])
    except KeyboardInterrupt:  # Ctrl-C can precede the import of `error_handling`.
        if not any(map(os.isatty, range(3))):
            sys.exit(130)
        sys.excepthook = lambda *_: None
        raise


def _import_and_run(args: list[str]) -> NoReturn:
    if not _is_short(args):
        repeated_commands.require_own_process()
    if IS_LINUX:
        retain_modules()
    atexit.register(gc.freeze)  # The collections at exit would take a tenth of a short command's time.
    quick = None if "_FOFOCA_COMPLETE" in os.environ else find_quick_command(args)
    if quick is not None:
        error_handling.run(args, quick)
    run()
