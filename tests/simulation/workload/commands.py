"""Print a plan as `fofoca` commands. A step that the command line cannot express is printed as a comment."""

import json
import re
import shlex
from collections.abc import Iterator
from typing import Any

from scheduler.model.options import OPTIONS, SERVICE_OPTIONS
from tests.simulation.workload.plan import REFERENCE, Fault, Plan, Request

_NOUN = "(job|service|schedule|container|operation|site|volume|secret|node|image|user)s"
_VERBS = "hold|release|requeue|rerun|explain|restart|rollback|scale|pause|resume|run|start|stop|snapshot|wake|sleep"
_COMMANDS = {
    "POST /v1/jobs": "submit",
    "PATCH /v1/jobs/{}": "job update",
    "DELETE /v1/(job|operation)s/{}": r"\1 cancel",
    "POST /v1/jobs/{}/freeze": "job pause",
    "POST /v1/jobs/{}/thaw": "job unpause",
    "GET /v1/jobs/{}/logs": "logs",
    "(PUT|PATCH) /v1/services/{}": "service deploy",
    "PUT /v1/(schedule|container|secret)s/{}": r"\1 create",
    "(PUT|PATCH) /v1/settings/{}/{}": "settings set",
    "DELETE /v1/settings/{}/{}": "settings rm",
    "PUT /v1/projects/{}": "compose up -p",
    "POST /v1/projects/{}/remove": "compose down -p",
    "POST /v1/projects/{}/(start|stop|rollback)": r"compose \1 -p",
    "POST /v1/(node|user)s/{}/(cordon|uncordon|drain|suspend)": r"\1 \2",
    f"GET /v1/{_NOUN}": r"\1 ls",
    f"GET /v1/{_NOUN}/{{}}": r"\1 show",
    f"DELETE /v1/{_NOUN}/{{}}": r"\1 rm",
    f"(?:GET|POST) /v1/{_NOUN}/{{}}/({_VERBS})": r"\1 \2",
}
_FAULT_COMMANDS = {
    "agent crash": "lab kill",
    "power cut": "lab kill --host",
    "partition": "lab cut",
    "drain": "node drain",
}
_UNITS = {"cores": "m", "time": "s", "size": "", "text": "", "number": "", "choice": "", "image": ""}
_ROWS = {row.field: row for row in reversed((*OPTIONS, *SERVICE_OPTIONS)) if row.name}


def format_plan(plan: Plan) -> str:
    lines = [f"fofoca lab up --nodes {len(plan.machines)}{' --ha' if plan.ha else ''}"]
    for name, machine in plan.machines.items():
        lines.append(f"# {name}: {machine.cpus} cores, {machine.gpus} GPUs, labels {json.dumps(machine.labels)}")
    lines += [f"# {name} = {value}" for name, value in (plan.config | plan.thresholds).items()]
    lines += [f"# {name} is a further host, which is asleep" for name in plan.sleeper_names]
    for step in plan.steps:
        if step.pause_s:
            lines.append(f"sleep {step.pause_s:g}")
        lines.append(_format_fault(step) if isinstance(step, Fault) else format_request(step))
    return "\n".join(lines)


def _format_fault(fault: Fault) -> str:
    if fault.kind in _FAULT_COMMANDS:
        return f"fofoca {_FAULT_COMMANDS[fault.kind]} {' '.join(fault.victims)}  # for {fault.lasts_s:g} s"
    return f"# {' '.join((fault.kind, *fault.victims))} for {fault.lasts_s:g} s"


def format_request(request: Request) -> str:
    route = re.sub(r"{[^}]+}", "{}", request.route)
    line = f"# {request.method} {request.path}"
    rest = request.body
    for pattern, template in _COMMANDS.items():
        if match := re.fullmatch(pattern, route):
            words, rest = _arguments(match.expand(template), request)
            quoted = [word if REFERENCE.fullmatch(word) else shlex.quote(word) for word in words]
            line = " ".join(("fofoca", match.expand(template), *quoted))
            if request.defines:
                line = f"{request.defines[1:]}=$({line})"
            break
    notes = [f"{request.user} at {request.node}", *(f"{name}={value}" for name, value in request.query.items())]
    if request.waits:
        notes.append("waits")
    if rest:
        notes.append(f"with {json.dumps(rest)}")
    return f"{line}  # {', '.join(notes)}"


def _arguments(command: str, request: Request) -> tuple[list[str], Any]:
    """Return a command's arguments, and the part of the body that they do not express."""
    words = ["/".join(request.arguments)] if request.arguments else []
    if not isinstance(request.body, dict):
        return words, request.body
    if command == "service scale":
        return [*words, str(request.body["replicas"])], None
    rest = {}
    for path, value in _flatten(request.body):
        row = _ROWS.get(path)
        items = value if isinstance(value, list) else [value]
        if command == "settings set":
            words.append(f"{path}={','.join(item if isinstance(item, str) else json.dumps(item) for item in items)}")
        elif path in ("replicas", "every", "overlap"):
            words += [f"--{path}", str(value)]
        elif path.startswith("env."):
            words += ["--env", f"{path.removeprefix('env.')}={value}"]
        elif row and row.value.form == "flag" and value:
            words.append(f"--{row.name}")
        elif row and row.value.form in _UNITS:
            for item in items:
                words += [f"--{row.name}", f"{item}{_UNITS[row.value.form]}"]
        else:
            rest[path] = value
    if "argv" in rest:
        words += ["--", *rest.pop("argv")]
    return words, rest


def _flatten(body: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in body.items():
        if isinstance(value, dict) and value:
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
