"""The cluster's name in the options and output of Slurm's commands, which equals a job's SLURM_CLUSTER_NAME."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import cache

from node.slurm.options.option_parser import OptionError

GENERIC_NAME = "fofoca"
"""The commands accept this name for every cluster."""


def cluster_name() -> str:
    """Return the name. Most output has no cluster column, and then needs no request."""
    return _ask_agent()


def require_own_cluster(options: Mapping[str, str]) -> None:
    """Raise OptionError if --clusters, or else SLURM_CLUSTERS, names another cluster."""
    check_cluster_names(options.get("clusters", os.environ.get("SLURM_CLUSTERS", "")), "--clusters or SLURM_CLUSTERS")


def check_cluster_names(names: str, source: str, own_name: Callable[[], str] = cluster_name) -> None:
    """Raise OptionError if a list names another cluster. `source` is the option or variable that has the list."""
    for name in names.split(","):
        if name.lower() not in ("", "all", GENERIC_NAME) and name.lower() != own_name().lower():
            raise OptionError(
                f"error: No cluster '{name}' known by database. These commands reach only the cluster {own_name()}. "
                f"Use that name in {source}, or run the command on a host of {name}."
            )


@cache
def _ask_agent() -> str:
    from node.slurm.agent_client import AgentClient

    return str(AgentClient().get_identity()["cluster"])
