"""sstat: show the current resource usage of running jobs."""

import sys
from collections.abc import Sequence
from functools import partial
lazy from concurrent.futures import ThreadPoolExecutor

from fofoca.warning_kinds import as_advice
from fofoca_cli.base.terminal.streams import verbatim
from fofoca_cli.slurm.agent_client import AgentClient, warn
from fofoca_cli.slurm.commands.job_containers import JobContainers, step_agents
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.commands.step_usage import total_usage
from fofoca_cli.slurm.jobs import UNFINISHED
from fofoca_cli.slurm.options.job_selection import ResolvedIds, matches_selector, named_jobs
from fofoca_cli.slurm.options.option_parser import OptionError, table_of
from fofoca_cli.slurm.output.accounting import COLUMNS, AccountingRecord, Usage, fields, records
from fofoca_cli.slurm.output.columns import print_field_names, record_table
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.slurm.step_fetcher import StepFetcher
from node.base.errors import ClientError, NodeError
lazy from fofoca_cli.slurm.commands.allocation import read_allocation

OPTIONS = table_of(
    values="format/o jobs/j fields delimiter",
    flags="allsteps/a helpformat/e pidformat/i noheader/n parsable/p parsable2/P verbose/v noconvert help/h usage",
)
USAGE = "Usage: sstat [options] -j <job[.step]>\nUse --help for help"
HELP_HEADING = "Usage: sstat [<OPTION>] -j <job[.step]>\n\nValid <OPTION> values are:"
MORE_HELP = "\n\n-j, --jobs: A list of running jobs or steps, such as 1001,2001.0. Add -a to include the batch step."
DEFAULT = "jobid,maxrss,averss,avecpu,ntasks"
CONCURRENT_NODES_MAX = 16


def main(arguments: Sequence[str]) -> int:
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if "helpformat" in parsed:
        # Slurm's sstat spells one name differently from its sacct.
        print_field_names([column.header.replace("NodeList", "Nodelist") for column, _ in COLUMNS.values()])
        return 0
    words = named_jobs(parsed) + parsed.words
    named_steps = {word.partition(".")[2] for word in words} - {""}
    wanted = [parse_current_job(word.partition(".")[0]) for word in words]
    if not wanted:
        raise OptionError("error: No job/step specified: use -j")
    columns = fields(parsed.get("format") or parsed.get("fields") or DEFAULT)
    agent = AgentClient()
    jobs = agent.jobs(ids=",".join(str(job) for job, _ in wanted), reruns=1, state="running", tasks="live")
    if not jobs:
        print(f"sstat: error: No steps running for job {wanted[0][0]}", file=sys.stderr)
        return 0
    wanted = ResolvedIds(jobs).current_runs(*wanted)
    steps = (record for record in records(jobs, StepFetcher(agent)) if record.step)
    steps = (record for record in steps if record.line.state in UNFINISHED)
    if named_steps:
        steps = (record for record in steps if record.step in named_steps)
    elif "allsteps" not in parsed:
        steps = (record for record in steps if record.step != "batch")
    steps = (record for record in steps if any(matches_selector(record.line, job, ranges) for job, ranges in wanted))
    for text in record_table(columns, map(_with_current_usage, steps), parsed):
        print(verbatim(text))  # values are escaped, and the caller's delimiter may be a control character
    return 0


def _with_current_usage(record: AccountingRecord) -> AccountingRecord:
    """Measure a running step on its nodes. If that fails, its usage stays blank."""
    if record.usage.cpu_s is not None or record.step == "batch":
        return record
    agents = step_agents()
    try:
        allocation = read_allocation(agents, record.line.job["id"], record.line.index or 0)
        containers = JobContainers(agents, allocation)
        with ThreadPoolExecutor(CONCURRENT_NODES_MAX) as threads:
            nodes = map(allocation.nodes.index, record.line.nodes)
            parts = list(threads.map(partial(containers.sample_step, int(record.step)), nodes))
    except (ClientError, NodeError) as error:
        warn(as_advice(f"cannot measure step {record.id}: {error}"))
        return record
    total = total_usage(parts)
    if not total.peak_kb:  # Its tasks have not started yet, or have just exited.
        return record
    usage = Usage(
        cpu_s=total.cpu_ms / 1000,
        system_s=total.system_ms / 1000,
        peak_bytes=total.peak_kb << 10,
        mean_peak_bytes=(total.peaks_kb << 10) // record.task_count,
        peak_node=allocation.nodes[total.peak_node],
        read_bytes=total.read_bytes,
        written_bytes=total.written_bytes,
    )
    return record._replace(measured=usage)
