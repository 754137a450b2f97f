"""A script that derives a port from its job ID gets a warning if many jobs would share that port."""

import re

import pytest

from fofoca_cli.slurm.options.job_id_ports import port_warning
from scheduler.model.job_id import make_job_id

IDS = [make_job_id(sequence, 7) for sequence in range(1, 500)]


@pytest.mark.parametrize(
    ("line", "divisor"),
    [
        ("export MASTER_PORT=$(expr 20000 + $(echo -n $SLURM_JOBID | tail -c 4))", 10_000),
        ('port="2${SLURM_JOB_ID: -4}"', 10_000),
        ("PORT=$((30000 + SLURM_JOB_ID % 1000))", 1000),
        ("torchrun --master_port $((30000 + ${SLURM_JOB_ID:-0}%20000)) train.py", 20_000),
    ],
)
def test_colliding_port_gets_warning_with_working_fix(line, divisor):
    warning = port_warning(f"#!/bin/sh\n{line}\n")
    assert warning.startswith("line 2 ")
    assert f"({len({job_id % divisor for job_id in IDS})})" in warning
    better = int(re.search(r"% (\d+)", warning)[1])
    assert len({job_id % better for job_id in IDS}) == len(IDS)


@pytest.mark.parametrize(
    "line",
    [
        "PORT=$((10000 + SLURM_JOB_ID % 49999))",
        "# PORT=$((SLURM_JOB_ID % 1000))",
        "export REPORT=$((SLURM_JOB_ID % 1000))",
        "echo port of $SLURM_JOB_ID",
    ],
)
def test_script_lines_without_port_collision_get_no_warning(line):
    assert port_warning(f"#!/bin/sh\n{line}\n") == ""
