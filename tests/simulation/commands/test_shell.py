"""The commands and the Python client work against simulated agents."""

import pytest

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell


@with_shell
def test_commands_return_output_and_exit_codes(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 2)
    job = shell.with_token("ana").at("n2").submit("--", "write", "hello")
    shell.ok("wait", job)
    assert shell.ok("logs", job).out == "hello\n"
    assert (shell.job(job)["owner"], shell.job(job)["home"]) == ("ana", "n2")
    shell.cluster.hosts["n2"].crash()
    refused = shell.at("n2")("jobs")
    assert refused.code != 0
    assert "connection refused" in refused.err


@with_shell
def test_slurm_commands_identify_the_local_account(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --wrap true"))
    assert shell.login("ben").run(f"scontrol hold {job}").code == 1
    shell.advance(2)
    assert ana.output("squeue -h -o %T") == "RUNNING", shell.job(job)
    shell.finish(job, 3)
    shell("wait", job)
    assert ana.output(f"sacct -nXP -j {job} -o user,state,exitcode") == "ana|FAILED|3:0"


@with_shell
def test_python_client_waits_in_virtual_time(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = shell.client().submit(["sleep", "100"], image=IMAGE)
    job.wait()
    assert job.state == "succeeded"


@with_shell
def test_command_that_hangs_fails_the_test(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = shell.submit("--hold", "--", "exit", 0)
    with pytest.raises(pytest.fail.Exception, match="did not finish"):
        shell("wait", job, timeout_s=5)
