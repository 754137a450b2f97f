"""Run a block of Parsl workers on two nodes, launched by srun."""

import parsl
from parsl.config import Config
from parsl.executors import HighThroughputExecutor
from parsl.launchers import SrunLauncher
from parsl.providers import SlurmProvider


@parsl.python_app
def where(_):
    import os
    import time

    time.sleep(0.3)
    return os.environ["SLURMD_NODENAME"]


@parsl.bash_app
def say(stdout="said"):
    return "id -un"


provider = SlurmProvider(
    partition="all",
    nodes_per_block=2,
    min_blocks=1,
    max_blocks=1,
    exclusive=False,
    cores_per_node=1,
    launcher=SrunLauncher(),
    scheduler_options="#SBATCH --mem=300M",
)
config = Config(executors=[HighThroughputExecutor(max_workers_per_node=1, provider=provider)])
with parsl.load(config):
    nodes = set()
    while len(nodes) < 2:
        nodes |= {future.result() for future in [where(number) for number in range(4)]}
    say().result()
