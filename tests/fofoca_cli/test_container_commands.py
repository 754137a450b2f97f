"""Tests for the checks that `fofoca container` makes before it stops a container."""

from typing import Any

import pytest


@pytest.mark.parametrize("node", [{"accepting": False}, {"draining": True}, {"state": "failed"}])
def test_running_container_is_not_stopped_for_move_to_unschedulable_node(
    fofoca: Any, agent: Any, node: dict[str, Any]
) -> None:
    box = {"name": "box", "owner": "ana", "address": "", "image": "busybox", "volumes": ["container.box"]}
    agent.prepare("GET", "/v1/version", {"user": "ana", "role": "user"})
    agent.prepare("GET", "/v1/services", [box | {"replicas": 1, "ready": 1}])
    agent.prepare("GET", "/v1/volumes", [{"name": "container.box", "owner": "ana", "node": "n1"}])
    agent.prepare("GET", "/v1/nodes", [{"name": "n2", "state": "alive", "accepting": True} | node])
    result = fofoca("container", "move", "box", "n2")
    assert result.code == 2
    assert "Cannot move the running container box: n2 does not accept tasks" in result.err
