"""The job history and the output of sacct give the simulator the same jobs."""

from pathlib import Path

import pytest

from sim.replay.jobs import replay_jobs
from sim.results.validation import validate
from sim.traces.batch import read_batch
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.commands.test_eligible_times import submit

FIELDS = "JobIDRaw,JobID,User,Account,Partition,QOS,Submit,Eligible,Start,End,ElapsedRaw,TimelimitRaw,AllocTRES,State"


@with_shell
def test_both_exports_count_only_the_wait_for_capacity(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster([HostSpec(cpus=16)])
    first = submit(shell, "--time 5m --array 0-1%1")
    submit(shell, f"--time 5m --dependency afterok:{first}")
    submit(shell, "--time 5m --begin now+30s")
    held = submit(shell, "--time 5m --hold")
    retried = submit(shell, "--time 5m --retries 2", "serve")
    for run_s, exit_code in ((10, 1), (40, 1), (30, 0)):
        shell.wait_for_task(retried, "running")
        shell.advance(run_s)
        shell.finish(retried, exit_code)
        shell.advance(0.5)
    shell.output(f"fofoca job release {held}")
    shell.advance(60)
    workloads = []
    for command in ("fofoca job history", f"sacct --allusers --parsable2 --duplicates -o {FIELDS}"):
        (tmp_path / "export").write_text(shell.output(command))
        workloads.append(read_batch(tmp_path / "export", strict=True).workload)
    history, sacct = workloads
    assert sorted(history.run_s) == pytest.approx([10, 20, 20, 20, 20, 20, 30, 40], abs=2)
    assert history.submit_s == pytest.approx(sacct.submit_s, abs=2)
    assert sorted(history.run_s) == pytest.approx(sorted(sacct.run_s), abs=2)
    for work in workloads:
        assert sum(details.requeued for details in work.details) == 2
        assert validate(replay_jobs(work, 16)).recorded_mean_wait_s < 2
