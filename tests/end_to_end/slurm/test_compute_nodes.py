"""Dedicated cores, inherited ulimits, ranks over components, and the accounting of array elements and attempts."""

import json
import os

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def output_of(user: User, line: str) -> str:
    done = user.shell(line)
    assert done.code == 0, done.err
    return done.out.strip()


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs")
def test_jobs_on_one_node_get_different_cores(ana: User) -> None:
    script = "grep Cpus_allowed_list /proc/self/status >cpus.$SLURM_ARRAY_TASK_ID; "
    script += "until [ -s cpus.0 -a -s cpus.1 ]; do sleep 0.1; done"
    lines = output_of(ana, f"sbatch -QW -a 0-1 -w n1 --mem=50M -o none --wrap '{script}' && cat cpus.?").splitlines()
    assert len({int(line.split()[1]) for line in lines}) == 2


def test_components_share_one_rank_space_and_inherit_ulimits(ana: User) -> None:
    ana.write(
        "het.sh",
        "#!/bin/bash\n#SBATCH -n1 --mem=50M\n#SBATCH hetjob\n#SBATCH -N1 -n2 --mem=50M\nulimit -S -n 2000\n"
        "srun --het-group=0,1 bash -c 'echo $SLURM_PROCID/$SLURM_NTASKS $(ulimit -s) $(ulimit -n)'\n",
    )
    lines = output_of(ana, "ulimit -S -s 4096; sbatch -QW -o het.out het.sh && sort het.out").splitlines()
    assert lines == [f"{rank}/3 4096 2000" for rank in range(3)]


def test_srun_creates_job_with_components_of_different_sizes(ana: User) -> None:
    line = (
        "srun -Q -J mixed --mem=50M : -n2 --mem=80M printenv SLURM_PROCID | sort; sacct -XnP --name mixed -o alloctres"
    )
    sizes = ["billing=1,cpu=1,mem=50M,node=1", "billing=2,cpu=2,mem=80M,node=1"]
    assert output_of(ana, line).split() == ["0", "1", "2", *sizes]


def test_nodes_advertise_the_features_that_earlier_releases_lack(ana: User) -> None:
    for node in json.loads(ana.fofoca.ok("nodes", "--json").out):
        assert {"element-deps", "ulimits"} <= set(node["labels"]["limits"].split(","))


def test_peak_memory_of_element_excludes_files_of_earlier_elements(ana: User) -> None:
    script = "head -c 2000000 /dev/zero >part.$SLURM_ARRAY_TASK_ID"
    job = output_of(ana, f"sbatch --parsable -W -a 0-49%1 -w n1 --mem=500M -o none --wrap '{script}' && rm part.*")
    peaks = output_of(ana, f"sacct -j {job} -nP --units=K -o maxrss").split()
    assert max(int(peak.removesuffix("K")) for peak in peaks) < 24_000


def test_requeued_attempt_is_listed_and_finished_element_is_submitted_again(ana: User) -> None:
    script = "[ $SLURM_ARRAY_TASK_ID$SLURM_RESTART_COUNT = 1 ] && scontrol requeue $SLURM_JOB_ID && sleep 600; exit 0"
    job = output_of(ana, f"sbatch --parsable -W -a 0-1 --mem=100M -o none --wrap '{script}'")
    assert output_of(ana, f"sacct -j {job}_1 -DXnP -o state").split() == ["REQUEUED", "COMPLETED"]
    again = output_of(ana, f"scontrol requeue {job}_0 2>&1").split()[-1]
    eventually(
        "it ran again", lambda: output_of(ana, f"sacct -j {again} -XnP -o jobid,state") == f"{again}_0|COMPLETED"
    )


def test_operator_creates_and_deletes_reservation(ana: User) -> None:
    scontrol = ("lab", "exec", "n1", "--", f"{ana.commands}/scontrol")
    fields = ("start=now+100days", "duration=60", "nodes=n[1-2]", "users=root", "flags=maint")
    assert ana.shell('scontrol create res "$@"', *fields).code != 0
    ana.fofoca.ok(*scontrol, "create", "reservation", *fields)
    try:
        assert "ReservationName=root_1" in output_of(ana, "scontrol show reservation")
    finally:
        ana.fofoca.ok(*scontrol, "delete", "ReservationName=root_1")
