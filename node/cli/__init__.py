"""The `fofoca` command.

Start reading at `grammar.py`, which has the table of commands. The commands are in `commands/`, and each is imported
only when it is used. `output.py` prints tables and JSON, and `error_handling.py` converts errors into a message and an
exit code. `quick.py` runs the most frequently polled commands without loading click.

Commands must start quickly. Import heavy modules (rich, trio, the agent) inside the functions that need them.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
from typing import NoReturn

from node.base.host.running_release import retain_modules


def main() -> NoReturn:
    retain_modules()
    atexit.register(gc.freeze)  # The collections at exit would take a tenth of a short command's time.
    from node.cli.quick import find_quick_command

    args = sys.argv[1:]
    quick = None if "_FOFOCA_COMPLETE" in os.environ else find_quick_command(args)
    if quick is not None:
        from node.cli import error_handling

        error_handling.run(args, quick)
    from node.cli.program import run

    run()
