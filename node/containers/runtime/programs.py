"""Compile Fofoca's C programs into the package, so that agents need no compiler.

    python -m node.containers.runtime.programs            build the programs, as packages and `make setup` do
    python -m node.containers.runtime.programs --check    compile them with warnings as errors, and store nothing

The two are separate so that a newer compiler's new warning cannot make an installation fail.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from node.containers.runtime import command_launcher, compiler, launcher, steps, supervisor
from node.containers.runtime.lxc import cgroup_joiner

EXECUTABLES = (supervisor.SUPERVISOR, launcher.LAUNCHER, steps.SRUN, command_launcher.COMMAND_LAUNCHER)
PAM_MODULE = compiler.Program(
    "pam_fofoca",
    shared=("sockets.c",),
    compilers=cgroup_joiner.LIBRARY.compilers,
    flag_sets=tuple((*flags, "-fvisibility=hidden") for flags in cgroup_joiner.LIBRARY.flag_sets),
)
WARNINGS = ("-Wall", "-Wextra", "-Wformat=2", "-Wshadow", "-Wmissing-prototypes", "-Wstrict-prototypes", "-Wvla")


def build() -> None:
    directory = compiler.PREBUILT_DIRECTORY
    built = {program: compiler.ensure_compiled(program, directory) for program in (*EXECUTABLES, steps.PMI_SERVER)}
    built[PAM_MODULE] = compiler.ensure_compiled(PAM_MODULE, directory, Path.exists)
    lxc_execute = shutil.which("lxc-execute")
    if lxc_execute:  # needed to test the library
        built[cgroup_joiner.LIBRARY] = cgroup_joiner.build(directory, lxc_execute)
    for program, binary in built.items():
        for existing in directory.glob(f"{program.name}-*"):
            if existing != binary:
                existing.unlink()
        if binary is not None:
            binary.chmod(0o755)  # override the umask: container users execute it


def check() -> int:
    """Compile every program with its preferred flags and with warnings as errors. Return the exit code."""
    if shutil.which("cc") is None:
        print("The C code was not checked, because this host has no `cc`.", file=sys.stderr)
        return 0
    programs = [*EXECUTABLES, cgroup_joiner.LIBRARY, PAM_MODULE]
    if any(Path("/usr/lib").glob("*/pmix2/include/pmix_server.h")):
        programs.append(steps.PMI_SERVER)
    with tempfile.TemporaryDirectory() as directory:
        commands = (
            program.command("cc", (*program.flag_sets[0], *WARNINGS, "-Werror"), Path(directory, program.name))
            for program in programs
        )
        exit_codes = [subprocess.run(command, check=False).returncode for command in commands]
    return 1 if any(exit_codes) else 0


if __name__ == "__main__":
    if sys.argv[1:] == ["--check"]:
        sys.exit(check())
    build()
