"""A build mounts its cache only if the cache's node can run it."""

import pytest

from fofoca_cli.image_build import Build, check_build
from scheduler.model.spec.files import BUILD_CACHE_VOLUME


@pytest.mark.parametrize("problem", ["", "unreachable", "lost", "missing", "cordoned"])
def test_build_omits_an_unavailable_cache(agent, tmp_path, problem):
    agent.prepare("GET", "/v1/version", {"user": "ana"})
    agent.prepare("GET", "/v1/volumes", [{"name": BUILD_CACHE_VOLUME, "owner": "ana", "node": "n2", problem: True}])
    agent.prepare("GET", "/v1/nodes/n2", {"accepting": problem != "cordoned"})
    agent.prepare("GET", "/v1/settings/policy", [{"kind": "policy", "user_images_bytes_max": 1 << 30}])
    agent.prepare("POST", "/v1/jobs?test_only=1", {})
    check_build(Build("shop", tmp_path, "FROM scratch"))
    _, _, job = agent.requests[-1]
    assert bool(job["files"]["volumes"]) == (not problem)
