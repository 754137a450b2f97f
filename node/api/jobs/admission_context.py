"""Decide where a job without an image runs: with which software and account, and in which directory.

A client on a node describes itself as a `Submitter`. Its commands then run where its scripts would. A request without
that description is taken literally. docs/concepts.md has the resulting table.
"""

import os
import re
import stat
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node.api.framework.request import RequestContext
from node.api.schema.job_schema import JobBody, decode, job_spec, read_submission
from node.base.errors import Conflict
from node.base.notation.output_paths import lost_output, private_directory
from node.host.mounts import shared_directory
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.job_warning import WarningCode, WarningText, as_advice
from scheduler.model.placeholders import HOLD, SLEEP_SCRIPT
from scheduler.model.spec.part import VARIABLE
from scheduler.model.spec.script import Script
from scheduler.model.spec.user import HOST_IMAGE

ACCOUNT_VARIABLES = re.compile(r"HOME|USER|LOGNAME|MAIL|XDG_.*")
"""Matches the variables that would be wrong for another account."""

Decision = tuple[JobSpec, list[WarningText]]


class Submitter(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The current directory, umask and environment of a client on a node, for its commands without an image.

    `command` is ignored. Clients of releases 0.9 and 0.10 send it.
    `waits` is true if the client waits for the job, and can then fetch the results from a copy of the directory.
    """

    directory: str
    umask: int = 0o022
    env: dict[str, str] = {}
    command: tuple[str, ...] = ()
    waits: bool = False

    def __post_init__(self) -> None:
        if "\0" in self.directory + self.env.get("PATH", "") or not all(map(VARIABLE.fullmatch, self.env)):
            raise ValueError("paths must not contain NUL, and the names of variables must not be empty or contain =")


class SubmissionBody(JobBody, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job, and the client that submits it."""

    submitter: Submitter | None = None


_decode_submission = msgspec.json.Decoder(SubmissionBody).decode


def read_work(body: bytes) -> tuple[JobSpec | list[JobSpec], Submitter | None]:
    """Parse a request body into a job and its submitter, or a list of jobs. Raises InvalidValue."""
    if body.lstrip().startswith(b"["):
        return read_submission(body), None
    job: SubmissionBody = decode(_decode_submission, body, SubmissionBody)
    return job_spec(job, prefix="", escaped=b"\\u" in body), job.submitter


def with_context(context: RequestContext, spec: JobSpec, submitter: Submitter | None, *, may_sync: bool) -> Decision:
    """Return a new job's spec with its default image, directory and environment, and warnings.

    If the job could not use the submitter's directory and `may_sync` is true, this raises InvalidSpec with the code
    `sync-required`. The client then submits the job again with a copy of the directory.
    """
    rules = context.services.admission
    caller = context.principal
    may_sync = may_sync and spec.kind is JobKind.BATCH and not (spec.reuse or spec.files.has_work_directory)
    if rules.is_lab and not rules.has_containers:
        return _as_plain_process(context, spec, submitter)
    has_account = caller.account is not None and caller.account.uid != 0
    if shared := _in_shared_directory(context, spec, submitter):
        return shared
    if rules.is_lab and caller.admin and not has_account and spec.image == HOST_IMAGE and spec.is_batch_script:
        return _as_script_of_nobody(context, spec, submitter, may_sync=may_sync)
    if spec.image or submitter is None or not rules.has_containers:
        return spec, []

    may_sync = may_sync and spec.script is None
    if has_account:
        if may_sync and private_directory(submitter.directory):
            raise _sync_required(submitter)
        return _inheriting(replace(spec, image=HOST_IMAGE), submitter), []
    if rules.lab_image:
        return replace(spec, image=rules.lab_image), []
    if not caller.admin or rules.admin_account is None:
        return spec, []  # The home node refuses a job without an image.
    if may_sync:
        raise _sync_required(submitter)
    return _as_admin_account(context, spec, submitter, rules.admin_account.name)


def _as_admin_account(context: RequestContext, spec: JobSpec, submitter: Submitter, account: str) -> Decision:
    """Return the spec for an administrator's command on the host's file system."""
    rules = context.services.admission
    env = {name: value for name, value in submitter.env.items() if not ACCOUNT_VARIABLES.fullmatch(name)}
    warnings = []
    if rules.shares_files and (reason := shared_directory.unavailable_reason(Path(submitter.directory))):
        warnings.append(as_advice(f"the lab cannot share {submitter.directory}, because {reason}"))
    if not spec.files.has_work_directory:
        warnings.append(as_advice(f"the command runs as the user {account}, who needs access to its files"))
    return _inheriting(replace(spec, image=HOST_IMAGE), replace(submitter, env=env)), warnings


def with_service_context(context: RequestContext, spec: JobSpec, submitter: Submitter | None) -> Decision:
    """Return a service's spec with a lab's shared directory or default image, if it needs one, and warnings."""
    rules = context.services.admission
    if spec.image or not (rules.is_lab and rules.has_containers):
        return spec, []
    if shared := _in_shared_directory(context, spec, submitter):
        on_host, warnings = shared
        return replace(on_host, user=rules.admin_account), warnings
    return replace(spec, image=rules.lab_image), []


def check_output_files(context: RequestContext, spec: JobSpec) -> None:
    """Raise InvalidSpec if a job would write its output to a file that is deleted with its container."""
    rules = context.services.admission
    script = spec.script
    if spec.user is None or script is None:
        return
    kept = [volume.target for volume in spec.files.volumes]
    is_shared = rules.shares_files and spec.user == rules.admin_account
    if is_shared and shared_directory.uses_temporary([script.directory]):
        kept.append(script.directory)
    files = {"output": script.stdout or ("" if script.has_text else os.devnull), "error": script.stderr}
    if spec.files.has_work_directory:  # Such a job does not depend on the submitter's directory.
        files = {option: name for option, name in files.items() if os.path.isabs(name)}
    if lost := lost_output(script.directory, files, kept):
        option, explanation = lost
        field = "script.stdout" if option == "output" else "script.stderr"
        raise InvalidSpec(field, files[option] or "slurm-%j.out", explanation)


def _inheriting(spec: JobSpec, submitter: Submitter) -> JobSpec:
    """Return a command's spec with the submitter's environment and directory, unless it has its own."""
    script = spec.script
    if script is None and not spec.files.has_work_directory:
        script = Script(directory=submitter.directory, umask=submitter.umask)
    env = dict(spec.env) if spec.is_batch_script else submitter.env | dict(spec.env)  # A script has its --export.
    if script is not None and script.directory and not spec.is_batch_script:
        env["PWD"] = script.directory
    return replace(spec, script=script, env=tuple(sorted(env.items())))


def _sync_required(submitter: Submitter) -> InvalidSpec:
    expected = "The job cannot use this directory on the nodes. Send a copy of it, as --sync does."
    return InvalidSpec("submitter.directory", submitter.directory, expected, code="sync-required")


# --- Labs. Their agents run on the submitter's machine, so they can inspect its files and programs.


def _in_shared_directory(context: RequestContext, spec: JobSpec, submitter: Submitter | None) -> Decision | None:
    """Return the spec for work of the owner of a lab that shares files, or None for other work."""
    caller = context.principal
    is_owner = caller.admin and (caller.account is None or caller.account.uid == 0)
    is_script = spec.image == HOST_IMAGE and spec.is_batch_script
    if not (context.services.admission.shares_files and is_owner and (is_script or (submitter and not spec.image))):
        return None
    if submitter is not None and not is_script:
        env = {name: value for name, value in submitter.env.items() if not name.startswith("XDG_")}
        env["XDG_CACHE_HOME"] = "/tmp/.cache"  # noqa: S108 (private to the job, whose home is read-only)
        spec = _inheriting(replace(spec, image=HOST_IMAGE), replace(submitter, env=env))
    if spec.script is None or not spec.script.directory or spec.files.has_work_directory:
        return spec, []
    directory = Path(spec.script.directory).resolve()
    if shared_directory.unavailable_reason(directory):
        return None
    spec = replace(spec, script=replace(spec.script, directory=str(directory)))
    if not shared_directory.is_protected(directory):
        return spec, []
    text = f"the job can only read {directory}, because it could otherwise gain root. To write files, use a project's "
    return spec, [as_advice(f"{text}own directory")]


def _as_plain_process(context: RequestContext, spec: JobSpec, submitter: Submitter | None) -> Decision:
    """Return the spec for a lab without containers, in which every task runs as the lab's owner."""
    if spec.script is not None and spec.script.text in (HOLD, SLEEP_SCRIPT):
        raise Conflict(
            "srun and salloc need containers, which this lab does not have. "
            "Use `fofoca run` or sbatch, or start the lab as root."
        )
    warnings = []
    if submitter is not None and not spec.is_batch_script and spec.request.memory_bytes != JobBody().memory_bytes:
        warnings.append(as_advice("--memory is reserved but not enforced, because this lab has no containers"))
    if spec.image == HOST_IMAGE and spec.is_batch_script:
        spec, warning = _with_output_in_logs(context, spec, submitter, stdout="", account="")
        warnings.append(warning)
    if spec.image == HOST_IMAGE or (spec.script is not None and not spec.is_batch_script):
        spec = replace(spec, image="")
    if submitter is not None and not spec.image:
        spec = _inheriting(spec, submitter)
    return spec, warnings


def _as_script_of_nobody(
    context: RequestContext, spec: JobSpec, submitter: Submitter | None, *, may_sync: bool
) -> Decision:
    """Return the spec for a script of root, who owns the lab. No job runs as root."""
    assert spec.script is not None
    if spec.script.stdout == os.devnull and submitter is None:  # srun and salloc need no output file.
        return spec, []
    directory = spec.script.directory
    if may_sync and submitter is not None and directory == submitter.directory:
        waits = spec.attached or submitter.waits
        if not _is_open(context, directory, for_writing=waits):
            raise _sync_required(submitter)
    spec, warning = _with_output_in_logs(context, spec, submitter, stdout=os.devnull, account="nobody")
    return spec, [warning]


def _with_output_in_logs(
    context: RequestContext, spec: JobSpec, submitter: Submitter | None, *, stdout: str, account: str
) -> tuple[JobSpec, WarningText]:
    """Remove a script's output files, which only a local account can have. Return the spec and a warning."""
    script = spec.script
    assert script is not None
    files = {"--output": script.stdout, "--error": script.stderr}
    ignored = [option for option, path in files.items() if path not in ("", os.devnull)]
    # sbatch makes every request strict, to detect jobs that could never start.
    if ignored and submitter is not None and context.declares("strict") and context.flag("strict"):
        raise Conflict(f"{ignored[0]} is not supported for the owner of a lab. Remove it, or omit --strict.")
    text = "in this lab, the script "
    if account:
        text += f"runs as the user {account}, and "
    text += "writes its output to `fofoca logs`"
    if ignored:
        text += f", so {' and '.join(ignored)} {'is' if len(ignored) == 1 else 'are'} ignored"
    return replace(spec, script=replace(script, stdout=stdout, stderr="")), as_advice(text, WarningCode.LAB_SCRIPT)


def _is_open(context: RequestContext, directory: str, *, for_writing: bool) -> bool:
    """Return whether a job of the lab's owner can enter a directory, and optionally write to it."""
    account = context.services.admission.admin_account

    def permits(path: Path, bit_of_others: int) -> bool:
        status = path.stat()
        is_owner = account is not None and status.st_uid == account.uid
        return bool(status.st_mode & (bit_of_others << 6 if is_owner else bit_of_others))

    path = Path(directory)
    try:
        can_enter = all(permits(parent, stat.S_IXOTH) for parent in (path, *path.parents))
        can_write = permits(path, stat.S_IWOTH) and path.is_relative_to("/home")  # The sandbox is otherwise read-only.
    except OSError, ValueError:
        return False
    return can_enter and (can_write or not for_writing) and not private_directory(directory)
