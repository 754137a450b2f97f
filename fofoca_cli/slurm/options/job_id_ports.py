"""Warn about batch scripts that derive a port number from the last digits of the job ID.

Slurm's job IDs are consecutive, so their last digits distinguish the jobs on a node. In Fofoca the last three digits
identify the job's home node, which all releases guarantee.
"""

import math
import re
from collections.abc import Iterator

from scheduler.model.job_id import SHORT_NUMBER_MAX

PORTS_MIN = 100
"""With at least this many distinct ports, jobs on the same node rarely collide."""
LINE_LENGTH_MAX = 500
_ID = r"SLURM_JOB_?ID"
# Matches `$SLURM_JOB_ID % 1000`, and captures the divisor.
_REMAINDER = re.compile(rf"{_ID}(?::-\w*)?[\"}} ]*% *([1-9]\d{{0,8}})\b")
# Matches `$SLURM_JOB_ID | tail -c 4` or `${SLURM_JOB_ID: -4}`, and captures the count.
_DIGITS = re.compile(rf"{_ID}(?:[\"}} ]*\| *tail -c ?|: +-|:\(-)([1-9])\b")


def port_warning(script: str) -> str:
    """Return a warning for the first line that derives too few distinct ports, or "" if there is none."""
    for number, divisor in _divisors(script):
        ports = divisor // math.gcd(divisor, SHORT_NUMBER_MAX + 1)
        if ports < min(PORTS_MIN, divisor):
            return (
                f"line {number} derives a port from the last digits of the job ID, which take few distinct values in "
                f"Fofoca ({ports}). Jobs on one node may get the same port. "
                f"Use SLURM_JOB_ID % {divisor - 1}, or submit with --network=bridge."
            )
    return ""


def _divisors(script: str) -> Iterator[tuple[int, int]]:
    if "SLURM_JOB" not in script:
        return
    for number, full_line in enumerate(script.split("\n"), 1):
        line = full_line[:LINE_LENGTH_MAX].lstrip()
        if line.startswith("#") or not re.search(r"(?<![a-z])port", line, re.IGNORECASE):
            continue
        remainder = _REMAINDER.search(line)
        if remainder and remainder[1].endswith("0"):
            yield number, int(remainder[1])
        elif digits := _DIGITS.search(line):
            yield number, 10 ** int(digits[1])
