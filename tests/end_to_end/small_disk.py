"""Puts a node of a lab onto a small disk of its own, which can be filled, and can hang (no test module)."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.end_to_end.command_line import CommandLine, eventually

RESERVE_BYTES = 16 << 20
MOVE_TO_SMALL_DISK = """
data=$1
truncate -s 64M "$data.disk"
mkfs.ext4 -q -F -m 0 "$data.disk"
mkdir "$data.large"
mount --bind "$data" "$data.large"
mount -o loop "$data.disk" "$data"
chmod 711 "$data"
tar -C "$data.large" --exclude=./run --exclude=./programs -c . | tar -C "$data" -x
for other in run programs; do
    [ ! -d "$data.large/$other" ] || { mkdir "$data/$other"; mount --bind "$data.large/$other" "$data/$other"; }
done
"""
"""In the node's own mount namespace, which ends with the lab; the API's socket stays where others find it, and so do
copies of the modules that users' programs need where they can't read the checkout's."""
HANG = 'fsfreeze --freeze "$1"; echo; sleep "$2"; fsfreeze --unfreeze "$1"'


class SmallDisk:
    """Of 64 MiB, with the data directory of one node, whose agent begins anew on it. `can_fill`: no task is ended for
    what it writes there."""

    def __init__(self, lab: CommandLine, node: str = "n1", *, can_fill: bool = True) -> None:
        directory = Path("/run") / f"fofoca-lab-{lab.lab}"
        records = json.loads((directory / "lab.json").read_text())["nodes"]
        (record,) = (each for each in records if each["name"] == node)
        self._init_pid, self._data = record["keeper_pid"], record["data"]
        probe_command = ("nodes", "--node-api", f"http://{record['loopback']}:{record['api_port']}")
        self.data = Path(f"/proc/{self._init_pid}/root{self._data}")
        lab.ok("lab", "kill", node)
        eventually("the agent is gone", lambda: lab(*probe_command).code != 0)
        config = directory / f"{node}.toml"
        text = config.read_text()
        settings = f"reserve_disk_bytes = {RESERVE_BYTES}\n" + "low_disk_bytes = 0\n" * can_fill
        config.write_text(text.replace("[resources]\n", f"[resources]\n{settings}"))
        subprocess.run(self._inside(MOVE_TO_SMALL_DISK), check=True, capture_output=True, timeout=60)
        lab.ok("lab", "start", node)
        eventually("the agent is back", lambda: lab(*probe_command).code == 0, 60)

    @contextmanager
    def hanging(self, seconds: float) -> Iterator[None]:
        """Have nothing written for so long from now on, and return not before."""
        hang = subprocess.Popen([*self._inside(HANG), str(seconds)], stdout=subprocess.PIPE)
        assert hang.stdout is not None
        try:
            hang.stdout.readline()
            yield
        finally:
            hang.communicate(timeout=seconds + 60)  # the disk goes on in any case
        assert hang.returncode == 0

    def _inside(self, script: str) -> list[str]:
        return ["nsenter", "-m", "-t", str(self._init_pid), "sh", "-ec", script, "sh", self._data]
