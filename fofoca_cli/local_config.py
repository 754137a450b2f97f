"""Locate the local agent's configuration, for commands that work directly on this host."""

import os
from pathlib import Path

import click

from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.lab import state
lazy from node.config import agent
lazy from node.config.agent import AgentConfig

DEFAULT_CONFIG_PATH = Path("/etc/fofoca/agent.toml")

config_option = click.option(
    "--config", "config", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path),
    help=f"Agent configuration file. [default: {DEFAULT_CONFIG_PATH}, or the node's file inside `fofoca lab exec`]",
)  # fmt: skip


def load_local_config(path: Path | None) -> AgentConfig:
    """Load the agent configuration from `path` or from the default location.

    Raises CommandError if there is no readable default file, and InvalidConfig if the file is invalid.
    """
    path = path or find_local_config()
    if path is None:
        raise CommandError(
            f"{DEFAULT_CONFIG_PATH} does not exist or is not readable. "
            "Specify the agent's configuration with --config FILE."
        )
    return agent.load(path)


def find_local_config() -> Path | None:
    """Return the path of the local agent's configuration file, or None if none is found."""
    if name := os.environ.get(connect.IN_LAB):
        lab = state.load()
        node = lab.node(name) if lab else None
        if node is not None:
            return Path(node.config)
    if not os.access(DEFAULT_CONFIG_PATH, os.R_OK):
        return None
    return DEFAULT_CONFIG_PATH
