"""Submit an edited job or workflow as a rerun. The home node decides which tasks run."""

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, SupportsInt, cast

from fofoca import submitter
from fofoca.documents import RerunBody
from fofoca.errors import InvalidArgument
from fofoca.job_body import bounded
from fofoca.sync_manifest import MANIFEST, abbreviate
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import as_advice
lazy from fofoca.files import Warn
lazy from fofoca.sync import earlier_results


class Rerun(NamedTuple):
    """The options of a rerun. `job` is the ID of any earlier run, or of the workflow."""

    job: int
    start_from: Sequence[str] = ()
    no_resume: bool = False
    test_only: bool = False

    def body(self, failed: bool, **changes: Any) -> RerunBody:
        """Return the request's body, with a new idempotency key. It omits defaults, which release 0.10 would refuse."""
        options = {"start_from": list(self.start_from), "no_resume": self.no_resume, "test_only": self.test_only}
        given = {name: value for name, value in options.items() if value}
        given |= {name: value for name, value in changes.items() if value is not None}
        return cast("RerunBody", {"failed": failed or bool(self.start_from), "key": os.urandom(16).hex(), **given})


def rerun_of(job: SupportsInt | None, start_from: str | Sequence[str], no_resume: bool) -> Rerun | None:
    """Return the rerun that the keywords of a submission select, if any. Raises InvalidArgument."""
    if job is not None:
        steps = [start_from] if isinstance(start_from, str) else bounded(start_from, "start_from")
        return Rerun(int(job), steps, no_resume)
    if start_from or no_resume:
        raise InvalidArgument("rerun", None, "`start_from=` and `no_resume=` need the job of an earlier run.")
    return None


def marked(body: Mapping[str, Any], rerun: Rerun | None) -> dict[str, Any]:
    """Return the body of a job or workflow before its uploads, which need the ID of the job that it reruns."""
    return dict(body) if rerun is None else {**body, submitter.RERUN: rerun.job}


def edited_body(
    agents: Agents,
    body: Mapping[str, Any],
    rerun: Rerun,
    directory: Path,
    warn: Warn,
    definitions: Iterable[str | os.PathLike[str]] = (),
    variables: Iterable[str] = (),
) -> RerunBody:
    """Return the request that reruns a job with the body of a job or workflow. This call blocks.

    `definitions` are the tables and the workflow file. The body has their content, so an edit to their copy outdates no
    task. `variables` are the names that the user has set explicitly.
    """
    jobs = submitter.jobs_of(body)
    root = directory.resolve()
    ignored = []
    if any(MANIFEST in job.get("files", {}).get("artifacts", ()) for job in jobs):
        if modified := sorted(earlier_results(agents, root, rerun.job).modified):
            text = "a repeated task gets these files as the earlier run has changed them, unless you restore them"
            warn(as_advice(f"{text}: {abbreviate(modified)}"))
        paths = ((root / path).resolve() for path in definitions)
        ignored = [*modified, *(path.relative_to(root).as_posix() for path in paths if path.is_relative_to(root))]
    scripts = (job.get("env", {}) for job in jobs if "text" in job.get("script", {}))
    inherited = {name for env in scripts for name in env if env[name] == os.environ.get(name)}.difference(variables)
    definition = {"workflow" if "jobs" in body else "job": {key: body[key] for key in body if key != submitter.RERUN}}
    return rerun.body(True, **definition, ignored_files=ignored or None, inherited_variables=sorted(inherited) or None)
