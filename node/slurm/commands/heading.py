"""The timestamp that precedes a long or repeated table."""

from __future__ import annotations

import time

from node.slurm.options.option_parser import ParsedOptions


def print_date(parsed: ParsedOptions) -> None:
    """Print the current time in the cases where squeue and sinfo do."""
    if "noheader" not in parsed and any(option in parsed for option in ("long", "iterate", "verbose")):
        print(time.strftime("%a %b %d %H:%M:%S %Y"))
