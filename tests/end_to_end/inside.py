"""Run shell commands in real containers, for tests that check a container's view of the system."""

from contextlib import suppress
from pathlib import Path

import trio

from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec

BASE = 300_000


def loop_files(below: Path) -> list[str]:
    """Return the backing files of loop devices under a directory.

    Other tests' devices may disappear during the scan.
    """
    files = []
    for path in Path("/sys/block").glob("loop*/loop/backing_file"):
        with suppress(OSError):
            files.append(path.read_text().strip())
    return [file for file in files if file.startswith(f"{below}/")]


class ContainerShell:
    """Runs shell commands in containers of one runtime."""

    def __init__(self, runtime: LxcRuntime, image: Path) -> None:
        self.runtime = runtime
        self.image = image
        self.count = 0

    def spec(self, line: str, **changes: object) -> ContainerSpec:
        self.count += 1
        fields: dict[str, object] = {
            "name": f"1.{self.count}.1",
            "argv": ("sh", "-c", line),
            "rootfs": self.image,
            "user_base": BASE,
            "memory_bytes": 64 << 20,
            "cpu_milli": 200,
            "pids_max": 40,
            "tmpfs_bytes": 8 << 20,
        }
        return ContainerSpec(**{**fields, **changes})  # type: ignore[arg-type]

    async def run(self, line: str, **changes: object) -> tuple[Exit, str]:
        spec = self.spec(line, **changes)
        await self.runtime.prepare(spec)
        await self.runtime.start(spec)
        with trio.fail_after(60):
            exit_status = await self.runtime.wait(spec.name)
        return exit_status, self.output(spec.name)

    def output(self, name: str) -> str:
        streams = [self.runtime.output.read_log(name, stream, 0, 1 << 16).data for stream in ("stdout", "stderr")]
        return b"".join(streams).decode()
