"""Submit a workflow from Python, and build the package environments of its steps."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fofoca.content_syntax import with_base
from fofoca.documents import NamedJobsDocument
from fofoca.environments import with_packages
from fofoca.errors import InvalidArgument
from fofoca.job_body import job_body
from fofoca.operations import LocalPath, Operations, warn_caller
from fofoca.reruns import Rerun, marked
from fofoca.routes import API
from fofoca.step_scripts import read_scripts, script_of
from fofoca.steps import Blocking, Operation
from fofoca.warning_kinds import relayed
from fofoca.workflows import Step, WorkflowError, parse_workflow, read_workflow, workflow_body


def submit_workflow(
    operations: Operations, workflow: LocalPath | Mapping[str, Any], rerun: Rerun | None
) -> Operation[NamedJobsDocument]:
    """Submit a workflow, or with `rerun` its missing and outdated tasks."""
    if isinstance(workflow, Mapping):
        steps = parse_workflow(workflow)
        base = Path()
    else:
        steps = yield Blocking(partial(read_workflow, workflow))
        base = Path(workflow).parent
    scripts = yield Blocking(lambda: {name: words for name, step in steps.items() if (words := script_of(step, base))})
    bodies = {}
    for name, step in steps.items():
        try:
            options = {key.replace("-", "_"): value for key, value in step.options.items()}
            options |= {key: with_base(options[key], base) for key in options.keys() & {"secret", "config"}}
            bodies[name] = job_body(() if name in scripts else step.command, options)
        except InvalidArgument as error:
            raise WorkflowError(f"jobs.{name}: {error}") from None
    if scripts:
        bodies |= yield from _script_bodies(operations, scripts, bodies, base)
    body = yield from operations.upload(marked(workflow_body(steps, bodies), rerun), base)
    body = yield from with_step_packages(operations, body, steps, base)
    described = operations.described(body, base)
    if rerun is not None:
        definitions = [] if isinstance(workflow, Mapping) else [Path(workflow).absolute()]
        return (yield from operations.rerun_edited(described, rerun, base, definitions))
    submitted = yield from operations.submit_with(
        lambda sent: operations.cluster.submit(API.submit_workflow(sent)), described
    )
    for text in submitted.get("warnings", ()):
        warn_caller(relayed(text))
    return submitted


def _script_bodies(
    operations: Operations, scripts: Mapping[str, Sequence[str]], bodies: Mapping[str, Any], base: Path
) -> Operation[dict[str, Any]]:
    """Return the bodies of the steps that are batch scripts. `bodies` has the fields that override their directives."""
    responses = {}
    for request in (API.get_identity(), API.list_settings_of_kind("partition")):
        responses[request.target] = yield from operations.fetch(request)
    steps = {name: {"words": words, "job": bodies[name]} for name, words in scripts.items()}
    response = yield Blocking(partial(read_scripts, {"responses": responses, "steps": steps}, base))
    for text in response["warnings"]:
        warn_caller(relayed(text))
    return dict(response["jobs"])


def with_step_packages(
    operations: Operations, body: Mapping[str, Any], steps: Mapping[str, Step], base: Path
) -> Operation[dict[str, Any]]:
    """Build the environments of the steps that have `pip`, and return the workflow's body with them."""
    jobs = dict(body["jobs"])
    for name, step in steps.items():
        if not step.pip:
            continue
        try:
            job = yield from with_packages(operations, jobs[name]["job"], step.pip, base)
        except InvalidArgument as error:
            raise WorkflowError(f"jobs.{name}: {error}") from None
        jobs[name] = {**jobs[name], "job": job}
    return {**body, "jobs": jobs}
