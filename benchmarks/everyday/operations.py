"""The everyday operations, and the code that performs each through each interface.

All code runs in a new directory, with the size in `N`. A preparation writes the IDs of its jobs to the file `ids`.
Shell code then has them in `$IDS`, and the first one in `$ID`. Python code has `client`, `jobs` and `job`.
"""

from typing import NamedTuple

SHELL_FUNCTIONS = r"""
api() { curl -fsS --unix-socket "$SOCKET" -X "$1" "http://localhost/v1/$2" ${3:+--json "$3"}; }
repeat() { for i in $(seq "$N"); do eval "$1"; done; }
drain() { while [ -n "$(squeue -h -o %i)" ]; do sleep 0.5; done; }
await() {
    while api GET "jobs/$1?wait_s=60&count=1" >job; grep -Eq '^[^[]*"state":"(pending|running)"' job; do :; done
    grep -q '^[^[]*"state":"succeeded"' job
}
submitted() { grep -o '"id":[0-9]*' | cut -d: -f2; }
"""
PYTHON_PRELUDE = """
import fofoca, os
N = int(os.environ["N"])
client = fofoca.Client()
jobs = [client.job(int(word)) for word in os.environ["IDS"].split()]
job = jobs[0] if jobs else None
"""


class Operation(NamedTuple):
    name: str
    size: int
    prepare: str = ""
    """Shell code. Slurm runs it too, unless it uses `fofoca`."""
    command: str = ""
    slurm: str = ""
    python: str = ""
    http: str = ""
    only_reads: bool = False
    """Whether one preparation serves all interfaces."""


BACKLOG = "repeat 'sbatch --parsable --begin=now+1day -J job$i --wrap true' >ids"
ARRAY = "sbatch --parsable --wait --array=1-$N -o /dev/null --wrap true >ids"
GRID = "{ echo rate; seq $N; } >grid.csv"
SWEEP = """fofoca submit --each-row grid.csv -- sh -c 'echo "{\\"loss\\": $FOFOCA_ROW_rate}"'"""
CHAIN = r"""{ printf '[jobs.s0]\ncommand = "true"\n'
repeat 'printf "[jobs.s$i]\nneeds = [\"s$((i / 2))\"]\ncommand = \"true\"\n"'; } >flow.toml"""
FILES = "mkdir data; repeat 'echo $i $PWD >data/$i'"
WAIT = "fofoca job wait $(cat ids)"
HOST_JOB = '"argv": ["true"], "image": "host", "network": "auto"'

OPERATIONS = (
    Operation(
        "list", 100, BACKLOG, only_reads=True,
        command="fofoca job ls",
        slurm="squeue",
        python="client.jobs()",
        http="api GET jobs",
    ),
    Operation(
        "queue", 50, BACKLOG, only_reads=True,
        command="fofoca job queue; fofoca job explain $ID",
        slurm="squeue --start",
        python="job.explain()",
        http="api GET queue; api GET jobs/$ID/explain",
    ),
    Operation(
        "capacity", 50, BACKLOG, only_reads=True,
        command="fofoca node ls",
        slurm="sinfo",
        python="client.nodes()",
        http="api GET capacity",
    ),
    Operation(
        "submit", 10,
        command="repeat 'fofoca submit --hold -- true'",
        slurm="repeat 'sbatch --hold --wrap true'",
        python="for _ in range(N): client.submit(['true'], hold=True)",
        http=f"""for _ in $(seq $N); do api POST jobs '{{{HOST_JOB}, "queueing": {{"hold": true}}}}'; done""",
    ),
    Operation(
        "cancel", 20, BACKLOG,
        command="fofoca job cancel $IDS",
        slurm="scancel $IDS",
        python="for job in jobs: job.cancel()",
        http="""api POST job-actions '{"action": "cancel", "jobs": ['$(sed 's/.*/"&"/' ids | paste -sd,)']}'""",
    ),
    Operation(
        "wait", 5, "repeat 'sbatch --parsable -o /dev/null --wrap true' >ids; drain", only_reads=True,
        command="fofoca job wait $IDS",
        python="for job in jobs: job.wait(check=True)",
        http="for id in $IDS; do await $id; done",
    ),
    Operation(
        "show", 100, ARRAY, only_reads=True,
        command="fofoca job show $ID",
        slurm="scontrol show job $ID",
        python="job.tasks()",
        http="api GET jobs/$ID",
    ),
    Operation(
        "history", 100, f"{ARRAY}; {WAIT}", only_reads=True,
        command="fofoca job history; fofoca usage",
        slurm="sacct -j $ID; sreport cluster AccountUtilizationByUser",
        http="api GET 'usage?by=job'",
    ),
    Operation(
        "logs", 10_000, f"fofoca submit -- seq $N >ids; {WAIT}", only_reads=True,
        command="fofoca logs $ID",
        python="job.logs()",
        http="api GET jobs/$ID/logs",
    ),
    Operation(
        "array logs", 20, f"fofoca submit --array 1-$N -- echo done >ids; {WAIT}", only_reads=True,
        command="fofoca logs $ID",
        python="for task in range(1, N + 1): job.logs(task)",
    ),
    Operation(
        "array command", 50,
        command=f"fofoca submit --array 1-$N -- true >ids; {WAIT}",
        python="client.submit(['true'], array=f'1-{N}').wait(check=True)",
        http=f"""await $(api POST jobs '{{{HOST_JOB}, "array": "1-'$N'"}}' | submitted)""",
    ),
    Operation(
        "array script", 50, r"printf '#!/bin/sh\ntrue\n' >job.sh",
        command=f"fofoca submit --array 1-$N job.sh >ids; {WAIT}",
        slurm="sbatch --array=1-$N job.sh; drain",
    ),
    Operation(
        "sweep", 50, GRID,
        command=f"{SWEEP} >ids; {WAIT}",
        python="client.submit(['echo', '{rate}'], each_row=[{'rate': n} for n in range(N)]).wait(check=True)",
    ),
    Operation(
        "results", 100, f"{GRID}; {SWEEP} >ids; {WAIT}", only_reads=True,
        command="fofoca job results $ID --sort loss",
        python="job.results()",
        http="api GET jobs/$ID/results",
    ),
    Operation(
        "workflow", 4, CHAIN,
        command=f"fofoca submit --file flow.toml >ids; {WAIT}",
        slurm='id=; repeat \'id=$(sbatch --parsable ${id:+-d afterok:$id} --wrap true)\'; drain',
        python="client.submit_workflow('flow.toml').wait(check=True)",
    ),
    Operation(
        "rerun", 50, f"fofoca submit --array 1-$N -- test -e again >ids; ! {WAIT}; touch again",
        command="fofoca job rerun --failed --wait $ID",
        python="job.rerun(failed=True).wait(check=True)",
        http="""await $(api POST jobs/$ID/rerun '{"failed": true}' | grep -o '[0-9]\\{4,\\}' | tail -n 1)""",
    ),
    Operation(
        "upload", 200, FILES,
        command=f"fofoca submit --upload data -- true >ids; {WAIT}",
        python="client.submit(['true'], upload=['data']).wait(check=True)",
    ),
    Operation(
        "sync", 200, FILES,
        command="fofoca run --sync -- touch data/new",
        python="job = client.submit(['touch', 'data/new'], sync=True); job.wait(check=True); job.download()",
    ),
    Operation(
        "download", 200,
        f"""fofoca submit --artifact out -- sh -c "mkdir out; seq $N | split -l1 -a4 - out/" >ids; {WAIT}""",
        command="fofoca job download $ID results",
        python="job.download('results')",
    ),
    Operation(
        "service", 2,
        command="fofoca service deploy web --image busybox --replicas $N -- sleep 999; fofoca service rm web",
        python="client.deploy('web', ['sleep', '999'], image='busybox', replicas=N); client.wait_for_service('web')\n"
        "client.remove_service('web')",
    ),
    Operation(
        "secrets", 3,
        command="repeat 'echo $i | fofoca secret create s$i -'; fofoca secret ls; fofoca secret rm $(seq -f s%g $N)",
        http="""for i in $(seq $N); do api PUT secrets/s$i '{"content": "eA=="}'; done
        api GET secrets; repeat 'api DELETE secrets/s$i'""",
    ),
    Operation(
        "gpu parts", 10,
        command="repeat 'fofoca submit --gpu-memory ${i}G -- true'; fofoca job ls; fofoca job queue",
        python="for n in range(N): client.submit(['true'], gpu_memory=f'{n + 1}G')\nclient.jobs()",
    ),
)  # fmt: skip
