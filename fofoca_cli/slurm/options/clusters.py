"""Refuse the name of another cluster, because the commands would otherwise act on this one."""

from collections.abc import Callable

from fofoca_cli.slurm.options.option_parser import OptionError

GENERIC_NAME = "fofoca"
"""The commands accept this name for every cluster."""


def check_cluster_names(names: str, source: str, own_name: Callable[[], str]) -> None:
    """Raise OptionError if a list names another cluster. `source` is the option or variable that has the list."""
    for name in names.split(","):
        if name.lower() not in ("", "all", GENERIC_NAME) and name.lower() != own_name().lower():
            raise OptionError(
                f"error: No cluster '{name}' known by database. These commands reach only the cluster {own_name()}. "
                f"Use that name in {source}, or run the command on a host of {name}."
            )
