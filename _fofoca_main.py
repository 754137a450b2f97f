"""Start Fofoca's programs so that a user's modules cannot shadow Fofoca's modules or their dependencies.

Python searches PYTHONPATH first, and many projects have a module named scheduler, node or fofoca. This module
must therefore stay outside those packages, and import only modules that the interpreter has already loaded.

`main` is the `fofoca` command. As a script, this file replaces `python -m`, which also searches the working directory:

    python _fofoca_main.py MODULE ARGUMENT...
"""

import os
import sys


def search_python_path_last() -> None:
    """Move the directories of PYTHONPATH to the end of `sys.path`, except those that contain Fofoca itself.

    They are not removed, because environment modules provide dependencies that way. The variable stays unchanged,
    because batch scripts inherit it.
    """
    python_path = os.environ.get("PYTHONPATH")
    if not python_path:
        return
    directories = {os.path.abspath(entry) for entry in python_path.split(os.pathsep)}
    foreign = {path for path in directories if not os.path.exists(f"{path}/fofoca_cli/lab/layout.py")}
    sys.path.sort(key=lambda path: path in foreign)


def main() -> None:
    try:
        search_python_path_last()
        import fofoca_cli

        fofoca_cli.main()
    except KeyboardInterrupt:  # This repeats `fofoca_cli.run_command`, whose import may have been interrupted.
        if not any(map(os.isatty, range(3))):
            sys.exit(130)
        sys.excepthook = lambda *_: None
        raise


def _run_module() -> None:
    search_python_path_last()
    import runpy

    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _run_module()
