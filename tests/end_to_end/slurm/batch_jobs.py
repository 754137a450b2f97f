"""Helpers that run batch scripts and MPI programs in a lab."""

from tests.end_to_end.slurm.accounts import User

MPI = """
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
int main(int count, char **arguments) {
    int rank, sum;
    MPI_Init(&count, &arguments), MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("%d: %d %s/%s\\n", rank, sum, getenv("SLURM_PROCID"), getenv("SLURM_NTASKS"));
    return MPI_Finalize();
}
"""


def run_batch_job(user: User, script: str) -> tuple[str, str]:
    """Run a batch job to completion and return its ID and output.

    Like many real scripts, this one uses a login shell, which resets PATH.
    """
    user.write("job.sh", f"#!/bin/bash -l\n{script}")
    (user.home / "out").unlink(missing_ok=True)
    submitted = user.shell("sbatch --wait --parsable -o out job.sh")
    assert submitted.out.strip().isdigit(), submitted
    return submitted.out.strip(), (user.home / "out").read_text()
