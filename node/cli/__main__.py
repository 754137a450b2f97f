"""Make `python -m node.cli` equivalent to `fofoca`."""

from node.cli import main

main()
