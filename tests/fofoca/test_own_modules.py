"""A task imports the user's modules, even if the agent has packages of the same names."""

import shutil
import subprocess
import sys

from fofoca.functions import own_modules, worker


def test_sent_modules_take_precedence_over_the_agents_packages(tmp_path):
    modules = tmp_path / worker.MODULES
    (modules / "node").mkdir(parents=True)
    for name in ("scheduler.py", "node/__init__.py", "node/util.py"):
        (modules / name).write_text("OWNER = 'user'")
    library = tmp_path / worker.DIRECTORY / "lib"
    library.mkdir()
    shutil.copy(own_modules.__file__, library / f"{worker.OWN_MODULES}.py")
    task = "from fofoca.functions import worker; import sys; worker._set_up(sys.path[:]); "
    task += "import scheduler, node.util as util; "
    task += "print(scheduler.OWNER, util.OWNER)"
    assert subprocess.check_output([sys.executable, "-c", task], cwd=tmp_path, text=True) == "user user\n"
