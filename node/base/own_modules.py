"""Run one of Fofoca's modules as a program. Unlike processes.py, this file is cheap for a command to import."""

import sys
from pathlib import Path

RUN_MODULE = (sys.executable, str(Path(__file__).parents[2] / "_fofoca_main.py"))
"""The equivalent of `python -m` that ignores the user's modules."""
