"""A command that waits during an upgrade of the package can still import the modules that it loads on first use."""

import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.upgrade import released

COMMAND = """
import os, pkgutil, sys
from importlib import import_module
library, dependencies, entry_point, *loaded = sys.argv[1:]
sys.path += [library, dependencies]
sys.argv = ["srun", "--version"]
os._exit = sys.exit
try:
    import_module(entry_point).main()
except SystemExit:
    for name in loaded:
        import_module(name)
print("waiting", flush=True)
for name in sys.stdin.read().split():
    pkgutil.resolve_name(name if ":" in name else f"{name}:")
"""
SLURM = "fofoca_cli.slurm.commands.program"
LATE_MODULES = (
    "fofoca_cli.slurm.commands.terminal fofoca_cli.slurm.options.request fofoca_cli.support.waiting "
    "fofoca.transport.trust scheduler.model.file_patterns:expand_file_pattern"
)
"""The modules, or MODULE:NAME, that commands import after their wait."""


@contextmanager
def waiting_command(library: Path, *modules: str) -> Iterator[subprocess.Popen[str]]:
    """Run an entry point and import further modules. The process then imports the modules named on its input."""
    words = [sys.executable, "-IS", "-c", COMMAND, str(library), sysconfig.get_path("purelib"), *modules]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as command:
        assert command.stdout is not None
        assert "waiting\n" in command.stdout
        yield command


def run_step(prefix: Path, step: str) -> None:
    script = (released.REPOSITORY / "packaging/lifecycle.sh").read_text().replace("/usr/lib/fofoca", str(prefix))
    subprocess.run(["sh", "-c", script + step], check=True)


@pytest.mark.parametrize("entry_point", [SLURM, "fofoca_cli"])
def test_command_keeps_its_modules_through_upgrades_until_it_exits(tmp_path: Path, entry_point: str) -> None:
    library = tmp_path / "lib/python3.13/site-packages"
    for package in ("fofoca", "fofoca_cli", "node", "scheduler"):
        shutil.copytree(released.REPOSITORY / package, library / package)
    (library / "dependency.py").touch()
    run_step(tmp_path, "track_running_commands")
    with waiting_command(library, entry_point) as command:
        for _ in range(2):
            run_step(tmp_path, "retain_modules")
            shutil.rmtree(library)
            library.mkdir()
            (library / "dependency.py").write_text("raise ImportError('This is the new release.')")
            run_step(tmp_path, "track_running_commands")
        command.communicate(f"dependency {LATE_MODULES}")
    assert command.returncode == 0
    run_step(tmp_path, "retain_modules")
    assert not (tmp_path / "in-use").exists()
