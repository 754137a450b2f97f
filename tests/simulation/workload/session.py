"""Send requests to a simulated cluster, and record them for the checks."""

import dataclasses
import json
import random
import re
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import trio

from node.security.tokens import Tokens
from tests.simulation.cluster import Cluster, HostSpec, Unreachable
from tests.simulation.edges.power import CONFIG
from tests.simulation.support.persistent_data import ACCEPT_ALL
from tests.simulation.workload.history import Exchange, History
from tests.simulation.workload.plan import ADMIN, NOW, OPERATOR, REFERENCE, Machine, Plan, Request
from tests.simulation.workload.requests import ALL_ROUTES, SET_SETTING
from tests.simulation.workload.vocabulary import ARCHIVE, GIB

WAIT_S_MAX = 12.0
IDLE_S = 7
BUSY_S_MAX = 400.0
UNFINISHED = ("pending", "running", "undoing")


def host_spec(plan: Plan, machine: Machine) -> HostSpec:
    config: dict[str, dict[str, Any]] = {
        "node": {"labels": machine.labels},
        "files": {"own_volumes_bytes": 8 * GIB},
        "resources": {"overcommit_step_s": 5.0},
    }
    if plan.sleepers:
        config |= CONFIG
    if machine.gpus:
        config["resources"]["extra"] = {"gpu": str(machine.gpus)}
    for path, value in plan.config.items():
        section, key = path.split(".")
        config.setdefault(section, {})[key] = value
    return HostSpec(cpus=machine.cpus, memory_bytes=machine.memory_bytes, config=config)


async def poll(condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
    """Return whether a condition becomes true in time."""
    deadline = trio.current_time() + timeout_s
    pause_s = 0.5
    while not await condition():
        if trio.current_time() >= deadline:
            return False
        await trio.sleep(pause_s)
        pause_s = min(1.5 * pause_s, 8.0)
    return True


class Session:
    """The clients of one simulation."""

    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        self.cluster = cluster
        self.plan = plan
        self.history = History(time.time())
        self.machines = dict(plan.machines)
        self._rng = random.Random(plan.seed)
        self._ids: dict[str, int | str] = {}
        self._transfer_nodes: dict[str, str] = {}

    @property
    def nodes(self) -> list[str]:
        """The hosts that have not been destroyed, without the sleepers."""
        absent = self.history.destroyed | set(self.plan.sleeper_names)
        return [name for name in self.machines if name not in absent]

    def _any_node(self) -> str:
        ready = [name for name in self.nodes if self.cluster.hosts[name].is_ready]
        return self._rng.choice(ready or self.nodes)

    async def call(
        self, route: str, *arguments: object, body: Any = None, node: str = "", user: str = ADMIN, **query: str
    ) -> Exchange:
        """Send a request that is not in the plan, by default to a random node that is ready."""
        node = node or self._any_node()
        return await self._send(Request(route, tuple(map(str, arguments)), query, body, user, node))

    async def items(self, collection: str, **query: str) -> list[dict[str, Any]]:
        exchange = await self.call(f"GET /v1/{collection}", **query)
        return exchange.document if exchange.succeeded else []

    async def perform(self, request: Request) -> None:
        resolved = self._resolve(msgspec.structs.replace(request, defines=""))
        if resolved is None:
            return
        exchange = await self._send(resolved)
        if not exchange.succeeded or request.is_dry_run or not isinstance(exchange.document, dict):
            return
        returned = next(iter(exchange.job_ids), exchange.document.get("id") or exchange.document.get("session"))
        if request.defines and returned:
            self._ids[request.defines] = returned
        if request.route.endswith("/transfers"):
            self._transfer_nodes[returned] = exchange.document["node"]
        if request.waits:
            await self._wait_for_effect(exchange)

    def _resolve(self, request: Request) -> Request | None:
        if not self._ids.keys() >= set(REFERENCE.findall(repr(request))):
            return None
        body = json.dumps(request.body)
        body = re.sub(f'"({REFERENCE.pattern})"', lambda match: json.dumps(self._ids[match[1]]), body)
        body = re.sub(rf'"{re.escape(NOW)}(\d+)"', lambda match: str(int(time.time()) + int(match[1])), body)
        arguments = [str(self._ids.get(argument, argument)) for argument in request.arguments]
        if "{transfer}" in request.route:
            arguments[0] = self._transfer_nodes.get(arguments[1], arguments[0])
        return msgspec.structs.replace(
            request,
            arguments=tuple(arguments),
            query={name: str(self._ids.get(value, value)) for name, value in request.query.items()},
            body=json.loads(body),
            node=request.node if self.cluster.hosts[request.node].is_running else self._any_node(),
        )

    async def wait_until_idle(self) -> None:
        """Wait until no container has run for IDLE_S, or for BUSY_S_MAX if that never happens."""
        await trio.sleep(IDLE_S)
        with trio.move_on_after(BUSY_S_MAX):
            while any((run.ended_unix_s or time.time()) > time.time() - IDLE_S for run in self.cluster.runs()):
                await trio.sleep(1)

    async def _defective_token(self, request: Request) -> str:
        if request.token == "empty":
            return ""
        tokens = Tokens(bytes(32) if request.token == "forged" else self.cluster.hosts[request.node].keys.primary)
        age_s = 70 if request.token == "expired" else 0
        token = tokens.create(request.user, "user", time.time() - age_s, 60)
        if request.token == "revoked":
            await self.call("DELETE /v1/tokens/{token}", tokens.read(token, time.time()).id)
        return token

    async def _send(self, request: Request) -> Exchange:
        token = await self._defective_token(request) if request.token else None
        exchange = Exchange(request, time.time())
        self.history.exchanges.append(exchange)
        takes_bytes = request.method != "GET" and isinstance(ALL_ROUTES[request.route].body_type, str)
        try:
            response = await self.cluster.request(
                request.node,
                request.method,
                request.path,
                user=request.user,
                role={ADMIN: "admin", OPERATOR: "operator"}.get(request.user, "user"),
                token=token,
                headers=ACCEPT_ALL,
                params=request.query,
                timeout_s=5 if request.query.get("follow") == "1" else 60,
                **({"content": ARCHIVE} if takes_bytes else {"json": request.body}),
            )
        except Unreachable as error:
            exchange.document = str(error)
        else:
            exchange.status = response.status_code
            if re.match(r"application/(problem\+)?json", response.headers.get("content-type", "")):
                exchange.document = response.json()
        exchange.received_unix_s = time.time()
        if request.route == "PATCH /v1/settings":
            self._record_each_change(exchange)
        return exchange

    def _record_each_change(self, exchange: Exchange) -> None:
        """Record a change of several settings as single changes too, so that the checks need only one form."""
        for change in exchange.request.body["changes"]:
            arguments = (change["kind"], change["name"])
            single = msgspec.structs.replace(
                exchange.request, route=SET_SETTING, arguments=arguments, body=change["fields"]
            )
            self.history.exchanges.append(dataclasses.replace(exchange, request=single))

    async def _wait_for_effect(self, exchange: Exchange) -> None:
        document = exchange.document

        async def wait_while(states: tuple[str, ...], timeout_s: float, route: str, name: object, **query: str) -> None:
            async def has_changed() -> bool:
                current = await self.call(route, name, **query)
                return not current.succeeded or current.document["state"] not in states

            await poll(has_changed, timeout_s)

        if exchange.job_ids:
            await wait_while(("pending",), 1.0, "GET /v1/jobs/{id}/explain", exchange.job_ids[0])
        elif "steps" in document and "id" in document:
            await wait_while(UNFINISHED, WAIT_S_MAX, "GET /v1/operations/{id}", document["id"])
        elif "instances" in document:
            route = "GET /v1/services/{name}"
            await wait_while(("updating",), WAIT_S_MAX, route, document["name"], owner=document["owner"])
