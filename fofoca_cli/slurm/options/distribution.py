"""Parse `--distribution`, which orders a step's ranks over its nodes."""

import os
import re
from collections.abc import Mapping
from typing import NamedTuple

from fofoca_cli.slurm.options.host_files import expand_host_files
from node.base.errors import InvalidValue
from node.base.notation.host_lists import expand_hosts

_METHODS = re.compile(r"(\*|block|cyclic|arbitrary)(:(\*|block|f?cyclic)){0,2}|plane=[1-9]\d{0,8}", re.ASCII)
_PACKING = ("pack", "nopack")


class Distribution(NamedTuple):
    name: str
    """The value of SLURM_DISTRIBUTION."""
    plane_size: int = 0
    """The number of consecutive ranks that the nodes get in turn, or 0 if each node gets one block."""


def parse_distribution(text: str) -> Distribution:
    """Parse NODES[:SOCKETS[:CORES]][,PACKING], and replace each `*` by its default. Raises InvalidValue."""
    if text.lower() in _PACKING:
        return Distribution(text.lower())
    methods, comma, packing = text.lower().partition(",")
    if not _METHODS.fullmatch(methods) or (comma and packing not in _PACKING):
        raise InvalidValue("distribution", text, "Use block, cyclic, plane=TASKS or arbitrary.")
    if methods.startswith("plane="):
        return Distribution("plane", int(methods.removeprefix("plane=")))
    levels = methods.split(":")
    for position, method in enumerate(levels):
        if method == "*":
            defaults = ("block", "cyclic", levels[position - 1])
            levels[position] = defaults[position]
    return Distribution(":".join(levels) + comma + packing, int(levels[0] == "cyclic"))


def arbitrary_hosts(options: Mapping[str, str]) -> list[str]:
    """Return the node of each rank for `--distribution=arbitrary`, or else []. Raises InvalidValue."""
    if not options.get("distribution", "").lower().startswith("arbitrary"):
        return []
    if options.get("nodelist"):
        return expand_hosts(options["nodelist"])
    if path := os.environ.get("SLURM_HOSTFILE"):
        return expand_hosts(expand_host_files({"nodefile": path})["nodelist"])
    if of_job := os.environ.get("SLURM_ARBITRARY_NODELIST"):
        return expand_hosts(of_job)
    expected = "List the node of each task in --nodelist, or in the file that SLURM_HOSTFILE names."
    raise InvalidValue("distribution", options["distribution"], expected)
