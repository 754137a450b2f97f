"""Fixtures for CLI tests: a fake agent with prepared responses."""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl

import msgspec
import pytest

from fofoca.api import Request
from fofoca.routes import ResponseApi
from fofoca.transport.agents import ApiResponse
from fofoca_cli.program import run
from fofoca_cli.support import connect
from node.base.errors import ApiProblem
from tests.fofoca_cli import prepared_operations


@dataclass
class PreparedAgent(ResponseApi):
    """A fake agent with a queue of responses for each method and path. The last response repeats indefinitely."""

    responses: dict[tuple[str, str], list[Any]] = field(default_factory=dict)
    requests: list[tuple[str, str, Any]] = field(default_factory=list)
    sent: list[Any] = field(default_factory=list)
    addresses = ()

    def prepare(self, method: str, path: str, *responses: Any) -> None:
        self.responses[(method, path)] = list(responses)

    def with_token(self, token: str) -> PreparedAgent:
        return self

    def get(self, path: str, *, read_timeout_s: float = 0, **query: Any) -> ApiResponse:
        return self._respond("GET", path, {name: value for name, value in query.items() if value is not None})

    def request(self, method: str, path: str, body: Any = None) -> ApiResponse:
        if method == "GET" and (method, path) not in self.responses:
            path, _, query = path.partition("?")
            body = dict(parse_qsl(query)) if query else body
        return self._respond(method, path, body)

    def put_stream(self, request: Request, chunks: Iterable[bytes], read_timeout_s: float) -> ApiResponse:
        return self._respond("PUT", request.target, b"".join(chunks))

    def get_stream(self, request: Request, read_timeout_s: float) -> Iterator[bytes]:
        yield self._respond("GET", request.target, None).body

    def post_stream(self, request: Request, read_timeout_s: float) -> Iterator[bytes]:
        whole = self._respond("POST", request.target, request.body).body
        for start in range(0, len(whole), 7):
            yield whole[start : start + 7]

    def _respond(self, method: str, path: str, given: Any) -> ApiResponse:
        queue = self.responses.get((method, path))
        if queue is None and method == "PUT" and path.endswith("?plan=1"):
            # A project's plan finds no obstacle unless a test prepares one.
            plan = {"name": given["name"], "version": 1, "changes": [], "instances": [], "starts": 1, "doing": ""}
            return ApiResponse(200, {}, json.dumps(plan | {"replicas": 1}).encode())
        if queue is None and path == "/v1/cluster/version" and any("/settings" in key for _, key in self.responses):
            return ApiResponse(200, {}, b'{"supported": 11}')
        if queue is None and path == "/v1/volume-plans?plan=1":
            return ApiResponse(200, {}, b'{"nodes": {}}')
        if queue is None and method == "GET" and path.startswith("/v1/services/"):
            name = path.rpartition("/")[2]  # A service has the status that the response to its last change had.
            changed = (
                sent_body
                for sent_body in reversed(self.sent)
                if isinstance(sent_body, dict) and sent_body.get("name") == name
            )
            if status := next(changed, None):
                return ApiResponse(200, {}, json.dumps(status).encode())
        if queue is None and (method, path) == ("GET", "/v1/services") and self.sent:
            return ApiResponse(200, {}, b"[]")  # After a deployment, its project has no other services.
        if queue is None and path.startswith(("/v1/projects", "/v1/containers", "/v1/drains")):
            if path.endswith("/versions"):
                return ApiResponse(200, {}, b"{}")
            return ApiResponse(200, {}, msgspec.json.encode(prepared_operations.respond(self, method, path, given)))
        self.requests.append((method, path, given))
        if queue is None:
            raise ApiProblem(404, {"title": "not found", "detail": f"no such thing: {path}"})
        response = queue.pop(0) if len(queue) > 1 else queue[0]
        self.sent.append(response)
        if isinstance(response, Exception):
            raise response
        if isinstance(response, ApiResponse):
            return response
        return ApiResponse(200, {}, json.dumps(response).encode())


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> PreparedAgent:
    prepared = PreparedAgent()
    monkeypatch.setattr(connect, "agents", lambda node_api=None: prepared)
    return prepared


@dataclass(frozen=True)
class Result:
    code: int
    out: str
    err: str


@pytest.fixture
def fofoca(capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Callable[..., Result]:
    monkeypatch.delenv("FOFOCA_DEBUG", raising=False)
    monkeypatch.delenv("FOFOCA_LAB", raising=False)

    def call(*args: str) -> Result:
        with pytest.raises(SystemExit) as ended:
            run(args)
        captured = capfdbinary.readouterr()
        assert isinstance(ended.value.code, int)
        return Result(ended.value.code, captured.out.decode(), captured.err.decode())

    return call
