"""An imported volume goes to the node of its related volumes, but lost snapshots do not prevent the import."""

import pytest

from node.base.errors import Conflict
from node.volumes.destinations import candidates
from tests.scheduler.cluster import Cluster


def destinations(name, stored):
    cluster = Cluster()
    cluster.world.hosts["n3"].lose_power()
    cluster.run(30)
    return sorted(candidates(cluster.agent("n1"), "ana", name, stored, ["n1", "n2", "n3"], 0.0, {}))


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"container.box.a": "n2"}, ["n2"]),
        ({"container.box.a": "n3"}, ["n1", "n2"]),
        ({"container.box.a": "gone", "container.box.b": "n2"}, ["n2"]),
    ],
)
def test_container_follows_only_its_reachable_snapshots(stored, expected):
    assert destinations("container.box", stored) == expected


def test_snapshot_of_an_unreachable_container_names_the_volume_to_give_up():
    with pytest.raises(Conflict, match=r"`fofoca volume rm --lost container\.box`"):
        destinations("container.box.backup", {"container.box": "n3"})


@pytest.mark.parametrize(("taken", "first"), [("n1", "n2"), ("n2", "n1")])
def test_volume_avoids_the_node_that_stopped_services_will_fill(taken, first):
    cluster = Cluster()
    awaited = {taken: cluster.world.hosts[taken].capacity * 2}
    assert candidates(cluster.agent("n1"), "ana", "data", {}, ["n1", "n2"], 0.0, awaited)[0] == first


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_volumes_of_a_removed_project_stay_together(node):
    assert candidates(Cluster().agent("n1"), "ana", "shop_logs", {"shop_db": node}, ["n1", "n2"], 0.0, {})[0] == node
