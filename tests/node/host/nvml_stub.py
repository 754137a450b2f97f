"""Build and control `nvml_stub.c`, the substitute for NVIDIA's management library."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

IDLE = {"memory": 140 << 30, "used": 0, "utilization": 0, "power": 75_000, "mig": 0, "recovery": 0}


class StubDriver:
    """A driver without GPUs. A process with `environment` loads it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {"NVML_STUB": str(directory), "LD_LIBRARY_PATH": str(directory)}
        source = Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", directory / "libnvidia-ml.so.1", source], check=True)

    def add(self, minor: int, **values: int | None) -> None:
        self.set_processes(minor, {})
        self.set_processes(minor, {}, kind="graphics")
        self.set(minor, **(IDLE | {"bus": minor} | values))

    def set_processes(self, minor: int, processes: Mapping[int, tuple[int, int]], kind: str = "processes") -> None:
        """List a GPU's processes, given the bytes and the utilization in percent of each pid."""
        lines = (f"{pid} {size} {percent}\n" for pid, (size, percent) in processes.items())
        self.set(minor, **{kind: "".join(lines)})

    def set(self, minor: int | None, **values: int | str | None) -> None:
        """Change the values of a GPU, or with None those of the driver. A value of None is removed."""
        for name, value in values.items():
            path = self.directory / (name if minor is None else f"{minor}.{name}")
            if value is None:
                path.unlink(missing_ok=True)
            else:
                (self.directory / "new").write_text(str(value))
                (self.directory / "new").replace(path)
