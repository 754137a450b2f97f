"""Describe the submitting process to a local node, which decides where a command without an image runs."""

import os
import posixpath
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
lazy from fnmatch import fnmatchcase

from fofoca.discovery import IN_LAB
from fofoca.errors import ApiProblem, ClientError
from fofoca.local_system import current_umask, is_in_private_directory
from fofoca.transport.agents import AgentAddress, Agents
from fofoca.warning_kinds import as_advice
lazy from fofoca.archives import upload_name
lazy from fofoca.command_words import named_paths, programs
lazy from fofoca.files import Progress, Warn, upload
lazy from fofoca.sync import with_directory

RERUN = "rerun"
"""The key under which a body has the ID of the job that it reruns, until it is sent."""
LINE_BYTES_MAX = 4096
JOB_VARIABLE_PREFIXES = ("SLURM_", "FOFOCA_")
"""Prefixes of variables that describe the submitting job. They are not inherited."""


def is_local(addresses: Iterable[AgentAddress]) -> bool:
    """Return whether a client has a node on this machine. A client without one does not send its environment."""
    return bool(os.environ.get(IN_LAB)) or any(address.socket_path for address in addresses)


def jobs_of(body: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the jobs in the body of a job, a schedule or a workflow."""
    return [step["job"] for step in body["jobs"].values()] if "jobs" in body else [dict(body)]


def has_images(body: Mapping[str, Any]) -> bool:
    """Return whether all jobs of a body have chosen an image. A batch script has the image `host` by default."""
    defaults = (job.get("image") == "host" and "text" in job.get("script", ()) for job in jobs_of(body))
    return all(job.get("image") for job in jobs_of(body)) and not any(defaults)


def with_jobs(body: Mapping[str, Any], jobs: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a body with replacements for the result of `jobs_of`."""
    if "jobs" not in body:
        return jobs[0]
    steps = zip(body["jobs"].items(), jobs, strict=True)
    return {**body, "jobs": {name: {**step, "job": job} for (name, step), job in steps}}


def with_submitter(
    body: Mapping[str, Any], directory: str | os.PathLike[str] = ".", env: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Return the body of a job, schedule or workflow with the field `submitter`. `env` replaces the environment."""
    try:
        path = os.path.abspath(directory)
    except FileNotFoundError:
        raise ClientError("The current directory no longer exists. Change to another one.") from None
    if env is None:
        env = {name: value for name, value in os.environ.items() if not name.startswith(JOB_VARIABLE_PREFIXES)}
    variables = {name: value for name, value in env.items() if name != "_" and _is_text(name + value)}
    variables.pop("PWD", None)
    if is_in_private_directory(variables.get("TMPDIR", "")):
        del variables["TMPDIR"]
    submitter = {"directory": path if _is_text(path) else "", "umask": current_umask(), "env": variables}
    # As for a script, the node selects the host's network if the job may use it.
    jobs = [job if job.get("image") else {"network": "auto", **job} for job in jobs_of(body)]
    return with_jobs(body, jobs) | {"submitter": submitter}


def _is_text(value: str) -> bool:
    """Return whether a value from the operating system is valid UTF-8, which JSON requires."""
    return value.isascii() or not any("\ud800" <= character <= "\udfff" for character in value)


def needs_directory(body: Mapping[str, Any], problem: ApiProblem) -> bool:
    """Return whether a node has refused a job because it requires a copy of the submitter's directory."""
    return "submitter" in body and problem.code == "sync-required"


def amended(agents: Agents, body: Mapping[str, Any], warn: Warn, progress: Progress | None = None) -> dict[str, Any]:
    """Return the body to submit after a refusal for which `needs_directory` is true."""
    jobs = jobs_of(body)
    needy = [index for index, job in enumerate(jobs) if job.get("image", "host") == "host" and not has_files(job)]
    directory = body["submitter"]["directory"]
    chosen = [jobs[index] for index in needy]
    synced = with_directory(agents, chosen, directory, warn, progress, is_automatic=True, rerun=body.get(RERUN))
    for index, job in zip(needy, synced, strict=True):
        jobs[index] = job
    return with_jobs(body, jobs)


def has_files(job: Mapping[str, Any]) -> bool:
    return any(map(job.get("files", {}).get, ("uploads", "artifacts", "inputs")))


def _absent_files(job: Mapping[str, Any], directory: str | os.PathLike[str], produced: Iterable[str]) -> list[str]:
    """Return the local files that a command names, but that its work directory lacks. It may only write them."""
    uploads = [upload_name(path, directory) for path in job.get("files", {}).get("uploads", ())]
    provided = [*uploads, *produced]
    return [
        path
        for path in named_paths(job.get("argv", ()), directory)
        if os.path.isfile(os.path.join(directory, path))
        and not any(name in ("", path) or fnmatchcase(path, name) or path.startswith(f"{name}/") for name in provided)
    ]


def _with_programs(body: Mapping[str, Any], directory: str | os.PathLike[str], warn: Warn) -> list[dict[str, Any]]:
    """Return a body's jobs. One that starts in a work directory without an image also uploads its local executable.

    Any other file that its command names can be an output, so that only causes a warning.
    """
    steps = body.get("jobs") or {"": {"job": dict(body)}}
    jobs = []
    for name, step in steps.items():
        job = step["job"]
        files = job.get("files", {})
        sources = (job, *(steps[needed]["job"] for needed in step.get("needs", ())))
        produced = [path for source in sources for path in source.get("files", {}).get("artifacts", ())]
        if not (job.get("image") or files.get("inputs")) and (produced or has_files(job)):
            subject = f"step {name}" if name else "the job"
            for path in _absent_files(job, directory, produced):
                if "/" in job["argv"][0] and path == posixpath.normpath(job["argv"][0]):
                    job = {**job, "files": {**files, "uploads": [*files.get("uploads", ()), path]}}
                else:
                    warn(as_advice(f"{path} is not among the uploads. If {subject} reads it, upload it or add --sync"))
        jobs.append(job)
    return jobs


def _check_line_endings(command: Sequence[str], directory: str | os.PathLike[str]) -> None:
    """Refuse a local script with Windows line endings. A shell would make them part of words, such as file names."""
    scripts = [program for program in programs(command) if "/" in program] if command else []
    for script in named_paths(scripts, directory):
        path = os.path.join(directory, script)
        if not (os.path.isfile(path) and os.access(path, os.R_OK)):  # The upload reports this.
            continue
        with open(path, "rb") as file:
            line = file.readline(LINE_BYTES_MAX)
        if line.endswith(b"\r\n") and b"\0" not in line:
            raise ClientError(
                f"{script} has Windows line endings (CRLF), which break scripts on Linux. Save it with LF endings."
            )


def with_uploads(
    agents: Agents,
    body: Mapping[str, Any],
    directory: str | os.PathLike[str],
    warn: Warn,
    progress: Progress | None = None,
    *,
    sync: bool = False,
) -> dict[str, Any]:
    """Upload the local paths of a job or workflow, and with `sync` all of `directory`. Return the body with digests."""
    jobs = jobs_of(body) if sync else _with_programs(body, directory, warn)
    for job in jobs:
        if sync or job.get("files", {}).get("uploads"):
            _check_line_endings(job.get("argv", ()), directory)
    if sync:
        return with_jobs(body, with_directory(agents, jobs, directory, warn, progress, rerun=body.get(RERUN)))
    paths = dict.fromkeys(path for job in jobs for path in job.get("files", {}).get("uploads", ()))
    digests = dict(zip(paths, upload(agents, paths, progress, directory), strict=True))
    for index, job in enumerate(jobs):
        if uploads := job.get("files", {}).get("uploads"):
            jobs[index] = {**job, "files": {**job["files"], "uploads": [digests.get(path, path) for path in uploads]}}
    return with_jobs(body, jobs)
