"""A service's pull policy decides whether a deployment follows a tag that has moved in a real registry."""

from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace

from cluster import KeyRing
from node.base.errors import UnknownImage
from node.driver.driver import SchedulerDriver
from node.driver.home_service import HomeService
from node.images.registry.allowed import Registry
from node.images.tag_lookup import TagLookup
from node.security.job_secrets import JobSecrets
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.deploy import Deploy, Pull
from tests.node.images.docker_registry import PROGRAM, DockerRegistry, free_port
from tests.node.images.packing import configuration, entry, tar
from tests.node.images.test_registries import cluster

pytestmark = pytest.mark.skipif(PROGRAM is None, reason="needs docker-registry (tools/prepare-host test)")


@pytest.mark.long
@pytest.mark.parametrize(
    ("project", "suffix", "following"),
    [
        ("shop", ":16", [Pull.ALWAYS]),
        ("shop", ":latest", [Pull.ALWAYS, Pull.MISSING]),
        ("shop", "", [Pull.ALWAYS, Pull.MISSING]),
        ("", ":latest", [Pull.ALWAYS]),
    ],
)
async def test_policy_decides_whether_a_moved_tag_is_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, project: str, suffix: str, following: list[Pull]
) -> None:
    monkeypatch.setattr("node.images.registry.cluster_pulls.RESOLVED_TTL_S", 0.0)
    registry = DockerRegistry(tmp_path / "registry", free_port())
    spec = JobSpec(name="db", argv=("db",), request=Resources(), image=f"{registry.host}/db{suffix}", project=project)

    def push(version: bytes) -> None:
        layers = [tar(entry("version", version))]
        registry.push("db", suffix.removeprefix(":") or "latest", configuration(layers), layers)

    try:
        async with cluster(tmp_path, "n1") as nodes:
            await nodes["n1"].registries.allow(Registry(registry.host, plain_http=True), None)
            home = HomeService(
                SchedulerDriver(cast(Any, None), None),
                nodes["n1"].images,
                JobSecrets(KeyRing(bytes(32))),
                image_required=True,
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
            assert follows == following

            pinned = replace(spec, image=first.image_digest, deploy=first.deploy)
            deployed = replace(pinned, image_digest=first.image_digest)
            assert (await home.resolve_spec("ana", pinned, deployed)).image_digest == first.image_digest

            registry.stop()
            lookup = TagLookup(running=first.image_digest)
            offline = await home.resolve_spec("ana", replace(first, image_digest=""), first, lookup=lookup)
            assert (offline.image_digest, bool(lookup.unchecked)) == (first.image_digest, Pull.MISSING in following)
    finally:
        registry.stop()
