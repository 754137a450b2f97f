"""On a lab's PYTHONPATH: each node's agent runs the code to which a link of the node's name leads when it starts."""

import os
import sys
from pathlib import Path

_links = Path(os.environ["LINKS_TO_CODE"])
_node_link = _links / Path(sys.orig_argv[-1]).stem  # an agent's last word is its configuration, NODE.toml
_is_agent = _node_link.is_symlink() and not any(
    word.startswith("node.lab.") for word in sys.orig_argv
)  # which start one
_code = os.readlink(_node_link if _is_agent else _links / "others")
sys.path.insert(0, _code)
if _is_agent and "--first-start" in sys.argv and not Path(_code).samefile(Path(__file__).parents[3]):
    del sys.argv[-2:]  # the released agent does not know it, and the present lab's hosts give it to all
