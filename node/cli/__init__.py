"""The command line: `fofoca`.

    program.py    the table of commands
    error_handling.py      what happens with errors: one line, an exit code
    quick.py      the few commands that are asked all the time, started in half the time
    connect.py    which cluster is meant, and how to reach it
    output.py     tables, amounts and JSON on a terminal or in a pipe
    streams.py    escapes control characters in everything that is printed
    commands/     one module a command or family, imported only when it is used

A command that is polled by scripts must start fast, so that modules at this level import only the standard library and
click, and heavy ones (rich, trio, the agent) are imported inside the commands that need them.
"""

from __future__ import annotations

import os
import sys
from typing import NoReturn


def main() -> NoReturn:
    from node.cli.quick import find_quick_command

    args = sys.argv[1:]
    quick = None if "_FOFOCA_COMPLETE" in os.environ else find_quick_command(args)
    if quick is not None:
        from node.cli import error_handling

        error_handling.run(args, quick)
    from node.cli.program import run

    run()
