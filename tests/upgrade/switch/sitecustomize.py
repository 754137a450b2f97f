"""On a lab's PYTHONPATH, this module makes each agent run the code that the symlink with its node's name points to at
startup.

If a file NODE.clock exists next to the symlink, it holds the seconds by which that agent's wall clock is shifted.
"""

import os
import sys
import time
from pathlib import Path

_links = Path(os.environ["LINKS_TO_CODE"])
_node_link = _links / Path(sys.orig_argv[-1]).stem  # an agent's last argument is its configuration, NODE.toml
_starts_agents = any(word.startswith(("fofoca_cli.lab.", "node.lab.")) for word in sys.orig_argv)
_is_agent = _node_link.is_symlink() and not _starts_agents
_code = os.readlink(_node_link if _is_agent else _links / "others")
_module, _other = ("fofoca_cli", "node.cli") if Path(_code, "fofoca_cli").exists() else ("node.cli", "fofoca_cli")
if _is_agent and _other in sys.orig_argv:  # The lab's host runs the other release.
    os.execv(sys.executable, [_module if word == _other else word for word in sys.orig_argv])
sys.path.insert(0, _code)
if _is_agent and "--first-start" in sys.argv and not Path(_code).samefile(Path(__file__).parents[3]):
    del sys.argv[-2:]  # current lab hosts pass this option, which released agents lack


def _shift_clock(offset_file: Path) -> None:
    real_time = time.time
    offset_s = 0.0
    read_s = -1.0

    def shifted_time() -> float:
        nonlocal offset_s, read_s
        if time.monotonic() > read_s + 0.5:
            offset_s = float(offset_file.read_text())
            read_s = time.monotonic()
        return real_time() + offset_s

    time.time, time.time_ns = shifted_time, lambda: int(shifted_time() * 1e9)


if _is_agent and _node_link.with_suffix(".clock").exists():
    _shift_clock(_node_link.with_suffix(".clock"))
