"""Check the cluster that a command selects."""

import os
from collections.abc import Mapping

from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.options.clusters import check_cluster_names


def require_own_cluster(options: Mapping[str, str]) -> None:
    """Raise OptionError if --clusters, or else SLURM_CLUSTERS, names another cluster."""
    names = options.get("clusters", os.environ.get("SLURM_CLUSTERS", ""))
    check_cluster_names(names, "--clusters or SLURM_CLUSTERS", cluster_name)
