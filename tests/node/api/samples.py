"""Sample requests, fake services and response checks for API tests."""

from types import SimpleNamespace

import httpx
import trio
import trio.testing

from node.base.errors import PeerUnreachable, UnknownSite
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.service import InstanceView, Service, ServiceState, ServiceVersion, ServiceView
from scheduler.model.site import Site, SitePhase, SiteView
from tests.node.api.conftest import FakeNode, make_cluster

JOB = {"name": "hello", "argv": ["echo", "hi"], "cpu_milli": 250, "memory_bytes": 64 << 20, "image": "busybox"}

SITE_REQUEST = {"backend": "b:u:ana:1", "user": "ana", "application": "demo;port=8080", "domains": ["ana.br"]}
AWAKE = {"address": "10.77.1.5", "port": 8080, "node": "n2"}


def problem(response: httpx.Response, status: int, kind: str) -> dict:
    assert response.status_code == status, response.text
    assert response.headers["content-type"] == "application/problem+json"
    document = response.json()
    assert document["type"] == f"urn:fofoca:problem:{kind}"
    assert document["status"] == status
    assert document["title"]
    assert document["detail"]
    assert "Traceback" not in response.text
    return document


class UnresponsivePeers:
    """Fake peers whose calls always time out."""

    def register(self, _method: str, _receiver: object) -> None:
        """Ignore the registration, because the application is built a second time for the same node."""

    async def call(self, node: str, _method: str, _payload: bytes, timeout_s: float) -> bytes:
        await trio.sleep(timeout_s)
        raise PeerUnreachable(node, "no answer")


def serving_node(controller: str) -> FakeNode:
    """Return n1 with a service that has one instance on n1 and one on n2."""
    spec = JobSpec(name="web", argv=("a",), image="shop", request=Resources(), kind=JobKind.SERVICE)
    version = ServiceVersion(1, spec)
    service = Service("ana", "web", 1, controller, (version,), 1, proven=1, replicas=2)
    instances = tuple(InstanceView(1000 + n, 0, f"n{n}", State.RUNNING, 1, ready=True) for n in (1, 2))
    view = ServiceView(service, ServiceState.HEALTHY, instances)
    machine = SimpleNamespace(
        matching_service_names=lambda _owner, name, _image: [name],
        service_keeper=lambda _key: controller,
        can_control_services=lambda _node: True,
    )
    node = make_cluster()["n1"]
    control = SimpleNamespace(machine=machine, show=lambda _key: view, address_of=lambda _key: "240.0.0.9")
    node.provide(peers=UnresponsivePeers(), services=control)
    return node


class FakeSites:
    """An in-memory site store whose sites wake immediately."""

    def __init__(self) -> None:
        self.sites: dict[str, SiteView] = {}
        self.calls: list[tuple[str, str, float]] = []
        self.fail_with: Exception | None = None

    async def ensure_awake(self, site: Site, wait_s: float) -> SiteView:
        if self.fail_with is not None:
            raise self.fail_with
        self.calls.append(("want", site.key, wait_s))
        view = SiteView(site.key, site.owner, SitePhase.AWAKE, "n1", site.hosts, site.application, **AWAKE)  # type: ignore[arg-type]
        self.sites[site.key] = view
        return view

    async def list_sites(self, owner: str, _call_nodes: object = None) -> tuple[list[SiteView], list[str]]:
        return [view for view in self.sites.values() if owner in ("", view.owner)], ["n9"]

    async def may_exist(self, key: str) -> bool:
        return key in self.sites

    async def show(self, key: str) -> SiteView:
        if key not in self.sites:
            raise UnknownSite(f"no site {key}")
        return self.sites[key]

    async def wake(self, key: str, wait_s: float) -> SiteView:
        return await self._record("wake", key, wait_s)

    async def sleep(self, key: str) -> SiteView:
        return await self._record("sleep", key, 0.0)

    async def drop(self, key: str) -> SiteView:
        view = await self._record("drop", key, 0.0)
        del self.sites[key]
        return view

    async def busy(self, key: str, for_s: float) -> SiteView:
        return await self._record("busy", key, for_s)

    async def _record(self, action: str, key: str, value: float) -> SiteView:
        if self.fail_with is not None:
            raise self.fail_with
        self.calls.append((action, key, value))
        return self.sites[key]
