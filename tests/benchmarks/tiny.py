"""Run a benchmark script with smaller constants, in labs that are already running and without Slurm.

    python tiny.py SCRIPT CONSTANTS [ARGUMENT...]

CONSTANTS is a Python dictionary. A key is a constant of the script, or MODULE.CONSTANT. The environment variable
TINY_LAB_<RUNTIME> names the lab that replaces each lab with that runtime.
"""

import ast
import importlib
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).parents[2]


def main() -> None:
    script, constants, *arguments = sys.argv[1:]
    path = ROOT / "benchmarks" / script
    sys.path[:1] = [str(path.parent), str(ROOT)]
    sys.path.append(str(ROOT / "benchmarks/queue"))
    sys.argv = [str(path), *arguments]
    if any(name.startswith("TINY_LAB_") for name in os.environ):
        share_labs()
    module = importlib.import_module(path.stem)
    if "slurm" in sys.modules:
        sys.modules["slurm"].missing = lambda: "it needs fixed ports"
    if hasattr(module, "ProcessPoolExecutor"):  # Other processes would not have the changed constants.
        module.ProcessPoolExecutor = lambda *_, **__: ThreadPoolExecutor(1)
    for key, value in ast.literal_eval(constants).items():
        owner, _, name = key.rpartition(".")
        target = sys.modules[owner] if owner else module
        assert hasattr(target, name), f"{script} has no constant {key}"
        setattr(target, name, value)
    module.main()


def share_labs() -> None:
    lab = importlib.import_module("lab")

    @contextmanager
    def running(_nodes: int, _cpus: int, runtime: str):
        os.environ["FOFOCA_LAB"] = os.environ[f"TINY_LAB_{runtime.upper()}"]
        yield lab.Client()

    lab.lab = running


if __name__ == "__main__":
    main()
