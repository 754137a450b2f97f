"""Run Dask workers as jobs that connect to a scheduler on the login host."""

import os

from dask_jobqueue import SLURMCluster
from distributed import Client


def where(_):
    return os.environ["SLURM_JOB_ID"]


if __name__ == "__main__":
    with SLURMCluster(cores=1, memory="300MB", walltime="00:10:00") as cluster:
        cluster.scale(2)
        with Client(cluster) as client:
            client.wait_for_workers(2)
            assert sum(client.gather(client.map(lambda x: x * x, range(10)))) == 285
            assert len(client.run(lambda: os.environ["SLURM_JOB_ID"])) == 2
