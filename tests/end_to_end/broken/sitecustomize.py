"""Makes every agent fail at startup when this directory is on PYTHONPATH."""

import os
import sys

if sys.orig_argv[2:4] == ["fofoca_cli", "agent"]:
    os.write(2, b"this agent is broken on purpose\n")
    os._exit(3)
