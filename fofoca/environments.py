"""Choose the image of Python jobs, and build the environments of `pip=`.

A build is an ordinary job of the user, which is named after a hash of its input. Its artifact is the environment, which
later jobs list as an upload. The job history and the file store are therefore the cache, and no node runs special code.
"""

import codecs
import hashlib
import json
import re
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fofoca import environment_builder as builder
from fofoca.archives import pack_bytes
from fofoca.documents import PolicyDocument
from fofoca.errors import InvalidArgument, InvalidRequest, JobFailed
from fofoca.files import upload_archive
from fofoca.job_body import Command, job_body, merged
from fofoca.keyword_errors import naming_keywords
from fofoca.operations import LogPosition, Operations
from fofoca.requirements import Pip, Requirements, read_requirements
from fofoca.reruns import Rerun, marked
from fofoca.routes import API
from fofoca.steps import Blocking, Operation

DEFAULT_IMAGE = "python:{version}"
MEMORY_BYTES_MIN = 512 << 20
_INHERITED = ("image", "cpu_milli", "env", "constraints", "priority")
_INHERITED_QUEUEING = ("account", "partition", "qos", "reservation")
_BUILD = f"""\
for name; do python=$(command -v "$name") && exec "$python" -u {builder.SOURCE}/build.py; done
echo "error: Cannot find $1. Use an image that contains Python." >&2
exit 127"""
_ACTIVATE = f"""\
PATH="$FOFOCA_WORK_DIR/{builder.PACKAGES}/bin:$PATH"
export PYTHONPATH="$FOFOCA_WORK_DIR/{builder.PACKAGES}${{PYTHONPATH:+:$PYTHONPATH}}"
exec "$@\""""


def _policy(operations: Operations) -> Operation[PolicyDocument | None]:
    settings = yield from operations.fetch(API.list_settings_of_kind("policy"))
    return next((setting for setting in settings if setting["kind"] == "policy"), None)


def with_image(operations: Operations, body: Mapping[str, Any]) -> Operation[dict[str, Any]]:
    """Return a job's body with an image, if the nodes require one: their own file system or the Python image."""
    if "image" in body:
        return dict(body)
    for fields in ({}, {"image": "host"}):
        if (yield from _accepts_image(operations, {**body, **fields})):
            return {**body, **fields}
    policy = yield from _policy(operations)
    pattern = (policy.get("python_image") if policy else "") or DEFAULT_IMAGE
    image = pattern.replace("{version}", f"{sys.version_info.major}.{sys.version_info.minor}")
    if (yield from _accepts_image(operations, {**body, "image": image})):
        return {**body, "image": image}
    images = yield from operations.fetch(API.list_images())
    names = sorted(f"{document['name']}:{document['tag']}" for document in images)
    detail = (
        f"No image was specified, and the cluster lacks its default Python image {image}. Ask an administrator to "
        f"import it, or specify an image that contains Python. Available images: {', '.join(names[:20]) or 'none'}."
    )
    raise InvalidRequest(422, {"detail": detail, "field": "image"})


def _accepts_image(operations: Operations, body: Mapping[str, Any]) -> Operation[bool]:
    probe = {**{name: value for name, value in body.items() if name != "files"}, "argv": ["true"]}
    try:
        yield from naming_keywords(operations.cluster.call(API.submit_job(probe, test_only=1)))
    except InvalidRequest as problem:
        if problem.document.get("field") != "image":
            raise
        return False
    return True


def submit(
    operations: Operations,
    command: Command,
    options: Mapping[str, Any],
    pip: Pip | None,
    sync: bool = False,
    rerun: Rerun | None = None,
) -> Operation[int]:
    """Submit a command, with the packages of `pip` if there are any."""
    uploaded = yield from operations.upload(marked(job_body(command, options), rerun), sync=sync)
    body = operations.described(uploaded) if pip is None else (yield from with_packages(operations, uploaded, pip))
    if rerun is None:
        return (yield from operations.submit_body(body))
    named = {key: value for key, value in body.items() if key != "name" or options.get("name")}
    return (yield from operations.rerun_edited(named, rerun, Path()))["id"]


def with_packages(
    operations: Operations, body: Mapping[str, Any], pip: Pip, base: Path = Path()
) -> Operation[dict[str, Any]]:
    """Build an environment, and return the body of a job whose command runs in it. Its uploads must be digests."""
    if not body.get("argv"):
        raise InvalidArgument("pip", pip, "It needs a command. It does not apply to scripts or an image's entrypoint.")
    requirements = yield Blocking(partial(read_requirements, pip, base))
    body = yield from with_image(operations, body)
    digest = yield from build(operations, requirements, body, ["python3", "python"])
    uploads = [digest, *body.get("files", {}).get("uploads", ())]
    return merged(body, {"argv": ["sh", "-c", _ACTIVATE, "sh", *body["argv"]], "files": {"uploads": uploads}})


def build(
    operations: Operations, requirements: Requirements, body: Mapping[str, Any], interpreters: Sequence[str]
) -> Operation[str]:
    """Return the digest of the environment for jobs like `body`, and build it first if necessary. Raises JobFailed."""
    source = yield Blocking(partial(pack_bytes, _source_files(requirements)))
    policy = yield from _policy(operations)
    job = _build_job(body, interpreters, policy.get("python_index", "") if policy else "")
    variables = sorted((name, value) for name, value in job["env"].items() if name.startswith(("UV_", "PIP_")))
    image = yield from _image_identity(operations, job.get("image", "host"))
    key = json.dumps([source.digest, job["argv"], image, job.get("constraints"), variables])
    name = f"pip-{hashlib.sha256(key.encode()).hexdigest()[:24]}"
    owner = (yield from operations.whoami()).user
    earlier_builds = yield from operations.jobs(name=name, owner=owner, state="pending,running,succeeded")
    for status in earlier_builds:
        if not status.is_finished:
            continue
        _, tasks = yield from operations.tasks(status.id)
        digest = tasks[0].artifacts
        if digest:
            missing_files = yield from operations.fetch(API.find_missing_files({"digests": [digest]}))
            if not missing_files["digests"]:
                return digest
    job_id = next((status.id for status in earlier_builds if not status.is_finished), 0)
    if not job_id:
        yield from operations.cluster.transfer(partial(upload_archive, archive=source))
        job_id = yield from operations.submit_body(merged(job, {"name": name, "files": {"uploads": [source.digest]}}))
    return (yield from _follow(operations, job_id))


def _image_identity(operations: Operations, image: str) -> Operation[list[str]]:
    """Return the digests behind an image's name where they are known, so that a new image causes a new build."""
    images = [] if image == "host" else (yield from operations.fetch(API.list_images()))
    digests = {f"{document['name']}:{document['tag']}": document["digest"] for document in images}
    return [digests.get(name) or digests.get(f"{name}:latest", name) for name in image.split(";")]


def _source_files(requirements: Requirements) -> dict[str, bytes]:
    lists = {
        builder.REQUIREMENTS: requirements.lines,
        builder.CONSTRAINTS: requirements.constraints,
        builder.VERSIONS: requirements.preferences,
    }
    files = {name: "".join(f"{line}\n" for line in lines).encode() for name, lines in lists.items()}
    files |= {"build.py": Path(builder.__file__).read_bytes(), **requirements.distributions}
    return {f"{builder.SOURCE}/{name}": content for name, content in files.items()}


def _build_job(body: Mapping[str, Any], interpreters: Sequence[str], index: str) -> dict[str, Any]:
    job = {name: body[name] for name in _INHERITED if name in body}
    queueing = {name: value for name, value in body.get("queueing", {}).items() if name in _INHERITED_QUEUEING}
    variables = dict(job.get("env", {}))
    if index:
        variables[builder.OPERATORS_INDEX] = index
        if not any(map(variables.get, builder.INDEX_VARIABLES)):
            variables["UV_DEFAULT_INDEX"] = index
    return job | {
        "argv": ["sh", "-c", _BUILD, "sh", *interpreters],
        "env": variables,
        "memory_bytes": max(MEMORY_BYTES_MIN, body.get("memory_bytes", 0)),
        "queueing": queueing,
        "files": {"artifacts": [builder.PACKAGES]},
        **({"network": "host"} if body.get("network") == "host" else {}),
    }


def _follow(operations: Operations, job_id: int) -> Operation[str]:
    """Show the output of a build on stderr, and return the digest of its environment."""
    print(f"Installing the packages in job {job_id}.", file=sys.stderr, flush=True)
    position = LogPosition(0, "both")
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    output = ""
    while not position.is_complete:
        data = yield from operations.next_output(job_id, position, follow=True)
        text = decoder.decode(data)
        print(text, end="", file=sys.stderr, flush=True)
        output = (output + text)[-8000:]
    status = yield from operations.wait(job_id, timeout=None, check=False)
    _, tasks = yield from operations.tasks(job_id)
    task = tasks[0]
    if status.state != "succeeded":
        # An error starts with "error:" or a cross (U+00D7). U+2500 to U+25FF are box-drawing characters and shapes.
        error = re.search(r"(?ms)^\s*(?:error:|\u00d7).*", output)
        cause = task.reason
        if error:
            message = " ".join(re.sub(r"[\u00d7\u2500-\u25ff]", "", error[0]).split())[:1000]
            cause = f"{message} ({task.reason})"
        raise JobFailed(job_id, status.state, f"It cannot install the packages: {cause}")
    return task.artifacts
