"""The output of `scontrol show` for jobs, nodes, partitions, reservations and licences.

Field names and line breaks match scontrol exactly, because scripts extract values by line and position. Values that
squeue or sinfo also show are referenced in the templates by their column names.
"""

import re
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NotRequired

from fofoca.documents import LicenceDocument, NodeDocument, ReservationDocument
from fofoca_cli.slurm.jobs import JobRow
from fofoca_cli.slurm.limit_words import tres_name
from fofoca_cli.slurm.output import job_columns, nodes
from fofoca_cli.slurm.output.columns import Column
from fofoca_cli.slurm.output.job_columns import allocated, expected_end, format_timestamp, memory, requested
from fofoca_cli.slurm.output.nodes import NodeGroup, Partition, cores, reason, reservation_flags, shown_state, totals
from fofoca_cli.slurm.syntax import format_extras
from node.base.notation.host_lists import compress_hosts
from node.base.plain_text import printable
from scheduler.model.formatting import format_elapsed

Entry = list[str]
"""The output lines for one object."""
VERSION = "23.11.4"
NONE = "(null)"
DEFAULT_MEMORY = {"DefMemPerCPU": "memory_per_cpu_bytes", "DefMemPerNode": "memory_per_node_bytes"}
MEMORY_MAX = {"MaxMemPerCPU": "memory_per_cpu_bytes_max", "MaxMemPerNode": "memory_per_node_bytes_max"}

JOB = """\
JobId={jobid} {array}{component}JobName={name}
HetJobIdSet={component_ids}
UserId={username}({uid}) GroupId={groupname}({gid}) MCS_label=N/A
Priority={prioritylong} Nice={nice} Account={account} QOS={qos}
JobState={state} Reason={reason} Dependency={dependency}
Requeue={requeue} Restarts={restartcnt} BatchFlag={batchflag} Reboot={reboot} ExitCode={code}
RunTime={run} TimeLimit={limit} TimeMin={time_min}
SubmitTime={submittime} EligibleTime={eligible}
AccrueTime={eligible}
StartTime={start} EndTime={end} Deadline={deadline}
PreemptTime={preempted}
SuspendTime={suspended} SecsPreSuspend={before_suspension} LastSchedEval={now} Scheduler=Main
Partition={partition} AllocNode:Sid={home}:0
ReqNodeList={wanted} ExcNodeList={unwanted}
NodeList={nodelist}
BatchHost={first}
NumNodes={numnodes} NumCPUs={numcpus} NumTasks={numtasks} CPUs/Task={per_task} ReqB:S:C:T=0:0:*:*
ReqTRES={requested}
AllocTRES={allocated}
Socks/Node=* NtasksPerN:B:S:C={ntpernode}:0:*:* CoreSpec=*
MinCPUsNode={mincpus} MinMemory{memory_scope}={memory} MinTmpDiskNode={mintmpdisk}
Features={feature} DelayBoot=00:00:00
Reservation={reserved}
OverSubscribe={oversubscribe} Contiguous={contiguous} Licenses={licenses} Network={network}
Command={command}
WorkDir={workdir}
Comment={comment}
StdErr={stderr}
StdIn={stdin}
StdOut={stdout}
TresPerNode={gres}"""
STEP = """\
StepId={id} UserId={uid} StartTime={start} TimeLimit={limit}
State={state} Partition={partition} NodeList={nodes}
Nodes={numnodes} CPUs={numcpus} Tasks={numtasks} Name={name}
TRES={tresalloc}"""
NODE = """\
NodeName={nodehost} Arch={arch} CoresPerSocket={cores}
CPUAlloc={used} CPUEfctv={cores} CPUTot={cores} CPULoad={cpusload}
AvailableFeatures={features}
ActiveFeatures={featuresact}
Gres={gres}
DrainedTRES={drained}
NodeAddr={nodeaddr} NodeHostName={nodehost} Version={version}
RealMemory={memory} AllocMem={allocmem} FreeMem={freemem} Sockets={sockets} Boards=1
State={state} ThreadsPerCore={threads} TmpDisk={disk} Weight={weight} Owner=N/A MCS_label=N/A
Partitions={partitions}
CfgTRES={all}
AllocTRES={taken}
Reason={why}"""
PARTITION = """\
PartitionName={partitionname}
{access}
AllocNodes=ALL Default={default} QoS={qos}
DefaultTime={usual} DisableRootJobs=NO ExclusiveUser=NO GraceTime={grace} Hidden=NO
MaxNodes={nodes_max} MaxTime={limit} MinNodes={nodes_min} LLN=NO MaxCPUsPerNode={maxcpuspernode}
Nodes={names}
PriorityJobFactor={priorityjobfactor} PriorityTier={prioritytier} RootOnly={root} ReqResv=NO \
OverSubscribe={oversubscribe}
OverTimeLimit=NONE PreemptMode={preemptmode}
State={up} TotalCPUs={cpus} TotalNodes={nodes} SelectTypeParameters=NONE
JobDefaults=(null)
{default_memory} {memory_max}
TRES={all}
TRESBillingWeights={billing}"""
RESERVATION = """\
ReservationName={name} StartTime={start} EndTime={end} Duration={span}
Nodes={nodes} NodeCnt={count}
Users={users} Accounts={accounts} State={state}"""


def text(entry: Entry, one_line: bool) -> str:
    """Format an entry on several lines or on one."""
    return " ".join(entry) if one_line else "\n   ".join(entry) + "\n"


class _Columns[Item](dict[str, str]):
    """Template values by name, falling back to a table's columns."""

    def __init__(self, columns: Mapping[str, Column[Item]], item: Item, **explicit: object) -> None:
        super().__init__({name: printable(str(value)) for name, value in explicit.items() if value is not None})
        self._explicit = explicit
        self._columns = columns
        self._item = item

    def __missing__(self, name: str) -> str:
        if name in self._explicit:
            raise KeyError(name)
        return self._columns[name].of(self._item)


def _fill_template(template: str, values: Mapping[str, str]) -> Entry:
    """Fill in a template. A line that references a value of None is omitted."""
    lines = []
    for line in template.split("\n"):
        with suppress(KeyError):
            lines.append(line.format_map(values))
    return lines


def job_entry(line: JobRow, *, details: bool = False) -> Entry:
    """Return the entry for a job or array element. `details` adds its resources on each node."""
    job = line.job
    spec = line.asked
    array = f"ArrayJobId={job['id']} ArrayTaskId={line.waiting or line.index} " if spec.get("array") else ""
    component = job.get("component")
    values = _Columns(
        job_columns.BY_NAME,
        line,
        array=array,
        component=f"HetJobId={job['id']} HetJobOffset={component.offset} " if component else "",
        component_ids=job_columns.component_ids(line) or None,
        time_min=format_elapsed(spec["time_min_s"]) if "time_min_s" in spec else "N/A",
        uid=spec.get("uid") or 0,
        gid=spec.get("gid") or 0,
        code=line.exit_code,
        run=format_elapsed(line.run_s()),
        limit=_limit(spec.get("time_limit_s")),
        eligible=format_timestamp(line.eligible_unix_s, "Unknown"),
        suspended=format_timestamp(line.task.get("frozen_unix_s", 0.0), "None"),
        before_suspension=int(line.run_s()) if line.state == "SUSPENDED" else 0,
        start=format_timestamp(line.shown_start_unix_s, "Unknown"),
        end=format_timestamp(expected_end(line), "Unknown"),
        preempted=format_timestamp(line.task.get("preempted_unix_s", 0.0), "") or None,
        now=format_timestamp(line.start_unix_s or line.end_unix_s or time.time()),
        home=job["home"],
        wanted=line.requested_nodes() or NONE,
        unwanted=line.requested_nodes(excluded=True) or NONE,
        first=line.nodes[0] if line.nodes else None,
        per_task=max(1, line.requested_cpus // line.tasks),
        requested=requested(line),
        allocated=allocated(line) if line.start_unix_s else NONE,
        memory_scope="CPU" if line.memory_per_cpu_bytes else "Node",
        memory=memory(line.memory_per_cpu_bytes or line.memory_bytes),
        reserved=spec.get("reservation") or None,
        comment=spec.get("comment") or None,
        gres=job_columns.gres_per_node(line) or None,
    )
    entry = _fill_template(JOB, values)
    if details and line.nodes:
        position = next(index for index, fields in enumerate(entry) if fields.startswith("MinCPUsNode="))
        entry[position:position] = _node_details(line)
    return entry


def _node_details(line: JobRow) -> Entry:
    """Return the job's generic resources, and one line for each group of nodes with equal shares."""
    parts = [line.replace(nodes=(share["node"],)) for share in line.layout] or [line]
    groups: dict[str, list[str]] = {}
    for part in parts:
        last_cpu_id = max(1, part.cpus // part.node_count) - 1
        cpu_ids = f"0-{last_cpu_id}" if last_cpu_id else "0"
        extra = {name: count // part.node_count for name, count in part.total_extra().items()}
        resources = (
            f"CPU_IDs={cpu_ids} Mem={part.memory_bytes >> 20} GRES={','.join(format_extras(extra | line.gpu_part()))}"
        )
        groups.setdefault(resources, []).extend(part.nodes)
    total = ",".join(format_extras(line.total_extra() | line.gpu_part(line.node_count))) or NONE
    node_lines = [f"  Nodes={compress_hosts(names)} {resources}" for resources, names in groups.items()]
    return [f"JOB_GRES={total}", *node_lines]


def step_entry(line: JobRow) -> Entry:
    """Return the entry for a running step."""
    identity = {"id": line.job["id"], "uid": line.asked.get("uid") or 0, "nodes": line.node_list or NONE}
    times = {"start": format_timestamp(line.start_unix_s, "Unknown"), "limit": _limit(line.asked.get("time_limit_s"))}
    return _fill_template(STEP, _Columns(job_columns.BY_NAME, line, **identity, **times))


def _limit(limit_s: float | None) -> str:
    return "UNLIMITED" if limit_s is None else format_elapsed(limit_s)


def node_entry(node: NodeDocument, known: Iterable[Partition]) -> Entry:
    """Return the entry for a node, including its partitions."""
    node_partitions = [
        partition for partition in known if any(member["name"] == node["name"] for member in partition.nodes)
    ]
    used_cores = -(-node["committed"]["cpu_milli"] // 1000)  # rounded up
    state = "+".join([shown_state(node).upper(), *reservation_flags(node)])
    allocated_tres = re.sub(",billing=[0-9]+", "", totals([node], "committed")) if used_cores else ""
    if node.get("closed_for"):
        attribution = f" [{node['closed_by']}@{format_timestamp(node['closed_unix_s'])}]"
    else:
        attribution = ""
    values = _Columns(
        nodes.BY_NAME,
        NodeGroup(Partition("", (node,)), (node,)),
        arch=node["labels"].get("arch", NONE),
        used=used_cores,
        drained=nodes.drained_tres(node) or None,
        state=state.replace("DRAINED", "IDLE+DRAIN").replace("DRAINING", "MIXED+DRAIN"),
        partitions=",".join(partition.name for partition in node_partitions),
        all=totals([node]).replace(",node=1", ""),  # Slurm omits the count for a single node
        taken=allocated_tres.replace(",node=1", ""),
        why=reason(node) + attribution if reason(node) else None,
    )
    return _fill_template(NODE, values)


def partition_entry(partition: Partition) -> Entry:
    values = _Columns(
        nodes.BY_NAME,
        NodeGroup(partition, partition.nodes),
        access=_access(partition),
        qos=partition.setting.get("qos") or "N/A",
        nodes_min=partition.nodes_min,
        nodes_max="UNLIMITED" if partition.nodes_max is None else partition.nodes_max,
        root="YES" if partition.is_root_only else "NO",
        default_memory=_assignments(memory_parameters(partition, DEFAULT_MEMORY)) or "DefMemPerNode=UNLIMITED",
        memory_max=_assignments(memory_parameters(partition, MEMORY_MAX)) or "MaxMemPerNode=UNLIMITED",
        billing=_billing_weights(partition) or None,
        default="YES" if partition.default else "NO",
        usual="NONE" if partition.default_time_s is None else format_elapsed(partition.default_time_s),
        limit=_limit(partition.time_limit_s),
        names=compress_hosts(node["name"] for node in partition.nodes) or NONE,
        grace=round(partition.grace_s),
        up="UP" if partition.up else "DOWN",
        cpus=sum(map(cores, partition.nodes)),
        all=totals(partition.nodes),
    )
    return _fill_template(PARTITION, values)


def _assignments(values: Mapping[str, str]) -> str:
    return " ".join(f"{name}={value}" for name, value in values.items() if value)


def _access(partition: Partition) -> str:
    rules = {
        "AllowGroups": partition.names("groups") or "ALL",
        "AllowAccounts": ",".join(partition.accounts) or "ALL",
        "DenyAccounts": partition.names("denied_accounts"),
        "AllowQos": partition.names("allowed_qos") or "ALL",
        "DenyQos": partition.names("denied_qos"),
        "AllowUsers": "" if partition.is_root_only else partition.names("users"),  # Slurm has no such rule.
    }
    return _assignments(rules)


def memory_parameters(partition: Partition, fields: Mapping[str, str]) -> dict[str, str]:
    """Return the amounts in MiB that a partition sets, out of `DEFAULT_MEMORY` or `MEMORY_MAX`."""
    setting = partition.setting
    return {name: str(setting[field] >> 20) for name, field in fields.items() if setting.get(field)}


def _billing_weights(partition: Partition) -> str:
    weights = []
    for resource, weight in partition.setting.get("billing", {}).items():
        unit = "G" if resource == "memory" else ""
        weights.append(f"{tres_name(resource)}={weight:.15g}{unit}")
    return ",".join(weights)


def reservation_entry(reservation: ReservationDocument) -> Entry:
    start_s = reservation["start_unix_s"]
    end_s = reservation["end_unix_s"]
    values = {
        "name": reservation["name"],
        "start": format_timestamp(start_s),
        "end": format_timestamp(end_s),
        "span": format_elapsed(end_s - start_s),
        "nodes": compress_hosts(reservation["nodes"]),
        "count": str(len(reservation["nodes"])),
        "users": ",".join(reservation["users"]) or NONE,
        "accounts": ",".join(reservation["accounts"]) or NONE,
        "state": "ACTIVE" if start_s <= time.time() < end_s else "INACTIVE",
    }
    return _fill_template(RESERVATION, values)


class UsedLicence(LicenceDocument):
    """A licence, with the number that jobs hold."""

    used: NotRequired[int]


def licence_entry(licence: UsedLicence) -> Entry:
    if "used" in licence:
        use = f" Used={licence['used']} Free={max(0, licence['count'] - licence['used'])} Reserved=0"
    else:
        use = ""
    return [f"LicenseName={licence['name']}", f"Total={licence['count']}{use} Remote=no"]
