"""Convert a stored job or version of a service into the request body that creates it. It inverts `job_spec`."""

from typing import Any

import msgspec

from node.api.schema.syntax import format_array
from scheduler.model.gpus import visible_extra
from scheduler.model.job import JobParts, JobSpec, format_constraint
from scheduler.model.service import Service
from scheduler.services.global_mode import ignored_replicas
from scheduler.services.projects import qualified_name


def definition(service: Service, spec: JobSpec) -> dict[str, Any]:
    """Return the body of `PUT /v1/services/{name}`, without defaults. Secrets and configs stay encrypted."""
    body: dict[str, Any] = {"name": _name_in_project(service.name, spec.project)}
    if not ignored_replicas(spec, service.replicas):
        body["replicas"] = service.replicas
    return body | {"at_once": service.at_once} | _shared_fields(spec)


def job_definition(spec: JobSpec) -> dict[str, Any]:
    """Return the body of `POST /v1/jobs`, without defaults."""
    array = {"array": format_array(spec.array)} if spec.array is not None else {}
    return {"name": spec.name, **array, **_shared_fields(spec)}


def _shared_fields(spec: JobSpec) -> dict[str, Any]:
    request = spec.request
    body: dict[str, Any] = {"cpu_milli": request.cpu_milli, "memory_bytes": request.memory_bytes}
    limit = {"cpu_milli": spec.limit.cpu_milli, "memory_bytes": spec.limit.memory_bytes}
    optional = {
        "limit": {name: amount for name, amount in limit.items() if amount},
        "extra": visible_extra(request),
        "argv": spec.argv,
        "arguments": spec.arguments,
        "env": dict(spec.env),
        "constraints": [format_constraint(constraint) for constraint in spec.constraints],
    }
    body |= {name: value for name, value in optional.items() if value}
    for field in msgspec.structs.fields(JobParts):
        value = getattr(spec, field.name)
        if field.name != "kind" and value != field.default:
            body[field.name] = msgspec.to_builtins(value)
    return body


def _name_in_project(name: str, project: str) -> str:
    if not project:
        return name
    short_name = name.removeprefix(qualified_name(project, ""))
    return short_name if qualified_name(project, short_name) == name else name
