"""The requests of the HTTP API for jobs, nodes, events, services and volumes.

`Client`, the command line, the Slurm commands and the lab all build these requests here. Each has its own subclass of
`Api`, which only defines how a request is sent. This module imports nothing slow, because every command loads it.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar

Response = TypeVar("Response")
QueryValue = str | int | float | None
JobSelector = int | str
"""A job ID, or some tasks of a job as in "12001.0-9"."""

EVENTS = "/v1/events"


def quoted(text: str, safe: str = "") -> str:
    """Percent-encode a path segment or a query value, except for the characters in `safe`."""
    if text.isascii() and text.translate(str.maketrans("", "", f"._-~{safe}")).isalnum():
        return text
    from urllib.parse import quote  # Importing it takes longer than a request.

    return quote(text, safe=safe)


def target(path: str, query: Mapping[str, object]) -> str:
    """Return the request target: the path plus the query parameters that are not None."""
    parameters = [f"{name}={quoted(str(value), ',:')}" for name, value in query.items() if value is not None]
    return f"{path}?{'&'.join(parameters)}" if parameters else path


def _service(name: str) -> str:
    return f"/v1/services/{quoted(name)}"


def _volume(name: str) -> str:
    return f"/v1/volumes/{quoted(name)}"


class Api(Generic[Response]):
    """One method for each request. `body` is sent as JSON. Query parameters that are None are omitted."""

    @abstractmethod
    def request(self, method: str, path: str, body: Any = None) -> Response:
        """Send a request. `path` includes the query."""

    def get(self, path: str, **query: Any) -> Response:
        return self.request("GET", target(path, query))

    def post(self, path: str, body: Any, **query: Any) -> Response:
        return self.request("POST", target(path, query), body)

    def put(self, path: str, body: Any, **query: Any) -> Response:
        return self.request("PUT", target(path, query), body)

    def patch(self, path: str, body: Any, **query: Any) -> Response:
        return self.request("PATCH", target(path, query), body)

    def delete(self, path: str, **query: Any) -> Response:
        return self.request("DELETE", target(path, query))

    # --- The cluster

    def get_identity(self, **query: Any) -> Response:
        return self.get("/v1/version", **query)

    def list_nodes(self, **query: Any) -> Response:
        return self.get("/v1/nodes", **query)

    def get_node(self, name: str) -> Response:
        return self.get(f"/v1/nodes/{quoted(name)}")

    def list_events(self, **query: Any) -> Response:
        return self.get(EVENTS, **query)

    # --- Jobs

    def submit_job(self, body: Any, **query: Any) -> Response:
        return self.post("/v1/jobs", body, **query)

    def submit_workflow(self, body: Any, **query: Any) -> Response:
        return self.post("/v1/workflows", body, **query)

    def list_jobs(self, **query: Any) -> Response:
        return self.get("/v1/jobs", **query)

    def get_job(self, job: JobSelector, **query: Any) -> Response:
        return self.get(f"/v1/jobs/{job}", **query)

    def explain_job(self, job: JobSelector) -> Response:
        return self.get(f"/v1/jobs/{job}/explain")

    def get_logs(self, job: JobSelector, **query: Any) -> Response:
        return self.get(f"/v1/jobs/{job}/logs", **query)

    def update_job(self, job: JobSelector, body: Any, **query: Any) -> Response:
        return self.patch(f"/v1/jobs/{job}", body, **query)

    def control_job(self, job: JobSelector, action: str, body: Any = None, **query: Any) -> Response:
        """Apply an action, such as hold, release, requeue, freeze, thaw, signal or exec."""
        return self.post(f"/v1/jobs/{job}/{action}", {} if body is None else body, **query)

    def rerun_job(self, job: JobSelector, **fields: Any) -> Response:
        return self.control_job(job, "rerun", fields)

    def cancel_job(self, job: JobSelector) -> Response:
        return self.delete(f"/v1/jobs/{job}")

    # --- Services and volumes

    def list_services(self, **query: Any) -> Response:
        return self.get("/v1/services", **query)

    def get_service(self, name: str, **query: Any) -> Response:
        return self.get(_service(name), **query)

    def deploy_service(self, name: str, body: Any, **query: Any) -> Response:
        return self.put(_service(name), body, **query)

    def update_service(self, name: str, body: Any, **query: Any) -> Response:
        return self.patch(_service(name), body, **query)

    def scale_service(self, name: str, replicas: int, **query: Any) -> Response:
        return self.post(f"{_service(name)}/scale", {"replicas": replicas}, **query)

    def restart_service(self, name: str, **query: Any) -> Response:
        return self.post(f"{_service(name)}/restart", {}, **query)

    def roll_back_service(self, name: str, version: int, **query: Any) -> Response:
        return self.post(f"{_service(name)}/rollback", {"version": version}, **query)

    def remove_service(self, name: str, **query: Any) -> Response:
        return self.delete(_service(name), **query)

    def list_volumes(self, **query: Any) -> Response:
        return self.get("/v1/volumes", **query)

    def transfer_volume(self, name: str, body: Any, **query: Any) -> Response:
        return self.post(f"{_volume(name)}/transfers", body, **query)

    def remove_volume(self, name: str, **query: Any) -> Response:
        return self.delete(_volume(name), **query)

    # --- Projects, system containers and operations

    def list_projects(self, **query: Any) -> Response:
        return self.get("/v1/projects", **query)

    def deploy_project(self, name: str, body: Any, **query: Any) -> Response:
        return self.put(f"/v1/projects/{quoted(name)}", body, **query)

    def control_project(self, name: str, action: str, body: Any, **query: Any) -> Response:
        """Apply one of the actions start, stop, rollback and remove."""
        return self.post(f"/v1/projects/{quoted(name)}/{action}", body, **query)

    def list_containers(self, **query: Any) -> Response:
        return self.get("/v1/containers", **query)

    def create_container(self, name: str, body: Any, **query: Any) -> Response:
        return self.put(f"/v1/containers/{quoted(name)}", body, **query)

    def control_container(self, name: str, action: str, body: Any, **query: Any) -> Response:
        """Apply one of the actions start, stop, snapshot, restore, move and copy."""
        return self.post(f"/v1/containers/{quoted(name)}/{action}", body, **query)

    def remove_container(self, name: str, **query: Any) -> Response:
        return self.delete(f"/v1/containers/{quoted(name)}", **query)

    def drain_nodes(self, body: Any) -> Response:
        return self.post("/v1/drains", body)

    def list_operations(self, **query: Any) -> Response:
        return self.get("/v1/operations", **query)

    def get_operation(self, id_: str, **query: Any) -> Response:
        return self.get(f"/v1/operations/{quoted(id_)}", **query)

    def cancel_operation(self, id_: str) -> Response:
        return self.delete(f"/v1/operations/{quoted(id_)}")


class FunctionApi(Api[Response]):
    """An `Api` that passes the method, the target and the body of each request to a function."""

    def __init__(self, send: Callable[[str, str, Any], Response]) -> None:
        self._send = send

    def request(self, method: str, path: str, body: Any = None) -> Response:
        return self._send(method, path, body)
