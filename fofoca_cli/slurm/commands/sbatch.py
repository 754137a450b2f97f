"""sbatch: submit a batch script."""

import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from fofoca.documents import TaskDocument
from fofoca.local_system import current_umask
from fofoca.warning_kinds import as_advice
from fofoca_cli.base.login_environment import login_environment
from fofoca_cli.base.terminal.streams import discard_output
from fofoca_cli.slurm.agent_client import AgentClient, warn
from fofoca_cli.slurm.cluster_name import forget_cluster_name
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.commands.submission import (
    dry_run,
    print_warnings,
    submit,
    submit_line,
    with_default_requeue,
    with_site_defaults,
)
from fofoca_cli.slurm.options.command_line import effective_options, parse_components
from fofoca_cli.slurm.options.components import ignored_in_later_components
from fofoca_cli.slurm.options.directives import SCRIPT_BYTES_MAX, check_script, script_components
from fofoca_cli.slurm.options.job_id_ports import port_warning
from fofoca_cli.slurm.options.option_parser import HelpRequested, OptionError, ParsedOptions
from fofoca_cli.slurm.options.option_warnings import ignored_options
from fofoca_cli.slurm.options.request import Submission, job_body, submission_warnings
from fofoca_cli.slurm.options.sbatch_options import SBATCH, from_environment
from fofoca_cli.slurm.options.submission_messages import BATCH_FAILED
from fofoca_cli.slurm.options.ulimits import current_limits
from fofoca_cli.slurm.site_settings import Site
from fofoca_cli.support import repeated_commands
from fofoca_cli.support.repeated_commands import require_own_process
from fofoca_cli.support.task_pages import with_all_tasks
from node.base.errors import NodeError
from node.base.notation.output_paths import missing_directory_warnings
lazy from fofoca_cli.slurm.options.foreign_directives import foreign_options
lazy from fofoca_cli.slurm.options.steps import describe_options
lazy from fofoca_cli.support import connect
lazy from fofoca_cli.support.waiting import wait_for

BAD_OPTION = 255


def main(arguments: Sequence[str]) -> int:
    """Submit the script and print its job ID in Slurm's format."""
    try:
        command_components = parse_components(SBATCH, arguments)
        parsed = command_components[0]
        if "wait" in parsed or "SBATCH_WAIT" in os.environ:
            require_own_process()
        text = _text(parsed)
        directive_components = script_components(text)
        if "wait" in directive_components[0] and _can_read_again(parsed.words):
            require_own_process()
    except HelpRequested:
        raise
    except OptionError as error:
        print(f"sbatch: {error}", file=sys.stderr)
        print('Try "sbatch --help" for more information', file=sys.stderr)
        return BAD_OPTION
    site = Site(AgentClient().request)
    components = _effective_options(text, command_components, directive_components)
    for component in components:
        require_own_cluster(component.values)
    options, *later_components = (component.values for component in components)
    if "wait" not in options and any("wait" in later for later in later_components):
        raise OptionError("error: --wait applies to the whole job. Set it on the first component.")
    print_warnings(
        "sbatch",
        [as_advice(line) for component in (options, *later_components) for line in ignored_options(component, SBATCH)],
        options,
    )
    if "verbose" in options:
        print("\n".join(f"sbatch: {line}" for line in describe_options(components[0])), file=sys.stderr)
    submission = _submission(text, parsed.words, options)
    for warning in submission_warnings(options):
        print(f"sbatch: {warning}", file=sys.stderr)
    has_own_ports = "exclusive" in options or options.get("network") in ("bridge", "none")
    if not has_own_ports and (warning := port_warning(text)):
        print(f"sbatch: {warning}", file=sys.stderr)
    options = with_site_defaults(site, with_default_requeue(site, options), sets_memory=not later_components)
    body = job_body(options, submission, later_components)
    print_warnings("sbatch", map(as_advice, ignored_in_later_components(options, later_components)), options)
    return _submit(body, options)


def _warn_about_missing_directories(body: Mapping[str, Any]) -> None:
    """Check the output files. With an image, the default file may not be written, so only named files count."""
    script = body["script"]
    files = {"output": script.get("stdout", ""), "error": script.get("stderr", "")}
    if body.get("image") == "host" or any(files.values()):
        for warning in missing_directory_warnings(script["directory"], files):
            print(f"sbatch: {warning}", file=sys.stderr)


def _effective_options(
    text: str, typed: Sequence[ParsedOptions], directives: Sequence[ParsedOptions]
) -> list[ParsedOptions]:
    """Return the options of each component. As in Slurm, #PBS and #BSUB take precedence over #SBATCH."""
    from_variables = from_environment("SBATCH", SBATCH, os.environ)
    if "#PBS" in text or "#BSUB" in text:
        options = {**directives[0].values, **from_variables, **typed[0].values}
        if "ignore-pbs" in directives[0]:  # SBATCH_IGNORE_PBS=0 does not revoke it.
            options["ignore-pbs"] = ""
        translated, warnings = foreign_options(text, options)
        print_warnings("sbatch", map(as_advice, warnings), options)
        directives[0].values |= translated
    return effective_options(SBATCH, typed, from_variables, directives)


def _text(parsed: ParsedOptions) -> str:
    """Return the script from --wrap, from a file or from standard input."""
    if "wrap" not in parsed:
        return _read(parsed.words[:1])
    if parsed.words:
        raise NodeError("Script arguments not permitted with --wrap option")
    return f"#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{parsed.get('wrap')}\n"


def _can_read_again(words: Sequence[str]) -> bool:
    return bool(words) and words[0] != "-" and os.path.isfile(words[0])


def _read(words: Sequence[str]) -> str:
    """Read the named script, or standard input if there is none."""
    if (not words or words[0] in ("-", "/dev/stdin")) and os.isatty(0):
        require_own_process()
    try:
        if words and words[0] != "-":
            with open(words[0], "rb") as file:
                return check_script(file.read(SCRIPT_BYTES_MAX + 1))
        return check_script(sys.stdin.buffer.read(SCRIPT_BYTES_MAX + 1))
    except OptionError as error:
        raise NodeError(str(error)) from None
    except OSError as error:
        raise NodeError(f"Unable to open file {words[0]}: {error.strerror}") from None


def _submission(text: str, words: Sequence[str], options: Mapping[str, str]) -> Submission:
    if words and words[0] not in ("-", "/dev/stdin"):
        name = os.path.basename(words[0])
    else:
        name = "sbatch"
    return Submission(
        text=text,
        file=os.path.abspath(words[0]) if name != "sbatch" else "",
        name="wrap" if "wrap" in options else name,
        arguments=tuple(words[1:]),
        directory=os.getcwd(),
        umask=current_umask(),
        environment=dict(os.environ),
        login=login_environment,
        line=submit_line(),
        limits=current_limits(),
        niceness=os.getpriority(os.PRIO_PROCESS, 0),
    )


def _print_job_id(job: int, options: Mapping[str, str]) -> None:
    """Print a submitted job's ID. A write error does not fail the command, because a retry would submit twice."""
    try:
        if "parsable" in options:
            print(job, flush=True)
        elif "quiet" not in options:
            print(f"Submitted batch job {job}", flush=True)
    except OSError as error:
        discard_output(1)
        warn(as_advice(f"Warning: submitted job {job}, but cannot write the output: {error.strerror}."))


def _submit(body: dict[str, Any], options: Mapping[str, str]) -> int:
    agent = AgentClient()
    if "test-only" in options:
        forecast = dry_run(Site(agent.request), body)
        _warn_about_missing_directories(body)
        print(f"sbatch: {forecast}", file=sys.stderr)
        return 0
    job = submit(Site(agent.request), body, BATCH_FAILED)
    _warn_about_missing_directories(body)
    _print_job_id(job, options)
    if "wait" not in options:
        forget_cluster_name()
        repeated_commands.is_stateless = agent.is_direct  # The other transport has caches.
        return 0
    finished_job = wait_for(connect.agents(), job, None, known=True)
    assert finished_job is not None  # There is no deadline.
    if finished_job["state"] == "succeeded":
        return 0
    finished_job = with_all_tasks(finished_job, lambda first: agent.get_job(job, first=first))
    return max(map(_exit_code, finished_job["tasks"]), default=1)


def _exit_code(task: TaskDocument) -> int:
    """Return the exit code of `--wait` for one task. Slurm's is 1 for a script that died by a signal."""
    result = task.get("result")
    if result and result["signal"]:
        return 1
    return task["exit_code"] or (0 if task["state"] == "succeeded" else 1)
