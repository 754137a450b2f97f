"""Restart a launcher of an unbundled package with the bundled Python.

`fofoca slurm install` wrote launchers that run the distribution's Python and import `node` from this directory. They
may be anywhere, so an upgrade cannot rewrite them.
"""

import os
import sys

PYTHON = "/usr/lib/fofoca/bin/python3"

os.execv(PYTHON, [PYTHON, "-I", *sys.argv])  # noqa: S606
