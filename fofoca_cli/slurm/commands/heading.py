"""The lines that precede a long, repeated or verbose table."""

import sys
import time

from fofoca_cli.slurm.options.option_parser import HELP, OptionTable, ParsedOptions, ValueMode


def print_date(parsed: ParsedOptions) -> None:
    """Print the current time in the cases where squeue and sinfo do."""
    if "noheader" not in parsed and any(option in parsed for option in ("long", "iterate", "verbose")):
        print(time.strftime("%a %b %d %H:%M:%S %Y"))


def print_options(parsed: ParsedOptions, table: OptionTable) -> None:
    """With --verbose, print the value of each option and the count of each flag to stderr."""
    if "verbose" not in parsed:
        return
    for name, option in sorted(table.options.items()):
        if name in HELP or option.same_as:
            continue
        values = parsed.lists.get(name, ())
        text = ",".join(values) if option.value is ValueMode.REQUIRED or any(values) else str(len(values))
        print(f"{name:<15} = {text}".rstrip(), file=sys.stderr)
