"""A service's pull policy decides whether a deployment follows a tag that has moved in a real registry."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace

from node.base.errors import UnknownImage
from node.driver.driver import SchedulerDriver
from node.driver.home_service import HomeService
from node.images.registry.allowed import Registry
from node.security.job_secrets import JobSecrets
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.deploy import Deploy, Pull
from tests.node.images.docker_registry import PROGRAM, DockerRegistry, free_port
from tests.node.images.packing import configuration, entry, tar
from tests.node.images.test_registries import cluster

pytestmark = pytest.mark.skipif(PROGRAM is None, reason="needs docker-registry (tools/prepare-host test)")


@pytest.mark.long
async def test_only_the_policy_always_follows_a_moved_tag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.registry.cluster_pulls.RESOLVED_TTL_S", 0.0)
    registry = DockerRegistry(tmp_path / "registry", free_port())
    spec = JobSpec(name="db", argv=("db",), request=Resources(), image=f"{registry.host}/db:16")

    def push(version: bytes) -> None:
        layers = [tar(entry("version", version))]
        registry.push("db", "16", configuration(layers), layers)

    try:
        async with cluster(tmp_path, "n1") as nodes:
            await nodes["n1"].registries.allow(Registry(registry.host, plain_http=True), None)
            home = HomeService(
                SchedulerDriver(cast(Any, None), None), nodes["n1"].images, JobSecrets(None), image_required=True
            )

            async def resolve(pull: Pull, existing: JobSpec | None = None) -> JobSpec:
                return await home.resolve_spec("ana", replace(spec, deploy=Deploy(pull=pull)), existing)

            push(b"1")
            with pytest.raises(UnknownImage, match="pull policy"):
                await resolve(Pull.NEVER)
            first = await resolve(Pull.MISSING)
            await nodes["n1"].pull(spec.image)
            push(b"2")

            follows = [pull for pull in Pull if (await resolve(pull, first)).image_digest != first.image_digest]
            assert follows == [Pull.ALWAYS]
    finally:
        registry.stop()
