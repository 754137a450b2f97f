"""Generate one job history, and write it as each scheduler would."""

import json
from datetime import UTC, datetime
from random import Random
from typing import NamedTuple

BEGIN_S = 1_780_000_000
LIMIT_S = 36_000


class Run(NamedTuple):
    """A run of a job. A job that was cancelled while it waited has the start 0."""

    id: int
    user: int
    cores: int
    submit_s: int
    start_s: int
    end_s: int

    @property
    def run_s(self):
        return self.end_s - self.start_s if self.start_s else 0

    @property
    def tres(self):
        return f"cpu={self.cores},node=1"


def history(seed, days=4, cancellations=True):
    """Return daily bursts of jobs with equal submission times, each of which occupies one of two nodes."""
    rng = Random(seed)
    free_s = [0, 0]
    runs = []
    for number in range(days * 8):
        submit_s = BEGIN_S + number // 8 * 86_400
        identity = (number + 1, rng.randint(1, 4), rng.randint(5, 8), submit_s)
        if cancellations and number % 8 == 7:
            runs.append(Run(*identity, 0, submit_s + (10 if number == 7 else 4000)))
            continue
        start_s = max(submit_s, free_s[0])
        runs.append(Run(*identity, start_s, start_s + rng.randint(3000, 20_000)))
        free_s = sorted([free_s[1], runs[-1].end_s])
    return runs


def stamp(unix_s, form="%Y-%m-%dT%H:%M:%S"):
    return datetime.fromtimestamp(unix_s, UTC).strftime(form)


def by_end(runs):
    return sorted(runs, key=lambda run: run.end_s)


def sacct(runs):
    yield "JobIDRaw|User|Submit|Start|End|ElapsedRaw|TimelimitRaw|AllocTRES|ReqTRES"
    for run in runs:
        times = f"{run.submit_s}|{run.start_s or None}|{run.end_s}|{run.run_s}|{LIMIT_S // 60}"
        yield f"{run.id}|u{run.user}|{times}|{run.tres if run.start_s else ''}|{run.tres}"
        if run.start_s:
            yield f"{run.id}.batch||{times}|{run.tres}|"


def old_sacct(column, started, cancelled):
    """Return a writer for a Slurm that prints a start and CPUs for every job, so that only `column` differs."""

    def write(runs):
        yield f"JobIDRaw|User|Submit|Start|ElapsedRaw|TimelimitRaw|AllocCPUS|{column}"
        for run in runs:
            times = f"{run.submit_s}|{run.start_s or run.end_s}|{run.run_s}|{LIMIT_S // 60}"
            yield f"{run.id}|u{run.user}|{times}|{run.cores}|{started if run.start_s else cancelled}"

    return write


def json_job(run):
    tres = [{"type": "cpu", "name": "", "count": run.cores}]
    time = {"submission": run.submit_s, "eligible": run.submit_s, "start": run.start_s, "end": run.end_s}
    return {
        "job_id": run.id,
        "user": f"u{run.user}",
        "time": time | {"elapsed": run.run_s, "limit": {"set": True, "infinite": False, "number": LIMIT_S // 60}},
        "tres": {"allocated": tres if run.start_s else [], "requested": tres},
    }


def sacct_json(runs):
    yield json.dumps({"jobs": [json_job(run) for run in runs]})


def jobcomp(runs):
    for run in by_end(runs):
        nodes = f"n1 NodeCnt=1 ProcCnt={run.cores}" if run.start_s else "(null) NodeCnt=0 ProcCnt=0"
        yield (
            f"JobId={run.id} UserId=u{run.user}(1000) GroupId=g(1000) Name=a|b JobState=CANCELLED Partition= "
            f"TimeLimit={LIMIT_S // 60} StartTime={stamp(run.start_s or run.end_s)} EndTime={stamp(run.end_s)} "
            f"NodeList={nodes} WorkDir=/a ProcCnt=9 ReservationName= Tres={run.tres} Account= QOS= WcKey= Cluster=a "
            f"SubmitTime={stamp(run.submit_s)} EligibleTime={stamp(run.submit_s)} DerivedExitCode=0:0 ExitCode=0:0 "
        )


def pbs(runs):
    events = []
    for run in runs:
        text = f"user=u{run.user} ctime={run.submit_s} qtime={run.submit_s} etime={run.submit_s}"
        text += f" Resource_List.ncpus={run.cores} Resource_List.walltime=10:00:00"
        events.append((run.submit_s, "Q", run.id, text))
        if run.start_s:
            text += f" start={run.start_s} exec_host=n1/0*{run.cores}"
            is_rerun = any(other.id == run.id and other.start_s > run.start_s for other in runs)
            events.append((run.start_s, "S", run.id, text))
            events.append((run.end_s, "R" if is_rerun else "E", run.id, f"{text} end={run.end_s}"))
        elif run.end_s:
            events.append((run.end_s, "D", run.id, "requestor=root@head"))
    for unix_s, kind, job, text in sorted(events):
        yield f"{stamp(unix_s - 5 * 3600, '%m/%d/%Y %H:%M:%S')};{kind};{job}.head;{text}"


def lsf(runs):
    yield "#1780000000"
    for run in by_end(runs):
        head = f'"JOB_FINISH" "10.1" {run.end_s} {run.id} 1000 0 {run.cores} {run.submit_s} 0 0 {run.start_s}'
        hosts = ['"n1"'] * (run.cores if run.start_s else 0)
        fields = [f'"u{run.user}"', *['""'] * 10, "0", str(len(hosts)), *hosts, *['""'] * 50]
        yield f'{head} {" ".join(fields)} {LIMIT_S} 0 0 "select[type == local]"'


def grid_engine(runs, per_second=1, category="-l h_rt=10:00:00", task="NONE"):
    yield "# Version: 8.1.9"
    for run in by_end(runs):
        times = ":".join(str(unix_s * per_second) for unix_s in (run.submit_s, run.start_s, run.end_s))
        yield (
            f":n1:g:u{run.user}:name:{run.id}:sge:0:{times}:{'0:' * 20}NONE:defaultdepartment:smp:{run.cores}:0:"
            f"0.0:0.0:0.0:{category}:0.000000:{task}:0.000000:0:0"
        )


def grid_engine_json(runs, **fields):
    for run in by_end(runs):
        times_s = {"submission_time": run.submit_s, "start_time": run.start_s, "end_time": run.end_s}
        record = {"job_number": run.id, "owner": f"u{run.user}", "granted_pe": "smp", "slots": run.cores}
        record |= {name: unix_s * 1_000_000 + 250 for name, unix_s in times_s.items()}
        record |= {"category": f"-scope global -hard -l h_rt={LIMIT_S}", "usage": {"rusage": {"ru_utime": 0.5}}}
        yield json.dumps(record | fields)


def swf(runs):
    yield "; MaxProcs: 16"
    for run in runs:
        times = f"{run.submit_s - BEGIN_S} {(run.start_s or run.end_s) - run.submit_s} {run.run_s or -1}"
        yield f"{run.id} {times} -1 -1 -1 {run.cores} {LIMIT_S} -1 {1 if run.start_s else 5} {run.user}{' -1' * 6}"


def fofoca(runs):
    yield "job,index,batch,owner,processors,limit_s,submit_unix_s,start_unix_s,end_unix_s,run_s"
    for run in runs:
        times = f"{run.submit_s},{run.start_s or ''},{run.end_s},{run.run_s if run.start_s else ''}"
        yield f"{run.id},0,1,u{run.user},{run.cores},{LIMIT_S},{times}"
    yield f"999,0,0,web,1,,{BEGIN_S},{BEGIN_S},{BEGIN_S + 9},9"


FORMATS = {
    "sacct": sacct,
    "sacct-alloctres": old_sacct("AllocTRES", "node=1", ""),
    "sacct-nodelist": old_sacct("NodeList", "n1", "None assigned"),
    "sacct-state": old_sacct("State", "COMPLETED", "CANCELLED by 1000"),
    "sacct-json": sacct_json,
    "jobcomp": jobcomp,
    "pbs": pbs,
    "lsf": lsf,
    "swf": swf,
    "fofoca": fofoca,
    "grid-engine": grid_engine,
    "grid-engine-json": grid_engine_json,
    "grid-engine-ms": lambda runs: grid_engine(runs, per_second=1000),
}
