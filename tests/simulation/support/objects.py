"""The kinds of object that users create and remove, and a record of what the responses to these changes guarantee."""

import hashlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import trio

from tests.simulation.cluster import IMAGE, Cluster, Unreachable, image_archive

SMALL = {"argv": ["sleep", "9000"], "image": IMAGE, "cpu_milli": 10, "memory_bytes": 16 << 20}
OPERATION_S = 15

Request = tuple[str, str, dict]
"""A method, a path below /v1, and the options of `Cluster.request`."""


@dataclass(frozen=True)
class Kind:
    """A kind of object, as the API shows it.

    `listing`: the path that lists the objects.
    `creation`, `removal`: return the requests for an object with a given name.
    `stored_as`: the kinds of the store's records that these requests write.
    `listed_as`: returns the text by which an object appears in the list.
    """

    listing: str
    creation: Callable[[str], Request]
    removal: Callable[[str], Request]
    stored_as: tuple[str, ...] = ()
    listed_as: Callable[[str], str] = str


def request(method: str, path: str, body: dict | None = None) -> Callable[[str], Request]:
    return lambda name: (method, path.format(name), {"json": body})


def put(listing: str, body: dict | None, *stored_as: str, path: str = "{}") -> Kind:
    path = f"{listing}/{path}"
    return Kind(listing, request("PUT", path, body), request("DELETE", path), stored_as or (listing,))


def site_key(name: str) -> str:
    return f"b:u:{name}:1"


def site_request(name: str, query: str = "?asleep=1", **fields) -> Request:
    body = {"backend": site_key(name), "user": name, "application": "demo", **fields}
    return "POST", f"sites{query}", {"json": body}


def archive(name: str) -> bytes:
    return image_archive(name.encode())


def digest(name: str) -> str:
    return hashlib.sha256(archive(name)).hexdigest()


def with_volume(name: str) -> Request:
    volumes = [{"name": name, "target": "/data"}]
    return "POST", "jobs", {"json": SMALL | {"argv": ["exit", "0"], "files": {"volumes": volumes}}}


def token_id(name: str) -> str:
    return digest(name)[:12]


def token_request(name: str) -> Request:
    now = int(time.time())
    body = {"id": token_id(name), "name": name, "role": "user", "issued_unix_s": now, "expires_unix_s": now + 9000}
    return "POST", "tokens", {"json": body}


def domains(name: str, value: list[str] | None) -> Request:
    return "PATCH", "ingress", {"json": {"domains": {name: value}}}


SITES = Kind("sites", site_request, request("DELETE", "sites/b:u:{}:1"), listed_as=site_key)
TOKENS = Kind(
    "tokens",
    token_request,
    lambda name: ("DELETE", f"tokens/{token_id(name)}", {}),
    ("issued-tokens", "revoked-tokens"),
)
JOBS = Kind(
    "jobs?state=pending",
    lambda name: ("POST", "jobs", {"json": SMALL | {"name": name, "queueing": {"hold": True}}}),
    request("DELETE", "jobs/{}"),
)
VOLUMES = Kind("volumes", with_volume, request("DELETE", "volumes/{}"), ("volumes",))
FILES = Kind(
    "files",
    lambda name: ("PUT", f"files/sha256:{digest(name)}", {"content": archive(name)}),
    lambda name: ("DELETE", f"files/sha256:{digest(name)}", {}),
    listed_as=digest,
)
IMAGES = Kind(
    "images",
    lambda name: ("PUT", f"images/{name}", {"content": archive(name)}),
    request("DELETE", "images/{}"),
    ("images",),
)
NAMED_KINDS = (
    SITES,
    TOKENS,
    JOBS,
    VOLUMES,
    FILES,
    IMAGES,
    put("secrets", {"content": "eA=="}),
    put("schedules", SMALL | {"every": "day"}),
    put("services", SMALL | {"replicas": 0}),
    put("registries", {}, path="{}.example"),
    put("host-names", None, "host-names", "site-host-names", path="{}.example"),
    put("containers", SMALL, "services", path="{}-box"),
    put("settings", {}, path="account/{}"),
    Kind(
        "settings",
        request("PUT", "settings/volumes/quota-{}", {"size_bytes_max": 1 << 30, "users": ["bob"]}),
        request("DELETE", "settings/volumes/quota-{}"),
        ("volume-quotas",),
    ),
    Kind(
        "settings",
        request("PUT", "settings/host-volume/{}", {"path": "/srv/data", "constraints": ["node=none"]}),
        request("DELETE", "settings/host-volume/{}"),
        ("host-settings",),
    ),
    Kind(
        "projects",
        request("PUT", "projects/{}", {"services": [{"name": "web", "definition": SMALL | {"replicas": 0}}]}),
        request("POST", "projects/{}/remove", {}),
        ("projects", "operations"),
    ),
    Kind("suspensions", request("POST", "users/{}/suspend", {}), request("POST", "users/{}/resume"), ("suspensions",)),
    Kind("ingress", lambda name: domains(name, [f"{name}.test"]), lambda name: domains(name, None), ("ingress",)),
)
"""The kinds whose objects are independent of each other. No name may be used for two objects, or contain another."""
BACKUP_POLICIES = Kind(
    "volume-backups",
    request("PATCH", "volumes/{}/backups", {"every_s": 0}),
    request("DELETE", "volumes/{}/backups"),
    ("backup-policies", "credentials"),
)
"""A policy has the name of an existing volume."""
VERSION_HOLD = Kind(
    "cluster/version",
    request("POST", "cluster/version", {"held": True}),
    request("POST", "cluster/version", {"held": False}),
    ("version-hold",),
    lambda _: '"held":true',
)


@dataclass
class Changes:
    """Sends changes, and records their required effects. An unknown outcome has none."""

    cluster: Cluster
    exists: dict[tuple[Kind, str], bool] = field(default_factory=dict)
    refusals: list[str] = field(default_factory=list)
    _job_ids: dict[str, str] = field(default_factory=dict)
    _key_id: str = ""

    async def prepare(self) -> None:
        """Allow volumes, and add a key for tokens."""
        await self.outcome("n1", ("PUT", "settings/volumes/all", {"json": {"size_bytes_max": 1 << 40}}))
        await trio.sleep(3)
        self._key_id = (await self.cluster.request("n1", "POST", "/v1/keys", json={"add": "new"})).json()["id"]

    async def outcome(self, node: str, change: Request) -> bool | None:
        """Return True if a change was acknowledged, False if it was refused, and None if its outcome is unknown."""
        method, path, options = change
        try:
            response = await self.cluster.request(node, method, f"/v1/{path}", timeout_s=15, **options)
        except Unreachable:
            return None
        assert response.status_code not in (400, 422, 500), (path, response.text)
        if response.is_error:
            self.refusals.append(f"{method} {path}: {response.text}")
            return None if response.json()["code"] == "outcome-unknown" else False
        if response.status_code == 202 and "steps" in response.json():
            await trio.sleep(OPERATION_S)
            operation = await self.cluster.request(node, "GET", f"/v1/operations/{response.json()['id']}")
            return operation.json().get("state") == "succeeded" or None  # A failed operation can have had effects.
        if path == "jobs" and "name" in options["json"]:
            self._job_ids[options["json"]["name"]] = response.json()["id"]
        return True

    async def create(self, node: str, kind: Kind, name: str) -> None:
        change = kind.creation(name)
        if kind is TOKENS:
            change[2]["json"]["key_id"] = self._key_id
        outcome = await self.outcome(node, change)
        if outcome is not None:
            self.exists[kind, name] = outcome

    async def remove(self, node: str, kind: Kind, name: str) -> None:
        del self.exists[kind, name]
        outcome = await self.outcome(node, kind.removal(self._job_ids[name] if kind is JOBS else name))
        if outcome is not None:
            self.exists[kind, name] = not outcome

    async def differences(self, nodes: Iterable[str], absent: str = "") -> list[str]:
        """Return the objects that a node wrongly lists or omits. A list that names the `absent` host may omit some."""
        differences = []
        for node in nodes:
            paths = sorted({kind.listing for kind, _ in self.exists})
            responses = {path: await self.cluster.request(node, "GET", f"/v1/{path}") for path in paths}
            for (kind, name), exists in self.exists.items():
                response = responses[kind.listing]
                assert response.is_success, response.text
                named = [response.headers.get(f"x-fofoca-{header}") for header in ("missing", "asleep")]
                is_excused = exists and absent in named
                listed = response.text
                if kind is BACKUP_POLICIES:  # A volume without a policy of its own gets an automatic one.
                    listed = str([policy for policy in response.json() if not policy["is_automatic"]])
                if (kind.listed_as(name) in listed) != exists and not is_excused:
                    differences.append(f"{node} {'omits' if exists else 'lists'} {name} in {kind.listing}")
        return differences
