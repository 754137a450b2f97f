"""Start a worker whose process a test has changed."""

import sys

from fofoca.functions.worker import layout


def worker_command(setup: str) -> list[str]:
    """Return a command that runs the code `setup`, and then the worker in the current directory."""
    path = f"import os, sys; sys.path[0] = os.path.abspath({layout.LIBRARY!r})"
    main = f"from {layout.PACKAGE_NAME} import process; sys.exit(process.main([]))"
    return [sys.executable, "-S", "-c", f"{path}\n{setup}\n{main}"]
