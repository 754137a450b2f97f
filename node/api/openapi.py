"""Generate the OpenAPI 3.1 description from the route declarations.

Parameters and bounds are the ones that validate requests. Schemas come from handler signatures, and descriptions come
from docstrings. The description is served without a token.
"""

import re
from collections.abc import Awaitable, Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from node.api.framework.parameters import Parameter
from node.api.framework.problems import MEDIA_TYPE as PROBLEM
from node.api.framework.routes import ROUTES, ResponseType, Route
from node.api.schema.documents import ProblemDocument

PATH = "/v1/openapi.json"
EXAMPLES = Path(__file__).with_name("examples.json")
"""Real example responses by route, recorded by tools/http-examples."""
JSON = "application/json"
REFERENCE = "#/components/schemas/{name}"
PATH_PARAMETERS = {
    "id": (
        "A job ID, optionally with a task selection: `12001`, `12001.0-24,30`.",
        r"^[1-9][0-9]{0,18}([._][0-9,:%\[\]-]+)?$",
    ),
    "invitation": ("An invitation ID.", r"^[0-9a-f]+$"),
    "session": ("The session ID returned by `exec`.", ""),
    "digest": ("The digest of an archive.", r"^sha256:[0-9a-f]{64}$"),
    "transfer": ("The ID of a volume transfer.", r"^[0-9a-f]+$"),
    "name": ("The name of the resource.", r"^[^/]+$"),
    "kind": ("The kind of setting.", r"^[a-z]+$"),
    "reference": ("An image: `NAME[:TAG]` or a digest.", r"^[^/]+(/[^/]+)*$"),
    "host": ("A registry: `HOST[:PORT]`.", r"^[^/]+$"),
    "token": ("A token ID.", r"^[0-9a-f]+$"),
    "key": ("A site's key: `b:u:USER:INSTANCE`.", r"^[^/]+$"),
}
HEADERS = {
    "POST /v1/jobs": (
        "Idempotency-Key",
        "A client-chosen key for the submission. Repeating the key returns the ID of the first job.",
    ),
    "GET /v1/events": ("Last-Event-ID", "With `follow`, the `id` of the last event that the client received."),
}


def endpoint(version: str) -> Callable[[Request], Awaitable[Response]]:
    """Return the handler that serves the description, which is generated on the first request."""

    @cache
    def body() -> bytes:
        return msgspec.json.encode(describe(version))

    async def serve(_request: Request) -> Response:
        return Response(body(), media_type=JSON)

    return serve


def describe(version: str) -> dict[str, Any]:
    collector = _SchemaCollector()
    examples = msgspec.json.decode(EXAMPLES.read_bytes())
    paths: dict[str, dict[str, Any]] = {}
    for path, methods in ROUTES.items():
        openapi_path = path.replace(":path}", "}")
        for method, route in methods.items():
            request = f"{method} {openapi_path}"
            operation = _operation(request, route, collector)
            if example := examples.get(request):
                operation["responses"][str(example["status"])]["content"][JSON]["example"] = example["answer"]
            paths.setdefault(openapi_path, {})[method.lower()] = operation
    problem = {"description": "An error.", "content": _content(PROBLEM, collector.schema(ProblemDocument))}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Fofoca",
            "version": version,
            "description": "Every node serves the same API, and any node accepts any request.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": collector.components(),
            "responses": {"Problem": problem},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


class _SchemaCollector:
    """Collects types and returns placeholder schemas, which `components` fills in once all types are known."""

    def __init__(self) -> None:
        self._kinds: list[Any] = []
        self._placeholders: list[dict[str, Any]] = []

    def schema(self, kind: Any) -> dict[str, Any]:
        """Return the schema for a type.

        A tuple means any of its types, and a list means an array of its element type.
        """
        if isinstance(kind, tuple):
            return {"anyOf": [self.schema(alternative) for alternative in kind]}
        if isinstance(kind, list):
            return {"type": "array", "items": self.schema(kind[0])}
        self._kinds.append(kind)
        self._placeholders.append({})
        return self._placeholders[-1]

    def components(self) -> dict[str, Any]:
        """Fill in all placeholder schemas and return the components that they refer to."""
        schemas, components = msgspec.json.schema_components(self._kinds, ref_template=REFERENCE)
        for placeholder, schema in zip(self._placeholders, schemas, strict=True):
            placeholder.update(schema)
        return {name: components[name] for name in sorted(components)}


def _operation(request: str, route: Route, collector: _SchemaCollector) -> dict[str, Any]:
    _, _, path = request.partition(" ")
    text = " ".join((route.handler.__doc__ or "").split())
    summary, *details = re.split(r"(?<=\.) ", text, maxsplit=1)  # after the first sentence
    document: dict[str, Any] = {
        "operationId": "_".join(re.findall(r"[a-z]+", request.lower().replace("/v1/", "/"))),
        "tags": [path.split("/")[2]],
        "summary": summary,
        **({"description": details[0]} if details else {}),
        "parameters": [*_path_parameters(path), *map(_parameter, route.parameters), *_header(request)],
        "responses": {**_responses(route, collector), "default": {"$ref": "#/components/responses/Problem"}},
    }
    if body_type := route.body_type or route.types.get("body"):
        media = body_type if isinstance(body_type, str) else JSON
        schema = {} if isinstance(body_type, str) else collector.schema(body_type)
        document["requestBody"] = {"required": not route.optional, "content": _content(media, schema)}
    return document


def _responses(route: Route, collector: _SchemaCollector) -> dict[str, Any]:
    responses: dict[str, Any] = {}
    for declared in route.answers or (ResponseType(route.types["return"], route.status),):
        media = declared.kind if isinstance(declared.kind, str) else JSON
        schema = {} if isinstance(declared.kind, str) else collector.schema(declared.kind)
        response = responses.setdefault(str(declared.status), {"description": "Success.", "content": {}})
        response["content"] |= _content(media, schema)
        if route.headers and "headers" not in response:
            response["headers"] = {name: {"schema": {"type": "string"}} for name in route.headers}
    return responses


def _content(media: str, schema: dict[str, Any]) -> dict[str, Any]:
    return {media: {"schema": schema}}


def _path_parameters(path: str) -> Iterator[dict[str, Any]]:
    for name in re.findall(r"{(\w+)}", path):
        meaning, pattern = PATH_PARAMETERS[name]
        schema: dict[str, Any] = {"type": "string", "minLength": 1}
        if pattern:
            schema["pattern"] = pattern
        yield {"name": name, "in": "path", "required": True, "description": meaning, "schema": schema}


def _header(request: str) -> Iterator[dict[str, Any]]:
    if request in HEADERS:
        name, meaning = HEADERS[request]
        yield {"name": name, "in": "header", "description": meaning, "schema": {"type": "string"}}


def _parameter(parameter: Parameter) -> dict[str, Any]:
    schema: dict[str, Any]
    if isinstance(parameter.values, tuple):
        schema = {"type": "string", "enum": list(parameter.values), "default": parameter.values[0]}
    else:
        schema = {"type": ["number", "string"] if parameter.values == "timestamp" else parameter.values}
        if parameter.values != "string":
            schema["minimum"] = parameter.low
        if parameter.high is not None:
            schema["maximum"] = parameter.high
        if parameter.values == "integer":
            schema["default"] = parameter.default
    return {"name": parameter.name, "in": "query", "description": parameter.meaning, "schema": schema}
