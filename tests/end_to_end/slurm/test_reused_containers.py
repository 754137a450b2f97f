"""Slurm's commands, hooks and agent restarts work for a job that follows other jobs in its container."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.waiting import eventually, until_exists

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

SBATCH = "sbatch --parsable --mem=100M -w n1"


def start_in_used_container(user: User, name: str, script: str) -> str:
    """Submit jobs until one finds itself in a used container, and return its ID. Only that job runs `script`.

    The other jobs run one step. Only in a used container has the job's parent, the command runner, reaped children,
    whose page faults are the 11th field of its status.
    """
    chosen = user.home / f"{name}.job"
    guard = f"[ $PPID = 2 ] && [ $(cut -d' ' -f11 /proc/2/stat) -gt 0 ] && mkdir {name} || exec srun -J earlier true"
    user.write(f"{name}.sh", f"#!/bin/bash\n{guard}\necho $SLURM_JOB_ID >{chosen}\n{script}\n")
    user.shell(f"for _ in $(seq 60); do [ -e {name} ] || {SBATCH} {name}.sh; done")
    return eventually("a job reuses a container", lambda: chosen.exists() and chosen.read_text().strip())


def restart_agent(user: User) -> None:
    user.fofoca.ok("lab", "kill", "n1")
    user.fofoca.ok("lab", "start", "n1")


@contextmanager
def configured(user: User, host_heading: str) -> Iterator[None]:
    """Replace the heading of the `[host]` section in n1's configuration during the block."""
    config = Path(f"/run/fofoca-lab-{user.fofoca.lab}/n1.toml")
    original = config.read_text()
    config.write_text(original.replace("[host]\n", host_heading))
    try:
        restart_agent(user)
        yield
    finally:
        config.write_text(original)
        restart_agent(user)


def test_job_has_its_own_steps_and_hooks_and_survives_an_agent_restart(ana: User, tmp_path: Path) -> None:
    hook = tmp_path / "hook"
    hook.write_text(f"#!/bin/sh\necho $SLURM_JOB_ID >>{tmp_path}/calls\n")
    hook.chmod(0o755)
    script = f"srun -J mine sh -c 'echo $SLURM_STEP_ID; {until_exists('proceed.steps')}'; exit 3"
    with configured(ana, f'[hooks]\nprolog = "{hook}"\nepilog = "{hook}"\n[host]\n'):
        job = start_in_used_container(ana, "steps", script)
        restart_agent(ana)
        eventually("sstat lists the step", lambda: f"{job}.0" in ana.shell(f"sstat -anP -o jobid -j {job}").out)
        assert ana("exec", job, "--", "printenv", "SLURM_JOB_ID").out == f"{job}\n"
        ana.write("proceed.steps", "")
        assert "exit code 3" in ana("wait", job).err
        records = ana.shell(f"sacct -nP -j {job} -o jobname,exitcode").out
    assert records.split() == ["steps.sh|3:0", "batch|3:0", "mine|0:0"]
    assert (ana.home / f"slurm-{job}.out").read_text() == "0\n"
    assert (tmp_path / "calls").read_text().split().count(job) == 2


def test_cancelled_job_lets_its_step_finish_and_reports_the_cancellation(ana: User) -> None:
    step = "trap 'sleep 0.3; touch saved.step; exit' TERM; touch began.step; sleep 600 & wait"
    job = start_in_used_container(ana, "cancelled", f'srun sh -c "{step}"')
    eventually("the step runs", (ana.home / "began.step").exists)
    ana.shell(f"scancel {job}")
    eventually("the step has saved its work", (ana.home / "saved.step").exists)
    output = ana.home / f"slurm-{job}.out"
    eventually("the output has the notice", lambda: f"JOB {job} ON n1 CANCELLED" in output.read_text())


def test_operator_can_turn_reuse_off(ana: User) -> None:
    with configured(ana, "[host]\nreuse_containers = false\n"):
        ana.shell(f"for _ in 1 2 3 4; do {SBATCH} -W --open-mode=append -o off.out --wrap 'echo $PPID'; done")
    assert (ana.home / "off.out").read_text() == "1\n" * 4
