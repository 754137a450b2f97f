"""The output of `scontrol show` for jobs, nodes, partitions, reservations and licences.

Field names and line breaks match scontrol exactly, because scripts extract values by line and position. Values that
squeue or sinfo also show are referenced in the templates by their column names.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Generic, NotRequired

from fofoca.documents import LicenceDocument, NodeDocument, ReservationDocument
from node.base.notation.host_lists import compress_hosts
from node.base.notation.quantities import format_elapsed
from node.base.plain_text import printable
from node.slurm.jobs import JobRow
from node.slurm.output import job_columns, nodes
from node.slurm.output.columns import Column, Item
from node.slurm.output.job_columns import allocated, expected_end, format_timestamp, memory, requested
from node.slurm.output.nodes import NodeGroup, Partition, cores, reason, shown_state, totals
from node.slurm.syntax import format_extras

Entry = list[str]
"""The output lines for one object."""
VERSION = "23.11.4"
NONE = "(null)"

JOB = """\
JobId={jobid} {array}JobName={name}
UserId={username}({uid}) GroupId={groupname}({gid}) MCS_label=N/A
Priority={prioritylong} Nice={nice} Account={account} QOS={qos}
JobState={state} Reason={reason} Dependency={dependency}
Requeue={requeue} Restarts={restartcnt} BatchFlag={batchflag} Reboot={reboot} ExitCode={code}
RunTime={run} TimeLimit={limit} TimeMin=N/A
SubmitTime={submittime} EligibleTime={eligible}
AccrueTime={eligible}
StartTime={start} EndTime={end} Deadline=N/A
PreemptTime={preempted}
SuspendTime=None SecsPreSuspend=0 LastSchedEval={now} Scheduler=Main
Partition={partition} AllocNode:Sid={home}:0
ReqNodeList={wanted} ExcNodeList={unwanted}
NodeList={nodelist}
BatchHost={first}
NumNodes={numnodes} NumCPUs={numcpus} NumTasks={numtasks} CPUs/Task={per_task} ReqB:S:C:T=0:0:*:*
ReqTRES={requested}
AllocTRES={allocated}
Socks/Node=* NtasksPerN:B:S:C=0:0:*:* CoreSpec=*
JOB_GRES={gres_of_job}
  Nodes={here} CPU_IDs={cpu_ids} Mem={megabytes} GRES={gres_here}
MinCPUsNode={mincpus} MinMemoryNode={memory} MinTmpDiskNode={mintmpdisk}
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
NodeAddr={nodeaddr} NodeHostName={nodehost} Version={version}
RealMemory={memory} AllocMem={allocmem} FreeMem={freemem} Sockets={sockets} Boards=1
State={state} ThreadsPerCore={threads} TmpDisk={disk} Weight={weight} Owner=N/A MCS_label=N/A
Partitions={partitions}
CfgTRES={all}
AllocTRES={taken}
Reason={why}"""
PARTITION = """\
PartitionName={partitionname}
AllowGroups=ALL AllowAccounts={accounts} AllowQos=ALL
AllocNodes=ALL Default={default} QoS=N/A
DefaultTime={usual} DisableRootJobs=NO ExclusiveUser=NO GraceTime={grace} Hidden=NO
MaxNodes=UNLIMITED MaxTime={limit} MinNodes=0 LLN=NO MaxCPUsPerNode={maxcpuspernode}
Nodes={names}
PriorityJobFactor={priorityjobfactor} PriorityTier={prioritytier} RootOnly=NO ReqResv=NO OverSubscribe={oversubscribe}
OverTimeLimit=NONE PreemptMode={preemptmode}
State={up} TotalCPUs={cpus} TotalNodes={nodes} SelectTypeParameters=NONE
JobDefaults=(null)
DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED
TRES={all}"""
RESERVATION = """\
ReservationName={name} StartTime={start} EndTime={end} Duration={span}
Nodes={nodes} NodeCnt={count}
Users={users} Accounts={accounts} State={state}"""


def text(entry: Entry, one_line: bool) -> str:
    """Format an entry on several lines or on one."""
    return " ".join(entry) if one_line else "\n   ".join(entry) + "\n"


class _Columns(dict[str, str], Generic[Item]):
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
    extra = ",".join(f"gres/{resource}" for resource in format_extras(spec.get("extra", {})))
    last_cpu_id = max(1, line.cpus // line.node_count) - 1
    node_details = {
        "gres_of_job": extra.replace("gres/", "") or NONE,
        "here": line.node_list,
        "cpu_ids": f"0-{last_cpu_id}" if last_cpu_id else "0",
        "megabytes": line.memory_bytes >> 20,
        "gres_here": extra.replace("gres/", ""),
    }
    if not details or not line.nodes:
        node_details = dict.fromkeys(node_details)  # Values of None omit these lines.
    array = f"ArrayJobId={job['id']} ArrayTaskId={line.waiting or line.index} " if spec.get("array") else ""
    values = _Columns(
        job_columns.BY_NAME,
        line,
        array=array,
        uid=spec.get("uid") or 0,
        gid=spec.get("gid") or 0,
        code=line.exit_code,
        run=format_elapsed(line.run_s()),
        limit=_limit(spec.get("time_limit_s")),
        eligible=format_timestamp(max(job["submitted_unix_s"], spec.get("begin_unix_s", 0.0))),
        start=format_timestamp(line.shown_start_unix_s, "Unknown"),
        end=format_timestamp(expected_end(line), "Unknown"),
        preempted=format_timestamp(line.task.get("preempted_unix_s", 0.0), "") or None,
        now=format_timestamp(time.time()),
        home=job["home"],
        wanted=line.requested_nodes() or NONE,
        unwanted=line.requested_nodes(excluded=True) or NONE,
        first=line.nodes[0] if line.nodes else None,
        per_task=max(1, line.requested_cpus // line.tasks),
        requested=requested(line),
        allocated=allocated(line) if line.start_unix_s else NONE,
        memory=memory(line.memory_bytes),
        reserved=spec.get("reservation") or None,
        comment=spec.get("comment") or None,
        gres=extra or None,
        **node_details,
    )
    return _fill_template(JOB, values)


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
    state = shown_state(node).upper()
    allocated_tres = re.sub(",billing=[0-9]+", "", totals([node], "committed")) if used_cores else ""
    if node.get("closed_for"):
        attribution = f" [{node['closed_by']}@{format_timestamp(node['closed_unix_s'])}]"
    else:
        attribution = ""
    values = _Columns(
        nodes.BY_NAME,
        NodeGroup(Partition("", (node,)), (node,)),
        arch=os.uname().machine,
        used=used_cores,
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
        accounts=",".join(partition.accounts) or "ALL",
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
