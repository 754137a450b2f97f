"""Whole agents never overallocate a GPU while agents crash, hosts lose power and GPUs fail."""

import random
from math import inf

from scheduler.model.gpus import Gpu
from sim.checks.gpus import gpu_errors
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.commands.test_gpu_health import LOST
from tests.simulation.commands.test_gpu_parts import SharedGpus, gpus

__all__ = ["gpus"]
REQUESTS = ("--gpu-memory 30G", "--gpu-memory 60G --array 1-3", "--gpu-memory 100G", "--gpus 1", "--gpus 2")


@with_shell
def test_no_gpu_is_overallocated_under_faults(shell: Shell, gpus: SharedGpus) -> None:
    rng = random.Random(0)
    gpus.host = HostSpec(8, config=gpus.host.config)
    gpus.start(shell)
    shell.output("fofoca settings set partition/private default=true")
    shell.output("fofoca settings set partition/open share_gpus=true")
    users = [shell.with_token(name) for name in ("ana", "ben")]
    host = shell.cluster.hosts["n1"]
    for _ in range(24):
        options = f"{rng.choice(REQUESTS)} --partition {rng.choice(('private', 'open', 'open'))} --time 2m"
        command = f"sleep {rng.randint(5, 30)}"
        rng.choice(users).output(f"fofoca submit --image busybox --cpu 100m --memory 32M {options} -- {command}")
        shell.advance(rng.uniform(0, 4))
        fault = rng.randrange(10)
        if fault < 2:
            (host.crash, host.power_cut)[fault]()
            shell.start_hosts("n1")
        elif fault < 6:
            gpus.set(fault % 2, failure=LOST if fault < 3 else "")
    gpus.set(0, failure="")
    for _ in range(30):
        shell.advance(20)
        if all(run.ended_unix_s is not None for run in shell.cluster.runs()):
            break

    runs = shell.cluster.runs()
    assert all(run.ended_unix_s is not None for run in runs)
    assert len({run.job for run in runs}) == 24
    devices = [Gpu(gpu.uuid, memory_bytes=gpu.memory_bytes) for gpu in gpus.gpus]
    most = 0
    for started in runs:
        live = [
            run.allocation for run in runs if run.started_unix_s <= started.started_unix_s < (run.ended_unix_s or inf)
        ]
        assert not list(gpu_errors(devices, live, open_partitions={"open"}))
        most = max(most, len(live))
    assert most > len(devices)
