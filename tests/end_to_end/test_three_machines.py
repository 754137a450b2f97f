"""Set up three fresh machines by following the manual, then lose one with its disk.

No job is lost, as the manual states.
"""

import json
import re
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.end_to_end.booted_copy import BootedCopy
from tests.end_to_end.built_packages import MARKS, built_packages
from tests.end_to_end.command_line import eventually
from tests.end_to_end.fresh_systems import address, connected_machines, debian, fix_errors, options
from tests.end_to_end.transcript import run_transcript

JOBS = 40
BULK_TIMEOUT_S = 400.0
PAGES_ADDRESS = "192.168.1.11"
pytestmark = MARKS


@pytest.fixture
def machines(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[BootedCopy]]:
    roots = [debian(tmp_path_factory, 13)] * 3
    with connected_machines(tmp_path, built_packages(tmp_path_factory), roots) as machines:
        yield machines


class Operator:
    """Runs each command of the manual on the hosts that the page specifies."""

    def __init__(self, machines: list[BootedCopy]) -> None:
        self._machines = machines
        self._join = ""

    def __call__(self, line: str) -> str:
        first, second, third = self._machines
        if line.startswith("apt install"):
            return self._on_all(f"cd /mnt && {line} --yes --no-install-recommends -o DPkg::Options::=--force-unsafe-io")
        if line == "fofoca node check":
            # The machines are containers that do not allow nested ones, which only a trial run reveals.
            assert all("test container" in names for names in self._in_parallel(fix_errors))
            return self._on_all(line)
        if line.startswith("fofoca cluster create"):
            output = first.ok(f"{line} {options(1)}")
            self._join = re.search("fofoca cluster join .*", output)[0]
            return output
        if line.startswith("fofoca cluster join"):
            assert "survive" not in second.ok(f"{self._join} {options(2)}")
            return third.ok(f"{self._join} {options(3)}")
        return first.ok(line.replace(PAGES_ADDRESS, address(1)))

    def _on_all(self, line: str) -> str:
        return "".join(self._in_parallel(lambda machine: machine.ok(line)))

    def _in_parallel[Result](self, work: Callable[[BootedCopy], Result]) -> list[Result]:
        with ThreadPoolExecutor() as threads:
            return list(threads.map(work, self._machines))


def test_jobs_survive_loss_of_home_without_operator_action(machines: list[BootedCopy], tmp_path: Path) -> None:
    first, _, third = machines
    operator = Operator(machines)
    assert run_transcript("docs/operations/install.md", operator, lambda name, text: None) == 14
    assert "no containers" not in first.ok("fofoca node ls")
    submit = "fofoca submit --name sleep --image busybox --cpu 50m --memory 8M -- sleep 1"
    ids = {int(line) for line in third.ok(f"for n in $(seq {JOBS}); do {submit}; done").split()}
    assert len(ids) == JOBS
    third.kill()
    for directory in ("delta", "data"):
        shutil.rmtree(tmp_path / "n3" / directory)

    def states() -> dict[int, str]:
        jobs = json.loads(first.ok("fofoca job ls --name sleep --json 2>/dev/null"))
        return {job["id"]: job["state"] for job in jobs}

    eventually("another stands in", lambda: "manages the records" in first.ok("fofoca node ls"), BULK_TIMEOUT_S)
    eventually("all have ended", lambda: set(states().values()) == {"succeeded"}, BULK_TIMEOUT_S)
    assert states().keys() == ids
    eventually("the service is whole", lambda: re.search("healthy +3/3", first.ok("fofoca service ls")), BULK_TIMEOUT_S)
    assert run_transcript("docs/operations/troubleshooting.md", operator, lambda name, text: None) == 6
