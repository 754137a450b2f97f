"""sbcast: copy a file to the same path on the local disks of all of a job's nodes.

The file is sent as the standard input of a step with one task per node.
"""

import os
import stat
from collections.abc import Sequence

from fofoca_cli.slurm.commands.broadcast_script import RECEIVE_SCRIPT
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.commands.srun import main as srun
from fofoca_cli.slurm.options.option_parser import OptionError, table_of

OPTIONS = table_of(
    values="jobid/j fanout/F size/s timeout/t exclude",
    flags="force/f preserve/p verbose/v help usage version/V",
    optional="compress/C",
)
USAGE = "Usage: sbcast [-CfFjpstvV] [--exclude] SOURCE DEST"


def main(arguments: Sequence[str]) -> int:
    """Copy the file and return the highest exit code of all nodes."""
    parsed = OPTIONS.parse(arguments)
    require_own_cluster(parsed.values)
    if len(parsed.words) != 2:
        raise OptionError(f"error: Need two file names, have {len(parsed.words)} names")
    source, target = parsed.words
    job = parsed.get("jobid").partition(".")[0] or os.environ.get("SLURM_JOB_ID", "")
    if not job:
        raise OptionError("error: Need a job id to run this command.  Run from within a Slurm job, or use --jobid")
    try:
        descriptor = os.open(source, os.O_RDONLY)
        file_stat = os.fstat(descriptor)
    except OSError as error:
        raise OptionError(f"error: Can't open `{source}`: {error.strerror}") from None
    if not stat.S_ISREG(file_stat.st_mode):
        raise OptionError(f"error: Can't copy `{source}`: not a regular file")
    os.dup2(descriptor, 0)
    mtime = str(file_stat.st_mtime) if "preserve" in parsed else ""
    mode = f"{stat.S_IMODE(file_stat.st_mode) & 0o777:o}"
    script_arguments = (target, os.path.basename(source), mode, mtime, "yes" if "force" in parsed else "")
    step = ("--overlap", "--ntasks-per-node=1", f"--jobid={job}", "--job-name=sbcast")
    component_count = int(os.environ.get("SLURM_HET_SIZE", 1)) if job == os.environ.get("SLURM_JOB_ID") else 1
    codes = []
    for component in range(component_count):
        os.lseek(0, 0, os.SEEK_SET)
        group = [f"--het-group={component}"] if component else []
        codes.append(srun([*step, *group, "sh", "-c", RECEIVE_SCRIPT, "sbcast", *script_arguments]))
    return max(codes)
