"""Generate a request for any route, from its declared path, parameters and body."""

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from node.api.app import ROUTES
from node.api.cluster.settings import BODIES
from node.api.framework.routes import Route
from node.api.schema.job_schema import JobBody
from node.api.schema.setting_fields import KINDS
from tests.simulation.workload import vocabulary
from tests.simulation.workload.bodies import Bodies
from tests.simulation.workload.features import EXCLUDED_ROUTES
from tests.simulation.workload.plan import ADMIN, OPERATOR, Request
from tests.simulation.workload.values import UNKNOWN_JOB, Values, type_info

ALL_ROUTES = {f"{method} {path}": route for path, methods in ROUTES.items() for method, route in methods.items()}
USED_ROUTES = sorted(ALL_ROUTES.keys() - EXCLUDED_ROUTES.keys())
SETTING_TYPES = dict(zip(KINDS, BODIES, strict=True))
SET_SETTING = "PATCH /v1/settings/{kind}/{name}"
CREATORS = {
    "containers": "PUT /v1/containers/{name}",
    "jobs": "POST /v1/jobs",
    "operations": "PUT /v1/projects/{name}",
    "projects": "PUT /v1/projects/{name}",
    "schedules": "PUT /v1/schedules/{name}",
    "services": "PUT /v1/services/{name}",
    "sessions": "POST /v1/jobs/{id}/exec",
    "sites": "POST /v1/sites",
    "transfers": "POST /v1/volumes/{name}/transfers",
}
"""The route that creates an object, by the part of the path that precedes the object's name."""
_RETURNED_IDS = {
    "jobs": r"POST /v1/(jobs|workflows|.*/rerun)",
    "operations": r"(PUT|POST|DELETE) /v1/(projects|containers|drains|volume-restores).*",
    "sessions": r"POST .*/exec",
    "transfers": r"POST .*/transfers",
}
_PARAMETER_TYPES = {"integer": int, "number": float}


class Known(NamedTuple):
    """An object that an earlier request has probably created."""

    name: str
    owner: str


def _collections(route: str) -> list[str]:
    return re.findall(r"([^/]+)(?=/{)", route.replace("/tasks/{", "/jobs/{"))


class Requests:
    """A source of requests, most of which refer to the objects of earlier ones."""

    def __init__(self, values: Values, bodies: Bodies, settings: Sequence[str]) -> None:
        self._values = values
        self._bodies = bodies
        self._settings = settings
        self._known: defaultdict[str, list[Known]] = defaultdict(list)
        self._references = 0

    def prerequisite(self, route: str) -> str:
        """Return the route that must create an object before `route` can succeed, or else `route` itself."""
        for collection in _collections(route):
            creator = CREATORS.get(collection, route)
            if creator != route and not self._known[collection]:
                return self.prerequisite(creator)
        return route

    def request(self, route: str) -> Request:
        if "/settings/" in route:
            return self.setting(route, self._values.choose(self._settings))
        declared = ALL_ROUTES[route]
        targets = [self._target(route, collection) for collection in _collections(route)]
        owner = targets[-1].owner if targets else self._values.choose(self._values.users)
        user = self._caller(route, owner)
        query = self._query(route)
        has_owner = any(parameter.name == "owner" for parameter in declared.parameters)
        if user != owner and has_owner and route != "POST /v1/jobs":  # The checks take a job's submitter as its owner.
            query["owner"] = owner
        body = self._body(route, declared, owner)
        for volume in re.findall(r"'folder': '(\w+)'", str(body)):
            self._known["volumes"].append(Known(volume, owner))
        return Request(
            route,
            arguments=tuple(target.name for target in targets),
            query=query,
            body=body,
            user=user,
            node=self._values.choose(self._values.nodes),
            defines=self._reference(route, user),
        )

    def setting(self, route: str, description: str, name: str = "") -> Request:
        """Return a request for a setting. `description` has the form of `Feature.settings`.

        With `name`, the request creates that setting with its first values.
        """
        values = self._values
        kind, _, preferred = description.partition(":")
        is_first = bool(name)
        name = values.choose([name] if name else vocabulary.SETTING_NAMES.get(kind, ["default"]))
        body = None
        if route.startswith(("PUT", "PATCH")):
            struct = type_info(SETTING_TYPES[kind])
            body = values.struct(struct, kind, (0.5 if preferred else 2) / len(struct.fields))
            for preference in filter(None, preferred.split(",")):
                field, _, first_values = preference.partition("=")
                values.set_field(body, struct, field)
                if is_first and first_values:
                    body[field] = first_values == "true" or values.choose(first_values.split("|"))
        user = OPERATOR if values.chance(0.95) else values.choose(values.users)
        return Request(route, (kind, name)[: route.count("{")], body=body, user=user, node=values.choose(values.nodes))

    def _setting_change(self) -> dict[str, Any]:
        request = self.request(SET_SETTING)
        kind, name = request.arguments
        return {"kind": kind, "name": name, "fields": request.body}

    def _target(self, route: str, collection: str) -> Known:
        values = self._values
        known = self._known[collection]
        creates = route == CREATORS.get(collection)
        if known and values.chance(0.7 if creates else 0.97):
            return values.choose(known[-5:])
        target = Known(values.choose(vocabulary.NAMES.get(collection, [UNKNOWN_JOB])), values.choose(values.users))
        if creates:
            known.append(target)
        return target

    def _caller(self, route: str, owner: str) -> str:
        if self._values.chance(0.06):
            return self._values.choose((*self._values.users, OPERATOR, ADMIN))
        if ALL_ROUTES[route].admins or "/images" in route:
            return ADMIN
        return OPERATOR if ALL_ROUTES[route].operators else owner

    def _query(self, route: str) -> dict[str, str]:
        parameters = ALL_ROUTES[route].parameters
        query = {}
        for parameter in parameters:
            if parameter.name == "owner" or not self._values.chance(0.05 if route in CREATORS.values() else 0.2):
                continue
            if isinstance(parameter.values, tuple):
                query[parameter.name] = self._values.choose(parameter.values)
            else:
                kind = type_info(_PARAMETER_TYPES.get(parameter.values, str))
                query[parameter.name] = str(self._values.of(kind, f"{route.rpartition('/')[2]}.{parameter.name}"))
        return query

    def _reference(self, route: str, owner: str) -> str:
        for collection, pattern in _RETURNED_IDS.items():
            if re.fullmatch(pattern, route):
                self._references += 1
                reference = f"$id{self._references}"
                self._known[collection].append(Known(reference, owner))
                if collection == "jobs":
                    self._values.jobs.append(reference)
                return reference
        return ""

    def _body(self, route: str, declared: Route, owner: str) -> Any:
        bodies = self._bodies
        if route == "POST /v1/jobs":
            return [bodies.job() for _ in range(4)] if self._values.chance(0.15) else bodies.job()
        if route == "PATCH /v1/settings":
            return {"changes": [self._setting_change() for _ in range(2)]}
        kind = declared.body_type or declared.types.get("body")
        if kind is None or isinstance(kind, str):
            return None
        body = self._values.of(type_info(kind), route.rpartition("/")[2])
        if route == CREATORS["containers"]:
            return {field: value for field, value in bodies.service().items() if field != "replicas"}
        if route == CREATORS["schedules"]:
            self._values.set_field(body, type_info(kind), self._values.choose(("overlap", "missed", "timezone")))
            return bodies.job() | {field: body[field] for field in body if field not in JobBody.__struct_fields__}
        if route.endswith("/v1/services/{name}"):
            return bodies.service()
        if route == CREATORS["projects"]:
            return body | bodies.project()
        if route == CREATORS["sessions"]:
            return {"argv": self._values.choose(vocabulary.BATCH_COMMANDS).split(), "tty": self._values.chance(0.3)}
        if route == CREATORS["transfers"] and self._values.chance(0.9):
            return {"kind": "copy", "to": "spare"} if body["kind"] == "copy" else {"kind": body["kind"]}
        if route == CREATORS["sites"]:
            key = f"b:u:{owner}:{self._values.choose((1, 2))}"
            self._known["sites"].append(Known(key, owner))
            self._values.set_field(body, type_info(kind), "idle_minutes")
            return body | {"backend": key, "user": owner}
        if route == "POST /v1/workflows":
            return bodies.workflow()
        return body
