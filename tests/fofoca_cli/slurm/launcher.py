"""Run the compiled srun, and the Python srun behind it, without a container or an agent."""

import os
import subprocess
import sys
from pathlib import Path

from node.containers.runtime import steps
from tests.sanitizers import SanitizedProgram

MPI_SOURCE = Path(__file__).with_name("mpi_program.c")
PYTHON_SRUN = """#!{python}
import sys
sys.path.insert(0, "{root}")
from fofoca_cli.slurm.options import steps
steps.PROGRAM = "{program}"
from fofoca_cli.slurm.commands import job_containers
job_containers.STEPS_FILE = "{table}"
from fofoca_cli.slurm.commands.program import main
main()
"""


def build_srun(directory: Path) -> SanitizedProgram:
    """Compile the launcher with sanitizers, and with its step table in `directory`."""
    table = directory / "steps"
    program = SanitizedProgram(steps.SRUN, directory, f'-DSTEPS="{table}"')
    fallback = directory / steps.FALLBACK_PROGRAM
    root = Path(__file__).parents[3]
    fallback.write_text(PYTHON_SRUN.format(python=sys.executable, root=root, program=program.path, table=table))
    fallback.chmod(0o755)
    return program


class Job:
    """The parts of a job's environment that `srun` uses."""

    def __init__(self, program: Path, directory: Path, cores: int = 2) -> None:
        self.program = program
        self.directory = directory
        self.list = program.with_name("steps")
        self.processes: list[subprocess.Popen[str]] = []
        self.list.write_bytes(b"")
        job_env = {
            "FOFOCA_JOB_ID": "7",
            "SLURM_JOB_ID": "7",
            "SLURM_NTASKS": "1",
            "SLURMD_NODENAME": "n1",
            "USER": "ana",
            "SLURM_JOB_NODELIST": "n1",
            "FOFOCA_API": f"unix://{directory}/no-agent",
        }
        self.environment = {"PATH": os.environ["PATH"], "SLURM_JOB_CPUS_PER_NODE": str(cores), **job_env}

    def start(self, *words: str) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            [self.program, *words],
            cwd=self.directory,
            env=self.environment,
            text=True,
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
        )
        self.processes.append(process)
        return process

    def __call__(self, *words: str, text: str = "") -> tuple[int, list[str], str]:
        """Run the launcher and return its exit code, sorted stdout lines and stderr."""
        process = self.start(*words)
        out, err = process.communicate(text, timeout=30)
        return process.returncode, sorted(out.splitlines()), err
