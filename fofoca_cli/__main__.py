"""Make `python -m fofoca_cli` equivalent to `fofoca`."""

from fofoca_cli import main

main()
