"""scontrol: show details of jobs, nodes and partitions, and modify them."""

import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Literal

from fofoca.documents import JobAction
from fofoca.warning_kinds import as_advice, as_delay, relayed
from fofoca_cli.base.terminal.streams import print_file
from fofoca_cli.slurm.agent_client import AgentClient, ClusterUnreachable, warn
from fofoca_cli.slurm.commands import scontrol_power, scontrol_reservations, scontrol_steps
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.commands.scontrol_prompt import REQUEUE_SIGNALS, run_prompt
from fofoca_cli.slurm.commands.scontrol_show import show
from fofoca_cli.slurm.commands.scontrol_top import top
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import UNFINISHED
from fofoca_cli.slurm.options import job_changes
from fofoca_cli.slurm.options.job_selection import (
    JobSelector,
    ResolvedIds,
    api_selector,
    current_runs,
    matches_selector,
    split_job_list,
)
from fofoca_cli.slurm.options.option_parser import HelpRequested, OptionError, check_support, refused, table_of
from fofoca_cli.slurm.options.submission_messages import print_response_warnings
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.slurm.site_settings import Site
from fofoca_cli.slurm.syntax import parse_time
from fofoca_cli.support.repeated_commands import require_own_process
from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.host_lists import expand_hosts
from node.base.notation.task_ranges import format_ranges, parse_ranges
from scheduler.model.ranges import Ranges, ranges_contain, subtract_ranges, union_ranges
from scheduler.model.reasons import SET_DOWN
lazy from fofoca_cli.slurm.output.documents import document

OPTIONS = table_of(
    values="clusters/M",
    flags="all/a details/d future/F help/h hide local oneliner/o quiet/Q sibling verbose/v federation",
    optional="json yaml",
    others=refused("a change has the permissions of its caller. Run the command as that user", "uid/u"),
)


INVALID_JOB = "Invalid job id specified"
SPECIAL_EXIT = frozenset({"state=specialexit", "state=se"})
GPUS_MAX = 256
"""No node has so many GPUs, so the start of a longer list is rejected too."""
NODE_FIELDS = ("State", "Reason")
ALTERNATIVES = {
    **dict.fromkeys(
        ("features", "availablefeatures", "activefeatures"),
        "Set node.labels in the node's agent.toml and restart its agent. Running jobs continue.",
    ),
    "gres": "Set resources.extra in the node's agent.toml and restart its agent. Running jobs continue.",
    "nodes": "Import slurm.conf again, or set the partition's constraints with `fofoca settings set`.",
    "weight": "Nodes have no weights. Use a placement policy, or put the preferred nodes in the default partition.",
}
"""The advice for fields that `update` cannot change."""
MORE_HELP = """

Valid <COMMAND> values are:
  cancel_reboot <NODELIST>               Cancel the pending reboots of nodes.
  completing                             Print nothing, because jobs are never COMPLETING.
  create reservation <SPECIFICATIONS>    Reserve nodes.
  delete ReservationName=<NAME>          Delete a reservation.
  help                                   Print this text.
  hold, release <JOB_LIST>               Prevent or allow the start of jobs.
  listpids [<JOB>[.<STEP>]]              List the processes of jobs on this node.
  pidinfo <PID>                          Print a process's job and its remaining time.
  ping                                   Print the name of the queue leader.
  reboot [reason=<TEXT>] <NODELIST>      Drain and reboot nodes, or ALL.
  reconfigure                            Do nothing, because settings take effect immediately.
  requeue [incomplete] <JOB_LIST>        Run jobs again. With `incomplete`, skip the finished ones.
  requeuehold [incomplete] <JOB_LIST>    Requeue and hold jobs. State=SpecialExit marks them as SPECIAL_EXIT.
  show <ENTITY> [<ID>]                   job, step, node, partition, reservation, license, config, hostnames, hostlist
  suspend, resume <JOB_LIST>             Pause or continue running jobs.
  top <JOB_LIST>                         Move jobs ahead of your other pending jobs.
  update <SPECIFICATIONS>                JobId=, StepId=, NodeName= or PartitionName=, followed by the new values
  version                                Print the version of Slurm whose commands are provided.
  wait_job <JOB>                         Wait until a job has started.
  write batch_script <JOB> [<FILE>]      Save the script of a job.

Without a command, scontrol reads commands until `exit` or `quit`. `!!` repeats the previous command."""


def main(arguments: Sequence[str]) -> int:
    parsed = OPTIONS.parse(arguments, anywhere=True)
    check_support(parsed, OPTIONS)
    require_own_cluster(parsed.values)
    if not parsed.words:
        require_own_process()
        return run_prompt(arguments)
    verb, *words = parsed.words
    as_json = "json" in parsed or "yaml" in parsed  # JSON is valid YAML.
    actions: dict[str, Callable[[list[str]], int]] = {
        "show": lambda words: show(words, one_line="oneliner" in parsed, as_json=as_json, details="details" in parsed),
        "hold": lambda words: _change_jobs(words, "hold"),
        "uhold": lambda words: _change_jobs(words, "hold"),
        "release": lambda words: _change_jobs(words, "release"),
        "requeue": lambda words: _requeue_jobs(words, hold=False),
        "requeuehold": lambda words: _requeue_jobs(words, hold=True),
        "suspend": lambda words: _each_job(words, partial(_control_latest_run, action="suspend")),
        "resume": lambda words: _each_job(words, partial(_control_latest_run, action="thaw")),
        "top": top,
        "listpids": scontrol_steps.list_pids,
        "pidinfo": scontrol_steps.pid_info,
        "reboot": scontrol_power.reboot,
        "cancel_reboot": scontrol_power.cancel_reboot,
        "wait_job": _wait,
        "update": _update,
        "create": scontrol_reservations.create,
        "delete": scontrol_reservations.delete,
        "ping": lambda _: _ping(as_json),
        "write": _write,
        "reconfigure": lambda _: 0,  # settings take effect immediately
        "completing": lambda _: 0,
        "help": _help,
        "version": _print_version,
    }
    if verb.lower() in actions:
        return actions[verb.lower()](words)
    matching = [name for name in actions if name.startswith(verb.lower())]
    if len(matching) != 1:
        print(f"invalid keyword: {verb}", file=sys.stderr)
        return 1
    return actions[matching[0]](words)


def _help(_words: Sequence[str]) -> int:
    raise HelpRequested("help")


def _print_version(_words: Sequence[str]) -> int:
    print("slurm 23.11.4")
    return 0


def _parse_jobs(words: Sequence[str]) -> dict[str, JobSelector] | None:
    """Return the job for each word of a job list. Print an error and return None if a word is invalid."""
    jobs = {}
    for word in split_job_list(words):
        try:
            jobs[word] = parse_current_job(word.partition("=")[2] or word)
        except InvalidValue:
            print(f"{INVALID_JOB} for job {word}", file=sys.stderr)
            return None
    return jobs


def _change_jobs(words: Sequence[str], action: Literal["hold", "release"]) -> int:
    """Hold or release jobs and their unfinished reruns, which are the same jobs in Slurm."""
    jobs = _parse_jobs(words)
    if jobs is None:
        return 1
    names = {api_selector(*job): word for word, job in jobs.items()}
    code = 0
    for selector, result in AgentClient().change_each(action, list(names), reruns=True):
        if isinstance(result, ApiProblem):
            _print_failure(names[selector], result)
            code = 1
    return code


def _requeue_jobs(words: Sequence[str], *, hold: bool) -> int:
    """Run `requeue` or `requeuehold`. It returns before the jobs stop, because a job may requeue itself."""
    keywords = {"incomplete", *SPECIAL_EXIT} if hold else {"incomplete"}
    given = keywords.intersection(map(str.lower, words))
    job_list = [word for word in words if word.lower() not in keywords]

    def requeue(agent: AgentClient, job: int, ranges: Ranges) -> None:
        _requeue(agent, job, ranges, hold=hold, only_running="incomplete" in given)
        if given & SPECIAL_EXIT:
            _mark_special_exit(agent, job, ranges)

    for number in REQUEUE_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    return _each_job(job_list, requeue)


def _mark_special_exit(agent: AgentClient, job: int, ranges: Ranges) -> None:
    run, elements = current_runs(agent, (job, ranges))[0]
    if elements:
        warn(as_advice("warning: The array elements are held, but are shown as PENDING."))
    else:
        agent.control_job(run, "hold", special_exit=1)


def _each_job(words: Sequence[str], change: Callable[[AgentClient, int, Ranges], None]) -> int:
    """Apply a change to each named job, and print the failures."""
    jobs = _parse_jobs(words)
    if jobs is None:
        return 1
    code = 0
    for word, (job, ranges) in jobs.items():
        try:
            change(AgentClient(), job, ranges)
        except ApiProblem as problem:
            _print_failure(word, problem)
            code = 1
    return code


def _print_failure(word: str, problem: ApiProblem) -> None:
    text = INVALID_JOB if problem.status == 404 else str(problem)
    # Slurm's texts are fragments that take a suffix. The agent's messages are complete sentences.
    if text.endswith("."):
        print(f"scontrol: error: {word}: {text}", file=sys.stderr)
    else:
        print(f"{text} for job {word}", file=sys.stderr)


def _control(agent: AgentClient, job: int, ranges: Ranges, *actions: JobAction) -> None:
    for action in actions:
        if action in ("suspend", "thaw"):
            _set_frozen(agent, job, ranges, action)
        else:
            agent.control_job(api_selector(job, ranges), action)


def _control_latest_run(agent: AgentClient, job: int, ranges: Ranges, action: JobAction) -> None:
    """Apply an action to a job and to its unfinished reruns, which are the same job in Slurm."""
    *reruns, own_run = current_runs(agent, (job, ranges))
    for rerun, elements in reruns:
        _control(agent, rerun, elements, action)
    try:
        _control(agent, *own_run, action)
    except ApiProblem as problem:
        if not reruns or problem.status != 409:  # The earlier run has finished.
            raise


def _requeue(agent: AgentClient, job: int, ranges: Ranges, *, hold: bool, only_running: bool) -> None:
    """Requeue running tasks. Results are final, so a finished job is submitted again under a new ID instead."""
    name = f"{job}_{format_ranges(ranges)}" if ranges else str(job)
    actions: tuple[JobAction, ...] = ("hold", "requeue") if hold else ("requeue",)
    try:
        _control(agent, job, ranges, *actions)
    except ApiProblem as problem:
        jobs = agent.jobs(ids=job, tasks="all", reruns=1) if problem.status == 409 else []
        resolved = ResolvedIds(jobs)
        reruns = resolved.unfinished_reruns((job, ranges))
        job, ranges = resolved.own_run((job, ranges))
        selected = [line for listed in jobs for line in lines(listed) if matches_selector(line, job, ranges)]
        if not selected or any(line.state in ("PENDING", "RUNNING", "SUSPENDED") for line in selected):
            raise
        for rerun, elements in reruns:
            try:
                _control(agent, rerun, elements, *actions)
            except ApiProblem as refusal:
                if refusal.status != 409:  # A pending rerun is already in the queue.
                    raise
            ranges = ranges or union_ranges(*(line.elements for line in selected))
            ranges = subtract_ranges(ranges, elements)
            if not ranges:
                return
        if only_running:
            return
        created = agent.rerun_job(job, {"tasks": format_ranges(ranges), "requeue": True, "hold": hold})
        ids = ", ".join(map(str, created["jobs"].values()))
        print(f"scontrol: Job {name} has finished, so it was submitted again as job {ids}", file=sys.stderr)
        for warning in created.get("warnings", ()):
            warn(relayed(f"warning: {warning}"))
        for dependent in created.get("dependents", ()):
            print(f"scontrol: A cancelled dependent job was submitted again as job {dependent}", file=sys.stderr)


def _set_frozen(agent: AgentClient, job: int, ranges: Ranges, action: JobAction) -> None:
    """Freeze or thaw the running tasks of a job or of the selected elements. Raises ApiProblem on failure."""
    jobs = agent.jobs(ids=job, tasks="live")
    job, ranges = ResolvedIds(jobs).own_run((job, ranges))
    running = [task["index"] for listed in jobs for task in listed["listed"] if task["state"] == "running"]
    selected = [index for index in running if not ranges or ranges_contain(ranges, index)]
    first_index = ranges[0][0] if ranges else 0
    for index in selected or [first_index]:
        try:
            agent.control_job(job, action, task=index)
        except ApiProblem as problem:
            if action != "suspend" or problem.code != "not-permitted":  # Only operators can suspend.
                raise
            action = "freeze"
            agent.control_job(job, action, task=index)
            print(f"scontrol: Job {job} is only frozen, so its time limit keeps counting. {problem}", file=sys.stderr)


def _selector(word: str) -> str:
    return api_selector(*parse_current_job(word))


def _wait(words: Sequence[str]) -> int:
    require_own_process()
    if not words:
        raise OptionError("error: too few arguments for keyword:wait_job")
    agent = AgentClient()
    run = current_runs(agent, parse_current_job(words[0]))[0]
    while agent.get_job(api_selector(*run), wait_s=30)["state"] == "pending":
        pass
    print(f"scontrol: Nodes are ready for job {words[0]}", file=sys.stderr)
    return 0


def _update(words: Sequence[str]) -> int:
    """Run `update`, which accepts `Name=value`, `Name value`, and `Name+=value` for `Name=+value`.

    Names may be abbreviated to three letters.
    """
    assignments = dict[str, str]()
    rest = list(words)
    while rest:
        name, equals, value = rest.pop(0).partition("=")
        if not equals and rest:
            value = rest.pop(0)
        field = name.rstrip("+-")
        sign = name[len(field) :]
        assignments[field.lower()] = sign + value
    for entity, update in ENTITIES.items():
        entity_field = next((name for name in assignments if len(name) > 2 and entity.startswith(name)), "")
        if entity_field:
            try:
                return update(assignments.pop(entity_field), assignments)
            except ApiProblem as problem:
                if problem.status != 403:
                    raise
                print(f"scontrol: {problem}\nslurm_update error: Invalid user id", file=sys.stderr)
                return 1
    raise OptionError("error: Specify what to update with JobId=, StepId=, NodeName= or PartitionName=")


def _expand_names(assignments: Mapping[str, str], field_names: Sequence[str]) -> dict[str, str]:
    """Expand abbreviated field names. Raises OptionError for a field that cannot be changed."""
    by_name = {}
    for name, value in assignments.items():
        full_name = next(
            (candidate for candidate in field_names if len(name) > 2 and candidate.lower().startswith(name)), ""
        )
        if not full_name:
            advice = f". {ALTERNATIVES[name]}" if name in ALTERNATIVES else ""
            raise OptionError(f"error: Update of this parameter is not supported: {name}{advice}")
        by_name[full_name] = value
    return by_name


def _update_jobs(jobs: str, assignments: dict[str, str]) -> int:
    fields = _expand_names(assignments, job_changes.FIELDS)
    if not fields:
        raise OptionError("error: No changes specified")
    codes = []
    if fields.get("Priority") == "0":
        del fields["Priority"]
        codes.append(_change_jobs([jobs], "hold"))
    if fields:
        codes += [_update_job(AgentClient(), job, fields) for job in split_job_list([jobs]) or [jobs]]
    return max(codes)


def _update_job(agent: AgentClient, job: str, fields: Mapping[str, str]) -> int:
    listed = agent.jobs(tasks="live", ids=parse_current_job(job)[0], reruns=1)
    if not listed:
        print(f"{INVALID_JOB} for job {job}", file=sys.stderr)
        return 1
    *reruns, (job_id, ranges) = ResolvedIds(listed).current_runs(parse_current_job(job))
    selected = [line for line in lines(listed[0]) if matches_selector(line, job_id, ranges)]
    is_whole = not ranges and any(run["asked"].get("original_job") == job_id for run in listed)
    for rerun, elements in reruns:
        if code := _update_job(agent, str(rerun) if is_whole else api_selector(rerun, elements), fields):
            return code
    if reruns and not any(line.state in UNFINISHED for line in selected):
        return 0
    if len(selected) == 1:
        spec = selected[0].asked
        start_unix_s = selected[0].start_unix_s
    else:
        spec = listed[0]["asked"]
        start_unix_s = 0.0
    try:
        nodes_max = len(agent.list_nodes()) if "NumNodes" in fields else 0
        body = job_changes.change_body(fields, spec, nodes_max, start_unix_s)
        if fields.keys() & job_changes.NODE_CHOICES:
            body["constraints"] = job_changes.changed_constraints(fields, agent.get_job(listed[0]["id"]))
        updated = Site(agent.request).update_job(_selector(job), body)
    except ApiProblem as problem:
        detail = job_changes.in_typed_terms(problem, fields)
        sentence = job_changes.rejection_message(problem, listed[0]["state"])
    except InvalidValue as error:
        detail = str(error)
        sentence = job_changes.invalid_value_message(error)
    else:
        print_response_warnings("scontrol", updated, ("changed-by-rule", "rule-notice"))
        resized = listed[0]["state"] == "pending" and not job_changes.SIZE_FIELDS.isdisjoint(fields)
        if resized and (reason := agent.explain_job(listed[0]["id"]).get("unschedulable")):
            warn(as_delay(f"warning: Job {job} cannot start: {reason}."))
        return 0
    print(f"scontrol: error: {detail}\n{sentence} for job {job}", file=sys.stderr)
    return 1


def _set_down(name: str, reason: str) -> None:
    try:
        with scontrol_power.refusing_risks(f"drain {name} --deadline 0"):
            AgentClient().control_node(name, "drain", reason=SET_DOWN + (reason or "none"), deadline_s=0)
    except ClusterUnreachable as error:
        raise OptionError(
            f"error: Cannot set {name} down: {str(error).rstrip('.')}. The jobs of an unreachable host are requeued "
            f"after SlurmdTimeout. If it has failed permanently, run `fofoca node rm {name}` to end that wait. "
            "In a highly available cluster, repeat this command in a minute instead."
        ) from None


def _drain(name: str, reason: str) -> None:
    """Drain a node. If that would take a service down, let its tasks continue, as Slurm does."""
    try:
        with scontrol_power.refusing_risks(f"drain {name}"):
            AgentClient().control_node(name, "drain", reason=reason or None)
    except scontrol_power.ServiceAtRisk as error:
        AgentClient().control_node(name, "cordon", reason=reason or None)
        advice = str(error).removeprefix("error: ")
        warn(as_advice(f"warning: {name} accepts no new tasks, but its services stay. {advice}"))


def _update_gpus(names: str, assignments: dict[str, str]) -> int:
    """Cordon or uncordon GPUs, with the syntax of Slurm 26.11."""
    fields = _expand_names(assignments, ("TresName", "Index", "Uuid", "Action", "Reason"))
    action = fields.get("Action", "").lower()
    if (
        fields["TresName"] != "gres/gpu"
        or action not in ("drain", "resume")
        or ("Index" in fields) == ("Uuid" in fields)
    ):
        raise OptionError("error: Use TresName=gres/gpu with either Index= or Uuid=, and Action=Drain or Action=Resume")
    gpus = fields.get("Uuid", "")
    if "Index" in fields:
        indexes = (range(first, last + 1) for first, last in parse_ranges(fields["Index"], "Index"))
        gpus = ",".join(map(str, islice(chain.from_iterable(indexes), GPUS_MAX)))
    for name in expand_hosts(names):
        if action == "drain":
            AgentClient().cordon_node(name, gpu=gpus, reason=fields.get("Reason"))
        else:
            AgentClient().uncordon_node(name, gpu=gpus)
    return 0


def _update_node(names: str, assignments: dict[str, str]) -> int:
    if "tresname" in assignments:
        return _update_gpus(names, assignments)
    fields = _expand_names(assignments, NODE_FIELDS)
    state = fields.get("State", "").lower()
    reason = fields.get("Reason", "")
    if state in scontrol_power.POWER_STATES:
        return scontrol_power.set_power_state(names, state, reason)
    if state not in ("drain", "fail", "down", "resume", "undrain", "idle"):
        choices = "DRAIN, DOWN, RESUME, POWER_DOWN or POWER_UP"
        raise OptionError(f"error: Invalid input: State={fields.get('State', '')}; use {choices}")
    for name in expand_hosts(names):
        if state == "down":
            _set_down(name, reason)
        elif state in ("drain", "fail"):
            _drain(name, reason)
        else:
            AgentClient().control_node(name, "uncordon", reason=reason or None)
    return 0


def _update_partition(name: str, assignments: dict[str, str]) -> int:
    fields = _expand_names(assignments, ("State", "MaxTime", "Default"))
    agent = AgentClient()
    if not any(setting["kind"] == "partition" and setting["name"] == name for setting in agent.list_settings()):
        print("Invalid partition name specified", file=sys.stderr)
        return 1
    body: dict[str, object] = {}
    if "State" in fields:
        body["open"] = fields["State"].upper() == "UP"
    if "MaxTime" in fields:
        body["time_limit_max_s"] = parse_time(fields["MaxTime"])
    if "Default" in fields:
        body["default"] = fields["Default"].upper() == "YES"
    agent.update_setting("partition", name, body)
    return 0


def _ping(as_json: bool) -> int:
    nodes = AgentClient().list_nodes()
    leader = next((node["name"] for node in nodes if node["leader"]), "none")
    if as_json:
        print(document(pings=[{"hostname": leader, "pinged": "UP", "latency": 0, "mode": "primary"}]))
        return 0
    print(f"Slurmctld(primary) at {leader} is UP")
    return 0


def _write(words: Sequence[str]) -> int:
    """Run `write batch_script JOB [FILE|-]`."""
    if len(words) < 2 or words[0] != "batch_script":
        raise OptionError("error: use `write batch_script JOB [FILE]`")
    job, _ = parse_current_job(words[1])
    text = AgentClient().script(job)
    target = words[2] if len(words) > 2 else f"slurm-{words[1]}.sh"
    if target == "-":
        print_file(text)
        return 0
    with open(target, "w", encoding="utf-8") as file:
        file.write(text)
    print(f"batch script for job {words[1]} written to {target}")
    return 0


ENTITIES: Mapping[str, Callable[[str, dict[str, str]], int]] = {
    "jobid": _update_jobs,
    "nodename": _update_node,
    "partitionname": _update_partition,
    "stepid": scontrol_steps.update_step,
}
"""The update functions, by the field that identifies the entity."""
