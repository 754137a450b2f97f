"""Images from a real registry: by whoever is allowed, in whatever state the way there is, by one node for all."""

from __future__ import annotations

import base64
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
import trio

from cluster.encryption import KeyRing
from node.base.errors import InvalidValue, NotFound, UnknownImage
from node.base.security.secret_box import SecretBox
from node.containers.images import downloads
from node.containers.images.errors import FetchInterrupted, ImageError
from node.containers.images.exchange import ImageExchange
from node.containers.images.names import ImageNames
from node.containers.images.registry import client as registry_client
from node.containers.images.registry.allowed import PURPOSE, AllowedRegistries, Registry
from node.containers.images.registry.client import RegistryClient
from node.containers.images.registry.errors import RegistryRefused, RegistryUnavailable
from node.containers.images.registry.shared import SharedRegistries
from node.containers.images.store import ImageStore
from tests.node.api.test_tls import certificate
from tests.node.containers.images.docker_registry import (
    HASHED,
    PASSWORD,
    PROGRAM,
    USER,
    Answer,
    DockerRegistry,
    Front,
    free_port,
    token,
)
from tests.node.containers.images.packing import PLATFORM, configuration, digest, entry, tar
from tests.node.shell import Wire

pytestmark = pytest.mark.skipif(PROGRAM is None, reason="needs docker-registry (tools/prepare-host test)")
LAYERS = [tar(entry("bin/sh", os.urandom(3_000_000))), tar(entry("srv/version", b"1"))]
CONFIG = configuration(LAYERS, Cmd=["/bin/sh"], StopSignal="SIGQUIT", Healthcheck={"Test": ["CMD", "look"]})
NEXT = [LAYERS[0], tar(entry("srv/version", b"2"))]
RING = KeyRing(b"k" * 32)


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("authority")
    certificate(folder, "registry")
    return folder / "registry"


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerRegistry]:
    """One for everybody, by plain HTTP."""
    registry = DockerRegistry(tmp_path_factory.mktemp("registry") / "open", free_port())
    registry.push("team/app", "1.2", CONFIG, LAYERS)
    yield registry
    registry.stop()


@dataclass
class Node:
    images: ImageExchange
    registries: SharedRegistries

    async def pull(self, reference: str, user: str = "job") -> Path:
        """What becomes of a job's image."""
        (held,) = await self.images.acquire([await self.images.digest_of(reference)], user)
        return self.images.store.rootfs(held)


@asynccontextmanager
async def cluster(folder: Path, *names: str) -> AsyncIterator[dict[str, Node]]:
    wire, nodes = Wire(), dict[str, Node]()
    async with trio.open_nursery() as nursery:
        for name in names:
            (folder / name).mkdir(parents=True, exist_ok=True)
            peers, others = wire.join(name), lambda name=name: [each for each in nodes if each != name]
            store = await ImageStore.open(folder / name / "images")
            allowed = AllowedRegistries(folder / name / "registries", SecretBox(RING, PURPOSE))
            client = RegistryClient(allowed, name)
            images = ImageExchange(store, ImageNames(folder / name / "names"), peers, others, client=client)
            nodes[name] = Node(images, SharedRegistries(allowed, client, peers, others))
            assert images.pulls is not None
            nursery.start_soon(images.pulls.run)
        yield nodes
        nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "BACKOFF_S", 0.0)
    monkeypatch.setattr(registry_client, "PAUSE_S", 0.01)


async def test_one_node_pulls_and_the_others_have_it_from_there(tmp_path: Path, registry: DockerRegistry) -> None:
    name = f"{registry.host}/team/app:1.2"
    async with cluster(tmp_path, "n1", "n2", "n3") as nodes:
        await nodes["n2"].registries.allow(Registry(registry.host, plain_http=True), None)
        before = len(registry.read_blobs())
        async with trio.open_nursery() as nursery:
            for node in nodes.values():
                nursery.start_soon(node.pull, name)
        assert sorted(registry.read_blobs()[before:]) == sorted(digest(each) for each in (CONFIG, *LAYERS))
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
            assert list((node.images.store._folder / "pulls").glob("*")) == []
        # Named, but it can be had again: it may go when room is needed.
        nodes["n1"].images.store.release(stored.digest, "job")
        nodes["n1"].images.store.release(stored.digest, "job")
        assert await nodes["n1"].images.upkeep.expendable(stored.digest)
        # From a registry that is not allowed any more it can't: every node keeps what it pulled.
        await nodes["n2"].registries.forbid(registry.host)
        pulling = [node for node in nodes.values() if not node.images.store.facts(stored.digest).fetched]
        assert [await node.images.upkeep.expendable(stored.digest) for node in pulling] == [False]


async def test_a_tag_means_what_the_registry_says_and_a_digest_stays(
    tmp_path: Path, registry: DockerRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.containers.images.registry.cluster_pulls.RESOLVED_KEEP_S", 0.0)
    first = registry.push("team/moving", "latest", CONFIG, LAYERS)
    async with cluster(tmp_path, "n1") as nodes:
        node = nodes["n1"]
        await node.registries.allow(Registry(registry.host, plain_http=True), None)
        repository = f"{registry.host}/team/moving"
        assert ((await node.pull(repository)) / "srv/version").read_text() == "1"
        registry.push("team/moving", "latest", configuration(NEXT), NEXT)
        assert ((await node.pull(repository)) / "srv/version").read_text() == "2"
        assert ((await node.pull(f"{repository}@{first['digest']}")) / "srv/version").read_text() == "1"
        # Without its registry a name is what it was the last time.
        await node.registries.forbid(registry.host)
        assert ((await node.pull(repository)) / "srv/version").read_text() == "2"


async def test_nothing_is_asked_of_a_registry_that_is_not_allowed(tmp_path: Path, registry: DockerRegistry) -> None:
    front = Front(registry, lambda path, headers: None)
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node = nodes["n1"]
            for name in ("nosuch", "ghcr.io/team/app", f"{front.host}/team/app:1.2", f"{front.host}/a@{digest(b'')}"):
                with pytest.raises(UnknownImage, match="allowed"):
                    await node.images.digest_of(name)
            await node.registries.allow(Registry(front.host, plain_http=True), None)
            await node.images.digest_of(f"{front.host}/team/app:1.2")
            await node.registries.forbid(front.host)
            asked = len(front.asked)
            with pytest.raises(UnknownImage, match="allowed"):
                await node.images.digest_of(f"{front.host}/team/app:1.2")
            with pytest.raises(NotFound):
                await node.registries.forbid(front.host)
            assert len(front.asked) == asked > 0
    finally:
        front.stop()


async def test_the_image_for_this_platform_is_chosen(tmp_path: Path, registry: DockerRegistry) -> None:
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
        with pytest.raises(ImageError, match="only for linux/s390x"):
            await nodes["n1"].pull(f"{registry.host}/team/many:others")


async def test_a_login_over_tls_with_an_authority_of_ones_own(tmp_path: Path, tls: Path) -> None:
    (tmp_path / "users").write_text(HASHED)
    auth = {"htpasswd": {"realm": "tests", "path": str(tmp_path / "users")}}
    closed_registry = DockerRegistry(tmp_path / "closed", free_port(), tls, auth=auth)
    try:
        closed_registry.push("team/app", "1.2", CONFIG, LAYERS)
        async with cluster(tmp_path, "n1", "n2") as nodes:
            n1, n2 = nodes.values()
            name = f"{closed_registry.host}/team/app:1.2"
            pem = f"\ufeffOur own: Főtanúsítvány\r\n{Path(f'{tls}.pem').read_text()}"  # as people keep them
            await n1.registries.allow(Registry(closed_registry.host), None)
            with pytest.raises(UnknownImage, match="registry-ca"):
                await n1.images.digest_of(name)
            await n1.registries.allow(Registry(closed_registry.host, authorities=pem), None)
            with pytest.raises(UnknownImage, match="no access without a login"):
                await n1.images.digest_of(name)
            with pytest.raises(RegistryRefused, match=f"no access as {USER}"):
                await n1.registries.allow(Registry(closed_registry.host, authorities=pem, user=USER), "wrong")
            assert n1.registries.find(closed_registry.host).user == ""
            await n1.registries.allow(Registry(closed_registry.host, authorities=pem, user=USER), PASSWORD)
            assert ((await n2.pull(name)) / "srv/version").read_text() == "1"
        for path in tmp_path.rglob("registries"):
            assert PASSWORD.encode() not in path.read_bytes()
            assert closed_registry.host.encode() in path.read_bytes()
    finally:
        closed_registry.stop()


async def test_tokens_are_had_from_where_the_registry_says_if_that_is_allowed(
    tmp_path: Path, tls: Path, registry: DockerRegistry
) -> None:
    given: list[str] = []

    def play(path: str, headers: dict[str, str]) -> Answer | None:
        asked = parse_qs(urlsplit(path).query)
        given.append(headers.get("authorization", ""))
        repository = asked.get("scope", ["repository::pull"])[0].split(":")[1]
        return 200, {}, b'{"token": "%s"}' % token(tls, asked["service"][0], repository).encode()

    realm = Front(registry, play)
    auth = {"realm": f"http://{realm.host}/token", "service": "s", "issuer": "tests", "rootcertbundle": f"{tls}.pem"}
    token_registry = DockerRegistry(tmp_path / "tokens", free_port(), auth={"token": auth})
    # What was pushed to the open one lies in files.
    os.symlink(registry._folder / "store", tmp_path / "tokens/store")
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node, name = nodes["n1"], f"{token_registry.host}/team/app:1.2"
            await node.registries.allow(Registry(token_registry.host, plain_http=True), None)
            with pytest.raises(UnknownImage, match=f"--beside {realm.host}"):
                await node.images.digest_of(name)
            assert given == []
            login = Registry(token_registry.host, plain_http=True, user=USER, beside=(realm.host,))
            await node.registries.allow(login, PASSWORD)
            assert ((await node.pull(name)) / "srv/version").read_text() == "1"
            assert set(given) == {f"Basic {base64.b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"}
            assert len(given) == 2, "one token for the login, one for the repository"
    finally:
        token_registry.stop()
        realm.stop()


def once(answer: Callable[[str], Answer | None]) -> Callable[[str, dict[str, str]], Answer | None]:
    """Say it the first time that a path is asked for."""
    seen: set[str] = set()

    def play(path: str, headers: dict[str, str]) -> Answer | None:
        if path in seen:
            return None
        seen.add(path)
        return answer(path)

    return play


async def pulled_by(tmp_path: Path, front: Front, **settings: object) -> str:
    """The version that is in the image then, or why there is none."""
    async with cluster(tmp_path, "n1") as nodes:
        await nodes["n1"].registries.allow(Registry(front.host, plain_http=True, **settings), None)  # type: ignore[arg-type]
        try:
            return ((await nodes["n1"].pull(f"{front.host}/team/app:1.2")) / "srv/version").read_text()
        except ImageError as error:
            return str(error)


async def test_a_registry_that_wants_a_pause_gets_it(tmp_path: Path, registry: DockerRegistry) -> None:
    front = Front(registry, once(lambda path: (429, {"retry-after": "1"}, b"") if LAYERS_AT(path) else None))
    try:
        begin = trio.current_time()
        assert await pulled_by(tmp_path, front) == "1"
        assert trio.current_time() - begin >= 1.0
    finally:
        front.stop()


def LAYERS_AT(path: str) -> bool:
    return path.endswith(digest(LAYERS[0]))


async def test_a_broken_transfer_goes_on_where_it_was_also_after_a_restart(
    tmp_path: Path, registry: DockerRegistry
) -> None:
    """The connection breaks, then the agent ends, then the layer is asked for from there on."""
    ranges: list[str] = []

    def play(path: str, headers: dict[str, str]) -> Answer | None:
        if not LAYERS_AT(path):
            return None
        ranges.append(headers.get("range", ""))
        if len(ranges) > 1:
            return (503, {"retry-after": "600"}, b"") if len(ranges) == 2 else None
        return 200, {"content-length": str(len(LAYERS[0]))}, LAYERS[0][:2_000_000]

    front = Front(registry, play)
    try:
        with trio.move_on_after(30) as scope:
            async with cluster(tmp_path, "n1") as nodes, trio.open_nursery() as nursery:
                node = nodes["n1"]
                await node.registries.allow(Registry(front.host, plain_http=True), None)
                nursery.start_soon(node.pull, f"{front.host}/team/app:1.2")
                while len(ranges) < 2:
                    await trio.sleep(0.01)
                nursery.cancel_scope.cancel()
        assert not scope.cancelled_caught
        assert await pulled_by(tmp_path, front) == "1"
        assert ranges == ["", "bytes=2000000-", "bytes=2000000-"]
    finally:
        front.stop()


async def test_layers_elsewhere_are_read_only_from_where_the_registry_may_keep_them(
    tmp_path: Path, registry: DockerRegistry
) -> None:
    logins: list[str] = []

    def keep(path: str, headers: dict[str, str]) -> Answer | None:
        logins.append(headers.get("authorization", ""))
        return 200, {}, next(each for each in (CONFIG, *LAYERS) if path.endswith(digest(each)[7:]))

    storage = Front(registry, keep)

    def send(path: str, headers: dict[str, str]) -> Answer | None:
        at = f"http://{storage.host}/kept/{path.rpartition(':')[2]}"
        return (307, {"location": at}, b"") if "/blobs/" in path else None

    front = Front(registry, send)
    try:
        assert f"--beside {storage.host}" in await pulled_by(tmp_path / "first", front)
        assert logins == []
        assert await pulled_by(tmp_path / "second", front, beside=(storage.host,)) == "1"
        assert set(logins) == {""}
    finally:
        front.stop()
        storage.stop()


async def test_a_mirror_is_asked_first_and_the_registry_where_it_fails(
    tmp_path: Path, registry: DockerRegistry
) -> None:
    mirror = Front(registry, lambda path, headers: (404, {}, b"") if "manifests" in path else None)
    front = Front(registry, lambda path, headers: None)
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node = nodes["n1"]
            await node.registries.allow(Registry(mirror.host, plain_http=True), None)
            await node.registries.allow(Registry(front.host, plain_http=True, mirrors=(mirror.host,)), None)
            assert ((await node.pull(f"{front.host}/team/app:1.2")) / "srv/version").read_text() == "1"
        assert all("/manifests/" in each for each in front.asked)
        assert sum("/blobs/" in each for each in mirror.asked) == 3
    finally:
        front.stop()
        mirror.stop()


@pytest.mark.parametrize("what", ["manifest", "layer"])
async def test_a_registry_that_lies_is_found_out(tmp_path: Path, registry: DockerRegistry, what: str) -> None:
    def lie(path: str, headers: dict[str, str]) -> Answer | None:
        if what == "layer" and LAYERS_AT(path):
            return 200, {}, bytes(len(LAYERS[0]))
        if what == "manifest" and "/manifests/sha256" in path:
            return 200, {}, b"{}"
        return None

    front = Front(registry, lie)
    try:
        trouble = await pulled_by(tmp_path, front)
        assert "wanted was" in trouble
        assert "\n" not in trouble
    finally:
        front.stop()


async def test_what_a_registry_does_not_have_or_say_is_told(tmp_path: Path, registry: DockerRegistry) -> None:
    async with cluster(tmp_path, "n1") as nodes:
        node = nodes["n1"]
        await node.registries.allow(Registry(registry.host, plain_http=True), None)
        with pytest.raises(UnknownImage, match="it has no team/app:9"):
            await node.images.digest_of(f"{registry.host}/team/app:9")
        await node.registries.allow(Registry(registry.host), None)
        with pytest.raises(FetchInterrupted, match="plain-http"):
            await node.images.digest_of(f"{registry.host}/team/app:1.2")
        silent = f"127.0.0.1:{free_port()}"
        await node.registries.allow(Registry(silent), None)
        with pytest.raises(RegistryUnavailable, match=silent):
            await node.images.digest_of(f"{silent}/app")


async def test_a_registry_that_is_silent_holds_nobody_up(
    tmp_path: Path, registry: DockerRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What it had is what its names mean meanwhile."""
    monkeypatch.setattr("node.containers.images.registry.cluster_pulls.RESOLVED_KEEP_S", 0.0)
    let_go = threading.Event()
    front = Front(registry, lambda path, headers: None)
    try:
        async with cluster(tmp_path, "n1") as nodes:
            node, name = nodes["n1"], f"{front.host}/team/app:1.2"
            await node.registries.allow(Registry(front.host, plain_http=True), None)
            await node.pull(name)
            front.before = let_go.wait
            monkeypatch.setattr("node.containers.images.registry.cluster_pulls.RESOLVE_PATIENCE_S", 0.5)
            begin = trio.current_time()
            for _ in range(40):
                await node.pull(name)
            assert trio.current_time() - begin < 40 * 0.5 / 2, "one of them waits, and not each"
            with pytest.raises(RegistryUnavailable, match=r"no answer .* \(asked by n1\)"):
                await node.images.digest_of(f"{front.host}/team/other")
    finally:
        let_go.set()
        front.stop()


async def test_a_login_outlives_the_key_it_was_sealed_under(tmp_path: Path) -> None:
    """Also on a node that was away while the keys changed, whatever it had."""
    ring, away_ring = (KeyRing(b"k" * 32) for _ in range(2))
    here, away = (
        AllowedRegistries(tmp_path / name, SecretBox(ring_, PURPOSE))
        for name, ring_ in (("here", ring), ("away", away_ring))
    )
    await here.give(here.prepare(Registry("a", user=USER), PASSWORD))
    away.merge(here.entries())
    for each in (ring, away_ring):
        each.use(each.add(b"n" * 32))
    assert here.seal_anew()
    for each in (ring, away_ring):
        each.replace(b"n" * 32)
    assert away.password(away.entries()[0]) is None
    here.merge(away.entries())
    away.merge(here.entries())
    for node in (here, away):
        assert [node.password(each) for each in node.entries()] == [PASSWORD]


async def test_a_change_of_keys_on_a_full_disk_ends_no_agent(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    ring = KeyRing(b"k" * 32)
    allowed = AllowedRegistries(tmp_path / "data" / "registries", SecretBox(ring, PURPOSE))
    shared = SharedRegistries(allowed, RegistryClient(allowed), Wire().join("n1"), list)
    await allowed.give(allowed.prepare(Registry("a", user=USER), PASSWORD))
    ring.use(ring.add(b"n" * 32))
    (tmp_path / "data").rename(tmp_path / "away")
    await shared.seal_anew()
    assert allowed.password(allowed.entries()[0]) == PASSWORD


async def test_a_pull_says_how_far_it_is(
    tmp_path: Path, registry: DockerRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.containers.images.registry.cluster_pulls.POLL_S", 0.05)
    front = Front(registry, once(lambda path: (429, {"retry-after": "1"}, b"") if LAYERS_AT(path) else None))
    try:
        async with cluster(tmp_path, "n1", "n2") as nodes, trio.open_nursery() as nursery:
            node, name = nodes["n1"], f"{front.host}/team/app:1.2"
            await node.registries.allow(Registry(front.host, plain_http=True), None)
            image = await node.images.digest_of(name)
            nursery.start_soon(node.pull, name)
            with trio.fail_after(5):
                while not (said := node.images.fetch_progress(image, name)).endswith(("%", "% (on n2)")):
                    await trio.sleep(0.01)
            assert said.startswith(f"pulling image {name}: ")
    finally:
        front.stop()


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
async def test_what_can_not_be_meant_is_refused(tmp_path: Path, registry: Registry) -> None:
    allowed = AllowedRegistries(tmp_path / "registries", SecretBox(None, PURPOSE))
    with pytest.raises(InvalidValue):
        allowed.prepare(registry, None)
    with pytest.raises(InvalidValue, match="cluster with a key"):
        allowed.prepare(Registry("a", user="b"), "c")


async def test_what_could_not_be_written_is_not_in_force(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    folder.mkdir()
    allowed = AllowedRegistries(folder / "registries", SecretBox(None, PURPOSE))
    kept = await allowed.give(Registry("a"))
    folder.rename(tmp_path / "away")
    with pytest.raises(OSError):
        await allowed.give(Registry("b"))
    with pytest.raises(OSError):
        await allowed.forbid("a")
    assert allowed.entries() == [kept]
