"""Imported rules act on real batch scripts as they do in Slurm 22.05."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

SITE = """
PreemptType=preempt/partition_prio
DefMemPerCPU=150
NodeName=n[1-3] CPUs=2
PartitionName=guest Nodes=n[1-2] GraceTime=600 MaxTime=60 Default=YES
PartitionName=owner Nodes=n2 PriorityTier=5 PreemptMode=OFF
"""
CHECKPOINTING = """#!/bin/bash
trap 'touch script-signalled' TERM
srun bash -c 'trap "echo state > /tmp/state; exit" TERM; touch solving.$SLURM_PROCID; while :; do sleep 1; done'
srun cat /tmp/state > checkpoint
"""
Importer = Callable[[str], None]


@pytest.fixture
def import_site(ana: User, ben: User, tmp_path: Path) -> Iterator[Importer]:
    def run(rules: str) -> None:
        (tmp_path / "slurm.conf").write_text(SITE + rules)
        ana.fofoca.ok("slurm", "import", tmp_path / "slurm.conf", "--accept-risk", "slurm-differences")

    before = ana.fofoca.ok("settings", "show", "--json").json
    yield run
    for user in (ana, ben):
        user.shell(f"scancel -u {user.name}")
    for setting in reversed(ana.fofoca.ok("settings", "show", "--json").json):
        if setting not in before:
            ana.fofoca.ok("settings", "remove", f"{setting['kind']}/{setting['name']}")


def field(user: User, job: str, name: str) -> str:
    return user.shell(f"sacct -nXP -j {job} -o {name}").out.strip()


def test_grace_time_signals_the_steps_on_all_nodes_but_not_the_script(ana: User, ben: User, import_site: Importer):
    import_site("PreemptMode=REQUEUE")
    ana.write("solve.sh", CHECKPOINTING)
    guest = ana.shell("sbatch --parsable -N2 -c2 solve.sh").out.strip()
    eventually("both tasks run", lambda: len(list(ana.home.glob("solving.*"))) == 2)
    assert ben.shell("sbatch --wait -p owner --wrap true").code == 0
    assert (ana.home / "checkpoint").read_text() == "state\nstate\n"
    assert not (ana.home / "script-signalled").exists()
    assert field(ana, guest, "state") == "COMPLETED"


def test_suspended_job_outlives_its_time_limit(ana: User, ben: User, import_site: Importer):
    import_site("PreemptMode=SUSPEND,GANG")
    ana.fofoca.ok("settings", "set", "preemption/default", "patience=0s")
    owner = ben.shell("sbatch --parsable --hold -p owner --wrap 'sleep 31'").out.strip()
    guest = ana.shell("sbatch --parsable -w n2 -c2 --wrap 'until [ -e end ]; do sleep 0.2; done; sleep 1'").out.strip()
    eventually("the guest runs", lambda: field(ana, guest, "state") == "RUNNING")
    ana.fofoca.ok("update", guest, "--time", "30s")
    ben.shell(f"scontrol release {owner}")
    eventually("the guest is suspended", lambda: field(ana, guest, "state") == "SUSPENDED")
    ana.write("end", "")
    ana.fofoca.ok("wait", guest)
    assert field(ana, guest, "elapsed") < "00:00:30" < field(ana, guest, "suspended")


def test_site_keeps_the_submitters_resource_limits_out_of_jobs(ana: User, import_site: Importer):
    import_site("PropagateResourceLimits=NONE")
    ana.write("files.sh", "#!/bin/sh\nulimit -Sn\n", 0o755)
    for command in ("sbatch -Q --wait -o limit {} files.sh; cat limit", "srun {} ./files.sh"):
        assert int(ana.shell(f"ulimit -Sn 321; {command.format('')}").out) != 321
        assert int(ana.shell(f"ulimit -Sn 321; {command.format('--propagate=NOFILE')}").out) == 321
