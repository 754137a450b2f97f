"""The cluster's name in the output of Slurm's commands, which equals a job's SLURM_CLUSTER_NAME."""

from functools import cache

lazy from fofoca_cli.slurm.agent_client import AgentClient


def cluster_name() -> str:
    """Return the name. Most output has no cluster column, and then needs no request."""
    return _ask_agent()


@cache
def _ask_agent() -> str:
    return str(AgentClient().get_identity()["cluster"])


forget_cluster_name = _ask_agent.cache_clear
