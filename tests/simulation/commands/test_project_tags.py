"""A deployment resolves each registry tag once, and an unreachable registry changes no service's image."""

from functools import partial
from unittest.mock import AsyncMock, Mock, patch

import pytest

from node.base.errors import ApiProblem
from node.driver.home_service import HomeService
from node.images.registry.cluster_pulls import ClusterPulls
from node.images.registry.errors import RegistryUnavailable
from scheduler.model.events import SubmitJob
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

FILE = """
name: shop
services:
  migrate: {image: team/app, command: exit 0}
  web: {image: team/app, command: serve, depends_on: {migrate: {condition: service_completed_successfully}}}
  worker: {image: "team/app:latest", command: serve, depends_on: [web]}
"""


@pytest.fixture
def submitted(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Record the submitted jobs, whose documents do not show their digests."""
    spy = Mock()
    commit = HomeService._commit

    async def record(home: HomeService, event):
        if isinstance(event, SubmitJob):
            spy(event.spec)
        return await commit(home, event)

    monkeypatch.setattr(HomeService, "_commit", record)
    return spy


def digest(release: int) -> str:
    return f"sha256:{release:064}"


async def acquire_busybox(acquire, busybox: str, _digests, *arguments, **options):
    """Run a stored image, because simulated nodes cannot pull."""
    return await acquire([busybox], *arguments, **options)


def start(shell: Shell, registry: AsyncMock, last_known: int) -> None:
    """Start nodes that resolve tags with `registry`."""
    shell.start_cluster([HostSpec()] * 2)
    (shell.home / "compose.yaml").write_text(FILE)
    busybox = shell.call(shell.cluster.hosts["n1"].base.images.digest_of, "busybox")
    for host in shell.cluster.hosts.values():
        images = host.base.images
        images.pulls = ClusterPulls(images.store, Mock(), Mock(), tuple, AsyncMock())
        images.pulls._resolve = registry
        images.pulls.volumes = AsyncMock(return_value=())
        images._names.find = Mock(return_value=Mock(registry_digest=digest(last_known)))
        images.acquire = partial(acquire_busybox, images.acquire, busybox)


def up(shell: Shell, *options: str) -> str:
    return shell.ok("compose", "-f", shell.home / "compose.yaml", "up", *options).err


def deployed(shell: Shell, submitted: Mock) -> list[str]:
    """Return the digests of the latest migration and of the two services."""
    pins = [submitted.call_args.args[0].image_digest]
    for name in ("shop-web", "shop-worker"):
        pins.append(shell.api().get(f"/v1/services/{name}/versions").json()[-1]["image_digest"])
    return [pin.partition("@")[2] for pin in pins]


@patch("node.images.registry.cluster_pulls.RESOLVED_TTL_S", -1.0)
@with_shell
def test_a_tag_that_moves_during_a_deployment_has_no_effect(shell: Shell, submitted: Mock) -> None:
    registry = AsyncMock(side_effect=map(digest, range(1, 100)))
    start(shell, registry, last_known=0)
    up(shell)
    assert (deployed(shell, submitted), registry.await_count) == ([digest(1)] * 3, 1)


@with_shell
def test_each_deployment_requests_the_tag(shell: Shell, submitted: Mock) -> None:
    registry = AsyncMock(return_value=digest(1))
    start(shell, registry, last_known=0)
    up(shell, "--plan")
    registry.return_value = digest(2)
    up(shell)
    assert deployed(shell, submitted) == [digest(2)] * 3


@patch("node.images.registry.cluster_pulls.RESOLVED_TTL_S", -1.0)
@with_shell
def test_an_unreachable_registry_does_not_deploy_the_last_pulled_release(shell: Shell, submitted: Mock) -> None:
    registry = AsyncMock(return_value=digest(2))
    start(shell, registry, last_known=3)
    up(shell)
    registry.side_effect = RegistryUnavailable("Cannot reach the registry.")
    errors = up(shell)
    assert deployed(shell, submitted) == [digest(2)] * 3
    assert "so the deployed image is used: Cannot reach" in errors


@with_shell
def test_clients_cannot_pin_a_tag(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 2)
    body = {"image": "busybox", "argv": ["serve"]}
    pins = f"busybox:latest@{digest(1)}"
    for home in ("n1", "n2"):
        with pytest.raises(ApiProblem, match="only operations"):
            shell.api().submit_job(body, pins=pins, home=home, key="first")
    with pytest.raises(ApiProblem, match="only operations"):
        shell.api().deploy_service("web", body, pins=pins)
