"""Build Fofoca's C programs with AddressSanitizer (ASan) and UndefinedBehaviorSanitizer (UBSan)."""

from dataclasses import replace
from pathlib import Path

import pytest

from node.containers.runtime import compiler
from node.containers.runtime.compiler import Program

# The supervisor has no stderr and inherits no variables, so the options are compiled in. The leak checker needs ptrace,
# which seccomp can deny, and the programs free their memory by exiting.
OPTIONS = """
const char *__asan_default_options(void) { return "log_path=REPORTS:detect_leaks=0"; }
const char *__ubsan_default_options(void) { return "log_path=REPORTS:print_stacktrace=1"; }
"""
# GCC's shared UBSan library ignores `log_path` beside ASan. Without -no-pie, older ASan runtimes crash at random on
# kernels with much address randomization.
FLAGS = ("-g", "-O1", "-fsanitize=address,undefined", "-static-libasan", "-static-libubsan", "-no-pie")
TRAP_FLAGS = ("-O1", "-fsanitize=undefined", "-fsanitize-undefined-trap-on-error")


class SanitizedProgram:
    """A program whose sanitizers write their reports to files in `directory`. Skips the test without sanitizers."""

    def __init__(self, program: Program, directory: Path, *flags: str) -> None:
        self._reports = directory / "reports"
        self._reports.mkdir()
        self._reports.chmod(0o1777)  # parts of the programs run as the job's user
        options = directory / "options.c"
        options.write_text(OPTIONS.replace("REPORTS", str(self._reports / program.name)))
        sanitized = replace(program, compilers=("gcc",), flag_sets=((*FLAGS, *flags, str(options)),))
        path = compiler.ensure_compiled(sanitized, directory)
        if path is None:
            pytest.skip("gcc cannot build a program with ASan and UBSan on this host")
        self.path = path

    def assert_no_reports(self) -> None:
        """Fail if a sanitizer has reported an error since the last call."""
        reports = ""
        for file in self._reports.iterdir():
            reports += file.read_text()
            file.unlink()
        assert not reports, reports


def with_traps(program: Program, *flags: str) -> Program:
    """Return a variant that dies of SIGILL on undefined behaviour.

    This needs no runtime library, so it suits the code that runs inside images or inside LXC, where ASan cannot run.
    """
    return replace(program, compilers=("gcc",), flag_sets=((*TRAP_FLAGS, *flags),))
