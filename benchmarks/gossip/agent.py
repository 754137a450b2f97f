"""Run only the gossip component for a benchmark harness. See `stdio_agent.py` for the protocol.

    agent.py NAME HOST:PORT SEED KEY

This file is minimal because Python caches the bytecode of imported modules but recompiles the main file at every start.
That would cost each of 60 agents a megabyte of memory and several milliseconds.
"""

import sys

from stdio_agent import main

main(sys.argv[1:5])
