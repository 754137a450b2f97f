"""Tests for pulling images from a real registry: access control, network faults, and one pull for the whole cluster."""

import base64
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import parse_qs, urlsplit

import pytest
import trio

from cluster.gossip.encryption import KeyRing
from node.base.errors import DiskFull, InvalidValue, NotFound, UnknownImage
from node.images import downloads
from node.images.errors import FetchInterrupted, ImageError
from node.images.exchange import ImageExchange
from node.images.names import ImageNames
from node.images.registry import client as registry_client
from node.images.registry.allowed import PURPOSE, AllowedRegistries, Registry
from node.images.registry.client import RegistryClient
from node.images.registry.errors import RegistryRefused, RegistryUnavailable
from node.images.registry.shared import SharedRegistries
from node.images.store import ImageStore
from node.security.secret_box import SecretBox
from node.store.maintenance import reencrypt, reencrypt_durably
from node.store.store import Store
from tests.node.api.certificates import write_certificate
from tests.node.images.docker_registry import (
    HASHED,
    MANIFEST,
    PASSWORD,
    PROGRAM,
    USER,
    DockerRegistry,
    RegistryProxy,
    Response,
    free_port,
    token,
)
from tests.node.images.packing import PLATFORM, configuration, digest, entry, tar
from tests.node.shell import Wire
from tests.node.store.nodes import lone_store
from tests.waiting import HANG_S, until

pytestmark = pytest.mark.skipif(PROGRAM is None, reason="needs docker-registry (tools/prepare-host test)")
LAYERS = [tar(entry("bin/sh", os.urandom(3_000_000))), tar(entry("srv/version", b"1"))]
CONFIG = configuration(
    LAYERS, Cmd=["/bin/sh"], StopSignal="SIGQUIT", Healthcheck={"Test": ["CMD", "look"]}, Volumes={"/data": {}}
)
NEXT = [LAYERS[0], tar(entry("srv/version", b"2"))]
RING = KeyRing(b"k" * 32)


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("authority")
    write_certificate(directory, "registry")
    return directory / "registry"


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerRegistry]:
    """A registry on plain HTTP, shared by all tests in this module."""
    registry = DockerRegistry(tmp_path_factory.mktemp("registry") / "open", free_port())
    registry.push("team/app", "1.2", CONFIG, LAYERS)
    yield registry
    registry.stop()


@dataclass
class Node:
    images: ImageExchange
    registries: SharedRegistries

    async def pull(self, reference: str, user: str = "job") -> Path:
        """Resolve and acquire an image as a job would, and return its root file system."""
        (held,) = await self.images.acquire([await self.images.digest_of(reference)], user)
        return self.images.store.rootfs(held)


@asynccontextmanager
async def cluster(directory: Path, *names: str) -> AsyncIterator[dict[str, Node]]:
    wire = Wire()
    nodes = dict[str, Node]()
    async with trio.open_nursery() as nursery:
        for name in names:
            (directory / name).mkdir(parents=True, exist_ok=True)
            peers = wire.join(name)

            def others(name: str = name) -> list[str]:
                return [node for node in nodes if node != name]

            store = await ImageStore.open(directory / name / "images")
            objects = Store(directory / name / "objects.db", peers, others)
            allowed = AllowedRegistries(objects, SecretBox(RING, PURPOSE))
            client = RegistryClient(allowed, name)
            images = ImageExchange(store, ImageNames(objects), peers, others, client=client)
            nodes[name] = Node(images, SharedRegistries(allowed, client))
            assert images.pulls is not None
            nursery.start_soon(images.pulls.run)
            nursery.start_soon(images.follow_names)
        yield nodes
        nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "BACKOFF_S", 0.0)
    monkeypatch.setattr(registry_client, "PAUSE_S", 0.01)


async def test_one_node_pulls_and_others_fetch_from_it(tmp_path: Path, registry: DockerRegistry) -> None:
    name = f"{registry.host}/team/app:1.2"
    async with cluster(tmp_path, "n1", "n2", "n3") as nodes:
        await nodes["n2"].registries.allow(Registry(registry.host, plain_http=True), None)
        before = len(registry.read_blobs())
        async with trio.open_nursery() as nursery:
            for node in nodes.values():
                nursery.start_soon(node.pull, name)
        assert sorted(registry.read_blobs()[before:]) == sorted(digest(blob) for blob in (CONFIG, *LAYERS))
        for node in nodes.values():
            root = await node.pull(name)
            assert (root / "srv/version").read_text() == "1"
            (stored,) = node.images.store.images()
            assert node.images.stack([stored.digest]).stop_signal == "QUIT"
            assert stored.config.command == ("/bin/sh",)
            assert stored.config.health is not None
            assert (stored.config.health.command, stored.config.health.interval_s) == (("look",), 30.0)
            (listed,) = node.images.list()
            assert f"{listed.name}:{listed.tag}" == name
        # The image has a name, but it can be pulled again, so it may be evicted when space is needed.
        nodes["n1"].images.store.release(stored.digest, "job")
        nodes["n1"].images.store.release(stored.digest, "job")
        assert await nodes["n1"].images.garbage_collector.expendable(stored.digest)
        # Once the registry is forbidden the image cannot be pulled again, so the node that pulled it must keep it.
        await nodes["n2"].registries.forbid(registry.host)
        pulling = [node for node in nodes.values() if not node.images.store.metadata(stored.digest).fetched]
        assert [await node.images.garbage_collector.expendable(stored.digest) for node in pulling] == [False]


async def test_volumes_are_read_without_pulling_layers(tmp_path: Path, registry: DockerRegistry) -> None:
    async with cluster(tmp_path, "n1") as nodes:
        await nodes["n1"].registries.allow(Registry(registry.host, plain_http=True), None)
        images = nodes["n1"].images
        before = len(registry.read_blobs())
        assert await images.volumes(await images.digest_of(f"{registry.host}/team/app:1.2")) == ["/data"]
        assert set(registry.read_blobs()[before:]) <= {digest(CONFIG)}


async def test_tag_follows_registry_and_digest_stays_pinned(
    tmp_path: Path, registry: DockerRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.images.registry.cluster_pulls.RESOLVED_TTL_S", 0.0)
    first = registry.push("team/moving", "latest", CONFIG, LAYERS)
    async with cluster(tmp_path, "n1") as nodes:
        node = nodes["n1"]
        await node.registries.allow(Registry(registry.host, plain_http=True), None)
        repository = f"{registry.host}/team/moving"
        assert ((await node.pull(repository)) / "srv/version").read_text() == "1"
        registry.push("team/moving", "latest", configuration(NEXT), NEXT)
        assert ((await node.pull(repository)) / "srv/version").read_text() == "2"
        assert ((await node.pull(f"{repository}@{first['digest']}")) / "srv/version").read_text() == "1"
        # Without the registry, the name resolves to the image that was pulled last.
        await node.registries.forbid(registry.host)
        assert ((await node.pull(repository)) / "srv/version").read_text() == "2"


async def test_disallowed_registry_receives_no_requests(tmp_path: Path, registry: DockerRegistry) -> None:
    proxy = RegistryProxy(registry, lambda path, headers: None)
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node = nodes["n1"]
            for name in ("nosuch", "ghcr.io/team/app", f"{proxy.host}/team/app:1.2", f"{proxy.host}/a@{digest(b'')}"):
                with pytest.raises(UnknownImage, match="allowed"):
                    await node.images.digest_of(name)
            await node.registries.allow(Registry(proxy.host, plain_http=True), None)
            await node.images.digest_of(f"{proxy.host}/team/app:1.2")
            await node.registries.forbid(proxy.host)
            request_count = len(proxy.requests)
            with pytest.raises(UnknownImage, match="allowed"):
                await node.images.digest_of(f"{proxy.host}/team/app:1.2")
            with pytest.raises(NotFound):
                await node.registries.forbid(proxy.host)
            assert len(proxy.requests) == request_count > 0
    finally:
        proxy.stop()


async def test_image_for_local_platform_is_selected(tmp_path: Path, registry: DockerRegistry) -> None:
    other = configuration(NEXT).replace(PLATFORM["architecture"].encode(), b"s390x")
    manifests = [
        {**registry.push("team/many", "", other, NEXT), "platform": {"os": "linux", "architecture": "s390x"}},
        registry.push("team/many", "", configuration(NEXT), NEXT),
        {**registry.push("team/many", "", CONFIG, LAYERS), "platform": PLATFORM},
    ]
    registry.push_manifest("team/many", "all", {"manifests": manifests})
    inner = registry.push_manifest("team/many", "inner", {"manifests": manifests})
    registry.push_manifest("team/many", "outer", {"manifests": [{**inner, "platform": PLATFORM}]})
    registry.push_manifest("team/many", "others", {"manifests": manifests[:1]})
    async with cluster(tmp_path, "n1") as nodes:
        await nodes["n1"].registries.allow(Registry(registry.host, plain_http=True), None)
        for tag in ("all", "outer"):
            root = await nodes["n1"].pull(f"{registry.host}/team/many:{tag}")
            assert (root / "srv/version").read_text() == "1"
        with pytest.raises(ImageError, match="Available platforms: linux/s390x"):
            await nodes["n1"].pull(f"{registry.host}/team/many:others")


async def test_login_over_tls_with_custom_certificate_authority(tmp_path: Path, tls: Path) -> None:
    (tmp_path / "users").write_text(HASHED)
    auth = {"htpasswd": {"realm": "tests", "path": str(tmp_path / "users")}}
    closed_registry = DockerRegistry(tmp_path / "closed", free_port(), tls, auth=auth)
    try:
        closed_registry.push("team/app", "1.2", CONFIG, LAYERS)
        async with cluster(tmp_path, "n1", "n2") as nodes:
            n1, n2 = nodes.values()
            name = f"{closed_registry.host}/team/app:1.2"
            pem = f"\ufeffOur own: Főtanúsítvány\r\n{Path(f'{tls}.pem').read_text()}"  # BOM, comment and CRLF
            await n1.registries.allow(Registry(closed_registry.host), None)
            with pytest.raises(UnknownImage, match="registry-ca"):
                await n1.images.digest_of(name)
            await n1.registries.allow(Registry(closed_registry.host, authorities=pem), None)
            with pytest.raises(UnknownImage, match="denied access without credentials"):
                await n1.images.digest_of(name)
            with pytest.raises(RegistryRefused, match=f"denied access as {USER}"):
                await n1.registries.allow(Registry(closed_registry.host, authorities=pem, user=USER), "wrong")
            assert n1.registries.find(closed_registry.host).user == ""
            await n1.registries.allow(Registry(closed_registry.host, authorities=pem, user=USER), PASSWORD)
            assert ((await n2.pull(name)) / "srv/version").read_text() == "1"
        for path in tmp_path.rglob("registries"):
            assert PASSWORD.encode() not in path.read_bytes()
            assert closed_registry.host.encode() in path.read_bytes()
    finally:
        closed_registry.stop()


async def test_token_server_is_used_only_if_allowed(tmp_path: Path, tls: Path, registry: DockerRegistry) -> None:
    authorizations: list[str] = []

    def intercept(path: str, headers: dict[str, str]) -> Response | None:
        query = parse_qs(urlsplit(path).query)
        authorizations.append(headers.get("authorization", ""))
        repository = query.get("scope", ["repository::pull"])[0].split(":")[1]
        return 200, {}, b'{"token": "%s"}' % token(tls, query["service"][0], repository).encode()

    realm = RegistryProxy(registry, intercept)
    auth = {"realm": f"http://{realm.host}/token", "service": "s", "issuer": "tests", "rootcertbundle": f"{tls}.pem"}
    token_registry = DockerRegistry(tmp_path / "tokens", free_port(), auth={"token": auth})
    # Share the files that were pushed to the open registry.
    os.symlink(registry._directory / "store", tmp_path / "tokens/store")
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node = nodes["n1"]
            name = f"{token_registry.host}/team/app:1.2"
            await node.registries.allow(Registry(token_registry.host, plain_http=True), None)
            with pytest.raises(UnknownImage, match=f"--beside {realm.host}"):
                await node.images.digest_of(name)
            assert authorizations == []
            login = Registry(token_registry.host, plain_http=True, user=USER, beside=(realm.host,))
            await node.registries.allow(login, PASSWORD)
            assert ((await node.pull(name)) / "srv/version").read_text() == "1"
            assert set(authorizations) == {f"Basic {base64.b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"}
            assert len(authorizations) == 2, "one token for the login, one for the repository"
    finally:
        token_registry.stop()
        realm.stop()


def once(respond: Callable[[str], Response | None]) -> Callable[[str, dict[str, str]], Response | None]:
    """Return an interceptor that calls `respond` only for the first request to each path."""
    seen: set[str] = set()

    def intercept(path: str, headers: dict[str, str]) -> Response | None:
        if path in seen:
            return None
        seen.add(path)
        return respond(path)

    return intercept


async def pull_through(tmp_path: Path, proxy: RegistryProxy, **settings: object) -> str:
    """Pull the test image through the proxy, and return the content of its version file or the error message."""
    async with cluster(tmp_path, "n1") as nodes:
        await nodes["n1"].registries.allow(Registry(proxy.host, plain_http=True, **settings), None)  # type: ignore[arg-type]
        try:
            return ((await nodes["n1"].pull(f"{proxy.host}/team/app:1.2")) / "srv/version").read_text()
        except ImageError as error:
            return str(error)


async def test_retry_after_is_respected(tmp_path: Path, registry: DockerRegistry) -> None:
    proxy = RegistryProxy(
        registry, once(lambda path: (429, {"retry-after": "1"}, b"") if is_first_layer(path) else None)
    )
    try:
        start_s = trio.current_time()
        assert await pull_through(tmp_path, proxy) == "1"
        assert trio.current_time() - start_s >= 1.0
    finally:
        proxy.stop()


def is_first_layer(path: str) -> bool:
    return path.endswith(digest(LAYERS[0]))


async def test_interrupted_layer_download_resumes_also_after_restart(tmp_path: Path, registry: DockerRegistry) -> None:
    """The connection breaks and the agent stops. The restarted agent requests only the rest of the layer."""
    ranges: list[str] = []

    def intercept(path: str, headers: dict[str, str]) -> Response | None:
        if not is_first_layer(path):
            return None
        ranges.append(headers.get("range", ""))
        if len(ranges) > 1:
            return (503, {"retry-after": "600"}, b"") if len(ranges) == 2 else None
        return 200, {"content-length": str(len(LAYERS[0]))}, LAYERS[0][:2_000_000]

    proxy = RegistryProxy(registry, intercept)
    try:
        with trio.move_on_after(30) as scope:
            async with cluster(tmp_path, "n1") as nodes, trio.open_nursery() as nursery:
                node = nodes["n1"]
                await node.registries.allow(Registry(proxy.host, plain_http=True), None)
                nursery.start_soon(node.pull, f"{proxy.host}/team/app:1.2")
                await until(lambda: len(ranges) >= 2)
                nursery.cancel_scope.cancel()
        assert not scope.cancelled_caught
        assert await pull_through(tmp_path, proxy) == "1"
        assert ranges == ["", "bytes=2000000-", "bytes=2000000-"]
    finally:
        proxy.stop()


async def test_layer_redirect_is_followed_only_to_allowed_hosts(tmp_path: Path, registry: DockerRegistry) -> None:
    logins: list[str] = []

    def serve_blob(path: str, headers: dict[str, str]) -> Response | None:
        logins.append(headers.get("authorization", ""))
        return 200, {}, next(blob for blob in (CONFIG, *LAYERS) if path.endswith(digest(blob)[7:]))

    storage = RegistryProxy(registry, serve_blob)

    def send(path: str, headers: dict[str, str]) -> Response | None:
        at = f"http://{storage.host}/kept/{path.rpartition(':')[2]}"
        return (307, {"location": at}, b"") if "/blobs/" in path else None

    proxy = RegistryProxy(registry, send)
    try:
        assert f"--beside {storage.host}" in await pull_through(tmp_path / "first", proxy)
        assert logins == []
        assert await pull_through(tmp_path / "second", proxy, beside=(storage.host,)) == "1"
        assert set(logins) == {""}
    finally:
        proxy.stop()
        storage.stop()


async def test_mirror_is_tried_first_with_fallback_to_registry(tmp_path: Path, registry: DockerRegistry) -> None:
    mirror = RegistryProxy(registry, lambda path, headers: (404, {}, b"") if "manifests" in path else None)
    proxy = RegistryProxy(registry, lambda path, headers: None)
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node = nodes["n1"]
            await node.registries.allow(Registry(mirror.host, plain_http=True), None)
            await node.registries.allow(Registry(proxy.host, plain_http=True, mirrors=(mirror.host,)), None)
            assert ((await node.pull(f"{proxy.host}/team/app:1.2")) / "srv/version").read_text() == "1"
        assert all("/manifests/" in request for request in proxy.requests)
        assert sum("/blobs/" in request for request in mirror.requests) == 3
    finally:
        proxy.stop()
        mirror.stop()


async def test_silent_mirror_is_skipped(
    tmp_path: Path, registry: DockerRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry_client, "LOOKUP_TIMEOUT_S", 1.5)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        mirror = f"127.0.0.1:{silent.getsockname()[1]}"
        async with cluster(tmp_path, "n1") as nodes:
            await nodes["n1"].registries.allow(Registry(registry.host, plain_http=True, mirrors=(mirror,)), None)
            assert ((await nodes["n1"].pull(f"{registry.host}/team/app:1.2")) / "srv/version").read_text() == "1"
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


async def test_throttled_repository_does_not_block_others(tmp_path: Path, registry: DockerRegistry) -> None:
    """The waiting pulls would fill all slots, and they need the same base layer as the healthy one."""
    for tag in "123":
        registry.push("team/busy", tag, configuration(LAYERS, Cmd=[tag]), LAYERS)

    def throttle(path: str, headers: dict[str, str]) -> Response | None:
        is_throttled = "/busy/blobs/" in path or path.endswith("/busy/manifests/4")
        return (429, {"retry-after": "600"}, b"") if is_throttled else None

    proxy = RegistryProxy(registry, throttle)
    try:
        async with cluster(tmp_path, "n1") as nodes, trio.open_nursery() as nursery:
            node = nodes["n1"]
            await node.registries.allow(Registry(proxy.host, plain_http=True), None)
            with pytest.raises(RegistryUnavailable, match="Try again in 600 s"):
                await node.images.digest_of(f"{proxy.host}/team/busy:4")
            for tag in "123":
                pinned = registry.request("HEAD", f"/v2/team/busy/manifests/{tag}", accept=MANIFEST)[1]
                nursery.start_soon(node.pull, f"{proxy.host}/team/busy@{pinned['docker-content-digest']}")
            await until(lambda: sum("/busy/blobs/" in request for request in proxy.requests) >= 3)
            with trio.fail_after(HANG_S):
                assert ((await node.pull(f"{proxy.host}/team/app:1.2")) / "srv/version").read_text() == "1"
            nursery.cancel_scope.cancel()
    finally:
        proxy.stop()


async def test_layer_is_downloaded_once_until_it_is_damaged_or_pruned(tmp_path: Path, registry: DockerRegistry) -> None:
    for tag in "12345":
        registry.push("team/releases", tag, configuration(NEXT, Cmd=[tag]), NEXT)
    base = digest(LAYERS[0])
    proxy = RegistryProxy(registry, lambda path, headers: None)

    async def download_count(*tags: str) -> int:
        async with cluster(tmp_path, "n1") as nodes, trio.open_nursery() as nursery:
            await nodes["n1"].registries.allow(Registry(proxy.host, plain_http=True), None)
            for tag in tags:
                nursery.start_soon(nodes["n1"].pull, f"{proxy.host}/team/releases:{tag}")
        return sum(map(is_first_layer, proxy.requests))

    try:
        assert await download_count("1", "2") == 1
        assert await download_count("3") == 1
        async with cluster(tmp_path, "n1") as nodes:
            nodes["n1"].images.store.blobs.path(base).write_bytes(b"damaged")
            nodes["n1"].images.store.blobs.path(base).with_suffix(".part").write_bytes(b"from another registry")
        assert await download_count("4") == 3, "one request resumes the wrong part, and one starts again"
        async with cluster(tmp_path, "n1") as nodes:
            images = nodes["n1"].images
            assert await images.prune(3600, dry_run=False) == []
            for dry_run in (True, False):
                assert base in [removed.digest for removed in await images.prune(0, dry_run)]
            assert list(images.store.blobs.path(base).parent.iterdir()) == []
        assert await download_count("5") == 4
    finally:
        proxy.stop()


@pytest.mark.parametrize("limit", ["cache", "store"])
async def test_layer_cache_stays_within_its_limits(tmp_path: Path, registry: DockerRegistry, limit: str) -> None:
    async with cluster(tmp_path, "n1") as nodes:
        store = nodes["n1"].images.store
        if limit == "cache":
            store.blob_bytes_max = 1_000_000
        else:
            store.space.bytes_max = 4_000_000
        await nodes["n1"].registries.allow(Registry(registry.host, plain_http=True), None)
        await nodes["n1"].pull(f"{registry.host}/team/app:1.2")
        await until(lambda: not store.blobs.path(digest(LAYERS[0])).exists())
        assert len(store.images()) == 1


async def test_unknown_media_types_and_nulls_are_ignored(tmp_path: Path, registry: DockerRegistry) -> None:
    config = configuration(LAYERS, Healthcheck={"Test": ["CMD", "look"], "Retries": None})
    image = registry.push("team/odd", "", config.replace(b"{", b'{"variant": null, ', 1), LAYERS)
    unknown = {**registry.push("team/odd", "", configuration(NEXT), NEXT), "mediaType": "application/vnd.example+json"}
    manifests = [{**unknown, "platform": PLATFORM}, {**image, "platform": {**PLATFORM, "variant": None}}]
    registry.push_manifest("team/odd", "1", {"manifests": manifests})
    async with cluster(tmp_path, "n1") as nodes:
        await nodes["n1"].registries.allow(Registry(registry.host, plain_http=True), None)
        assert ((await nodes["n1"].pull(f"{registry.host}/team/odd:1")) / "srv/version").read_text() == "1"


@pytest.mark.parametrize("what", ["manifest", "layer"])
async def test_content_with_wrong_digest_is_rejected(tmp_path: Path, registry: DockerRegistry, what: str) -> None:
    def send_wrong_content(path: str, headers: dict[str, str]) -> Response | None:
        if what == "layer" and is_first_layer(path):
            return 200, {}, bytes(len(LAYERS[0]))
        if what == "manifest" and "/manifests/sha256" in path:
            return 200, {}, b"{}"
        return None

    proxy = RegistryProxy(registry, send_wrong_content)
    try:
        error_message = await pull_through(tmp_path, proxy)
        assert "was expected" in error_message
        assert "\n" not in error_message
    finally:
        proxy.stop()


async def test_missing_image_and_unreachable_registry_are_reported(tmp_path: Path, registry: DockerRegistry) -> None:
    async with cluster(tmp_path, "n1") as nodes:
        node = nodes["n1"]
        await node.registries.allow(Registry(registry.host, plain_http=True), None)
        with pytest.raises(UnknownImage, match="team/app:9 not found in registry"):
            await node.images.digest_of(f"{registry.host}/team/app:9")
        await node.registries.allow(Registry(registry.host), None)
        with pytest.raises(FetchInterrupted, match="plain-http"):
            await node.images.digest_of(f"{registry.host}/team/app:1.2")
        silent = f"127.0.0.1:{free_port()}"
        await node.registries.allow(Registry(silent), None)
        with pytest.raises(RegistryUnavailable, match=silent):
            await node.images.digest_of(f"{silent}/app")


async def test_unresponsive_registry_does_not_block_jobs(
    tmp_path: Path, registry: DockerRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the registry does not respond, names resolve to the images that were pulled last."""
    monkeypatch.setattr("node.images.registry.cluster_pulls.RESOLVED_TTL_S", 0.0)
    resume = threading.Event()
    proxy = RegistryProxy(registry, lambda path, headers: None)
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node = nodes["n1"]
            name = f"{proxy.host}/team/app:1.2"
            await node.registries.allow(Registry(proxy.host, plain_http=True), None)
            await node.pull(name)
            stalled = proxy.before = Mock(wraps=resume.wait)
            monkeypatch.setattr("node.images.registry.cluster_pulls.RESOLVE_TIMEOUT_S", 0.5)
            for _ in range(40):
                await node.pull(name)
            assert stalled.call_count < 40 / 2, "most pulls must not wait for the registry"
            with pytest.raises(RegistryUnavailable, match=r"did not respond .* \(from node n1\)"):
                await node.images.digest_of(f"{proxy.host}/team/other")
    finally:
        resume.set()
        proxy.stop()


async def test_registry_login_survives_key_rotation(tmp_path: Path) -> None:
    """This also holds on a node that was unreachable during the rotation and has an outdated entry."""
    ring, offline_ring = (KeyRing(b"k" * 32) for _ in range(2))
    here, offline = (
        AllowedRegistries(lone_store(tmp_path / name), SecretBox(ring_, PURPOSE))
        for name, ring_ in (("here", ring), ("away", offline_ring))
    )
    await here.put(here.prepare(Registry("a", user=USER), PASSWORD))
    offline.merge(here.entries())
    for key_ring in (ring, offline_ring):
        key_ring.use(key_ring.add(b"n" * 32))
    reencrypt(here.store)
    for key_ring in (ring, offline_ring):
        key_ring.remove(key_ring.list()[0][0])
    assert offline.password(offline.entries()[0]) is None
    here.merge(offline.entries())
    offline.merge(here.entries())
    for node in (here, offline):
        assert [node.password(entry) for entry in node.entries()] == [PASSWORD]


async def test_key_rotation_on_full_disk_does_not_stop_agent(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    ring = KeyRing(b"k" * 32)
    allowed = AllowedRegistries(lone_store(tmp_path / "data" / "registries"), SecretBox(ring, PURPOSE))
    await allowed.put(allowed.prepare(Registry("a", user=USER), PASSWORD))
    ring.use(ring.add(b"n" * 32))
    (tmp_path / "data").rename(tmp_path / "away")
    assert await reencrypt_durably(allowed.store) == ["registries"]
    assert allowed.password(allowed.entries()[0]) == PASSWORD


async def test_pull_reports_progress(tmp_path: Path, registry: DockerRegistry, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.registry.cluster_pulls.POLL_S", 0.05)
    may_download = threading.Event()

    def hold_first_layer(path: str, headers: dict[str, str]) -> None:
        if is_first_layer(path):
            may_download.wait(HANG_S)

    proxy = RegistryProxy(registry, hold_first_layer)
    try:
        async with cluster(tmp_path, "n1", "n2") as nodes, trio.open_nursery() as nursery:
            node = nodes["n1"]
            name = f"{proxy.host}/team/app:1.2"
            await node.registries.allow(Registry(proxy.host, plain_http=True), None)
            image = await node.images.digest_of(name)
            nursery.start_soon(node.pull, name)
            await until(lambda: node.images.fetch_progress(image, name).endswith(("%", "% (on n2)")))
            assert node.images.fetch_progress(image, name).startswith(f"pulling image {name}: ")
            may_download.set()
    finally:
        proxy.stop()


@pytest.mark.parametrize(
    "registry",
    [
        Registry("https://registry.example"),
        Registry("Registry"),
        Registry("a", mirrors=("b c",)),
        Registry("a", beside=("*",)),
        Registry("a", authorities="no certificate"),
        Registry("a", authorities="-----BEGIN CERTIFICATE-----\nx\n-----END CERTIFICATE-----"),
    ],
)
async def test_invalid_registry_settings_are_rejected(tmp_path: Path, registry: Registry) -> None:
    allowed = AllowedRegistries(lone_store(tmp_path / "registries"), SecretBox(KeyRing(bytes(32)), PURPOSE))
    with pytest.raises(InvalidValue):
        allowed.prepare(registry, None)


async def test_registry_change_that_cannot_be_persisted_has_no_effect(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    allowed = AllowedRegistries(lone_store(directory / "registries"), SecretBox(KeyRing(bytes(32)), PURPOSE))
    await allowed.put(Registry("a"))
    (saved,) = allowed.entries()
    directory.rename(tmp_path / "away")
    with pytest.raises(DiskFull):
        await allowed.put(Registry("b"))
    with pytest.raises(DiskFull):
        await allowed.forbid("a")
    assert allowed.entries() == [saved]
