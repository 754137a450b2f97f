"""The submission commands choose the node count themselves for an agent of release 0.7."""

import pytest

from node.slurm.commands.submission import with_site_defaults
from node.slurm.options.sbatch_options import SBATCH
from node.slurm.site_settings import Site

NODES = [
    {"name": name, "labels": {"node": name}, "allocatable": {"cpu_milli": 1000 * cores, "memory_bytes": 1 << 40}}
    for name, cores in (("n1", 8), ("n2", 4), ("n3", 4))
]
RESPONSES = {
    "/v1/cluster/version": {"supported": 7},
    "/v1/nodes": NODES,
    "/v1/settings/partition": [{"name": "small", "constraints": ["node!=n1"]}],
    "/v1/settings/policy": [],
}


@pytest.mark.parametrize(
    ("line", "nodes"),
    [("-n8", None), ("-n12", "3"), ("-n8 -x n1", "2"), ("-n8 -p small", "2"), ("-n12 -N1", "1"), ("-n99", None)],
)
def test_tasks_get_the_fewest_nodes_that_hold_equal_shares(line, nodes):
    site = Site(lambda _method, path, _body: RESPONSES[path])
    assert with_site_defaults(site, SBATCH.parse(line.split()).values).get("nodes") == nodes
