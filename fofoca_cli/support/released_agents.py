"""Send requests to agents of release 0.8, which commands can meet during an upgrade."""

from collections.abc import Callable
from typing import Any

lazy import msgspec

from node.base.errors import ApiProblem
from scheduler.model.released_reasons import is_unknown_field
lazy from scheduler.model.request_variables import AMOUNT_VARIABLES, request_variables
lazy from scheduler.model.resources import Resources
lazy from scheduler.model.spec.sizing import Sizing


def send_with_sizing[T](send: Callable[[Any], T], body: Any) -> T:
    """Send a request body. If the agent does not support its `sizing`, send it again in the earlier form."""
    try:
        return send(body)
    except ApiProblem as problem:
        if not (is_unknown_field(str(problem)) and problem.document.get("field") == "sizing"):
            raise
    return send(_with_variables(body))


def _with_variables(body: dict[str, Any]) -> dict[str, Any]:
    body = dict(body)
    sizing = msgspec.convert(body.pop("sizing"), Sizing)
    if "env" in body:  # An update has none.
        request = Resources(body["cpu_milli"], body["memory_bytes"], tuple(body.get("extra", {}).items()))
        env = {name: value for name, value in body["env"].items() if name not in AMOUNT_VARIABLES}
        body["env"] = env | request_variables(sizing, request, body["script"]["tasks"])
    return body
