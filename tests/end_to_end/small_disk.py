"""Move a lab node's data directory to a small disk that tests can fill or freeze."""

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
mount --bind --make-private "$data" "$data.large"
mount -o loop "$data.disk" "$data"
chmod 711 "$data"
tar -C "$data.large" --exclude=./run --exclude=./programs -c . | tar -C "$data" -x
for other in run programs; do
    [ ! -d "$data.large/$other" ] || { mkdir "$data/$other"; mount --bind "$data.large/$other" "$data/$other"; }
done
"""
"""A script that mounts the disk in the node's mount namespace, which is destroyed with the lab.

Two directories stay on the large disk, where other processes expect them. One holds the API socket. The other holds
copies of the modules that users' programs need if they cannot read the checkout.
"""
HANG = 'fsfreeze --freeze "$1"; echo; sleep "$2"; fsfreeze --unfreeze "$1"'


class SmallDisk:
    """A 64 MiB disk that holds one node's data directory. The node's agent is restarted on it.

    If `can_fill` is true, no task is stopped for filling the disk.
    """

    def __init__(self, lab: CommandLine, node: str = "n1", *, can_fill: bool = True) -> None:
        directory = Path("/run") / f"fofoca-lab-{lab.lab}"
        records = json.loads((directory / "lab.json").read_text())["nodes"]
        (record,) = (record for record in records if record["name"] == node)
        self._init_pid = record["keeper_pid"]
        self._data = record["data"]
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
        eventually("the agent is back", lambda: lab(*probe_command).code == 0)

    @contextmanager
    def hanging(self, seconds: float) -> Iterator[None]:
        """Block all writes to the disk for `seconds`. The context does not exit before that time has passed."""
        hang = subprocess.Popen([*self._inside(HANG), str(seconds)], stdout=subprocess.PIPE)
        assert hang.stdout is not None
        try:
            hang.stdout.readline()
            yield
        finally:
            hang.communicate(timeout=seconds + 60)  # always unfreeze the disk
        assert hang.returncode == 0

    def _inside(self, script: str) -> list[str]:
        return ["nsenter", "-m", "-t", str(self._init_pid), "sh", "-ec", script, "sh", self._data]
