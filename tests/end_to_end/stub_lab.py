"""A lab of one node with GPUs, whose driver is the stub of NVML. Requires root."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.end_to_end.command_line import FOFOCA, CommandLine
from tests.node.host.nvml_stub import StubDriver

WITH_GPU_FILES = """
mount -t tmpfs -o mode=755 dev "$1"; cp -ax /dev/. "$1"
for name in pts shm; do mount --rbind /dev/$name "$1/$name"; done
mount --move "$1" /dev; rm -f /dev/nvidia*; shift
for name in 0 1 2 3 4 5 6 7 ctl -uvm; do mknod -m 666 /dev/nvidia$name c 4000 $((minor += 1)); done
exec "$@"
"""
"""Runs a command with its own /dev. No driver serves the numbers of the added files."""


@contextmanager
def stub_lab(fofoca: CommandLine, directory: Path, count: int, *options: str, **values: int) -> Iterator[StubDriver]:
    """Run a lab with up to eight GPUs that have these values. `directory` must be empty. `lab up` gets the `options`.

    The node has no CDI spec, so `fofoca` needs `DEFAULT_LAB`, whose jobs use the host's software.
    """
    stub = StubDriver(directory)
    for minor in range(count):
        stub.add(minor, **values)
    (directory / "dev").mkdir()
    shell = ["unshare", "--mount", "--propagation=slave", "sh", "-ec", WITH_GPU_FILES, "sh", str(directory / "dev")]
    environment = fofoca.full_environment() | stub.environment
    try:
        subprocess.run(
            [*shell, FOFOCA, "lab", "up", "--nodes=1", *options], env=environment, check=True, capture_output=True
        )
        yield stub
    finally:
        fofoca("lab", "down")
