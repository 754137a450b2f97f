"""Environments and arguments near Linux's limit reach real tasks, on every path that starts one."""

import hashlib

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

VARIABLES = {f"BIG{number}": str(number) * 64_800 for number in range(10, 26)}
CHECK = "env | grep ^BIG | sort | md5sum"
LINES = "".join(f"{name}={value}\n" for name, value in VARIABLES.items())
DIGEST = f"{hashlib.md5(LINES.encode(), usedforsecurity=False).hexdigest()}  -\n"
PASSED = " ".join(f"--env {name}" for name in VARIABLES)


def output(user: User, script: str) -> str:
    user.write("variables", LINES)
    result = user.shell(f"set -ae; {script}")
    assert result.code == 0, result.err[-1000:]
    return result.out


def test_script_and_its_steps_get_the_environment(ana: User) -> None:
    ana.write("job.sh", f"#!/bin/sh\n{CHECK}\nsrun sh -c '{CHECK}'\n")
    assert output(ana, ". ./variables; sbatch -Q -W -N2 --mem=200M -o out job.sh; cat out") == DIGEST * 3
    assert output(ana, f". ./variables; srun -Q sh -c '{CHECK}'") == DIGEST


def test_array_elements_get_the_environment(ana: User) -> None:
    assert output(ana, f". ./variables; sbatch -Q -W -a 1-20 -o big.%a --wrap '{CHECK}'; cat big.*") == DIGEST * 20


def test_script_and_its_steps_get_100000_arguments(ana: User) -> None:
    ana.write("job.sh", "#!/bin/sh\necho $#\nsrun sh -c 'echo $#' sh \"$@\"\n")
    script = "sbatch -Q -W -N2 --mem=200M -o out job.sh $(seq -f file%06g 100000); cat out"
    assert output(ana, script) == "100000\n" * 3


@pytest.mark.parametrize("options", ["", "--array 1-20", "--array 1-20 --reuse --network none"])
def test_container_gets_the_environment(ana: User, options: str) -> None:
    command = f"sh -c '{CHECK} | grep {DIGEST[:32]}'"
    assert DIGEST in output(ana, f". ./variables; fofoca run --image busybox {options} {PASSED} -- {command}")


def test_exec_session_gets_the_environment(ana: User) -> None:
    job = output(ana, f". ./variables; fofoca submit --image busybox {PASSED} -- sleep 600").strip()
    try:
        eventually("the job runs", lambda: ana.fofoca.task(int(job))["state"] == "running")
        assert output(ana, f"fofoca exec {job} -- sh -c '{CHECK}'") == DIGEST
    finally:
        ana.shell(f"scancel {job}")


def test_container_gets_the_most_mounts_secrets_and_ports(ana: User) -> None:
    ana.write("small", "x")
    ana.write("large", "x" * (500 << 10))
    options = ["--secret=large=@large", "--config=/c/large=@large"]
    for number in range(127):
        options += [f"--secret=s{number}=@small", f"--config=/c/{number}=@small"]
    for number in range(64):
        options += [f"--volume=v{number}:/many/v{number}", f"--tmpfs=/many/t{number}:1M"]
    options += [f"--publish={port}" for port in range(5000, 5256)]
    script = "cat /run/secrets/* /c/* | wc -c; grep -c ' /many/' /proc/mounts"
    result = ana("run", "--image", "busybox", *options, "--", "sh", "-c", script)
    assert result.out.split() == [str(2 * ((500 << 10) + 127)), "128"], result
