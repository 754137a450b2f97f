"""Run commands of the release on the import path. Each runs in a fork, because imports are most of a command's time.

Stdin has a JSON list of command lines. The output has the exit code, stdout and stderr of each, and the names of all
commands that the release has.
"""

import gc
import json
import multiprocessing
import os
import shlex
import sys
from importlib import import_module
from tempfile import TemporaryFile
from typing import IO

cli = import_module("node.cli")
slurm = import_module("node.slurm.commands.program")


def execute(line: str, stdout: IO[str], stderr: IO[str]) -> None:
    os.dup2(stdout.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    words = shlex.split(line)
    if words[0] in slurm.COMMANDS:
        sys.argv[:] = words
        slurm.main()
    sys.argv[:] = ["fofoca", *words]
    cli.main()


def run(line: str) -> tuple[int | None, str, str]:
    with TemporaryFile("w+", errors="replace") as stdout, TemporaryFile("w+") as stderr:
        process = multiprocessing.get_context("fork").Process(target=execute, args=(line, stdout, stderr))
        process.start()
        process.join()
        stdout.seek(0)
        stderr.seek(0)
        return process.exitcode, stdout.read(), stderr.read()


if __name__ == "__main__":
    commands = import_module("node.cli.command_tree").walk(import_module("node.cli.program").program)
    names = [*dict(commands), *slurm.COMMANDS]
    for module in (
        "node.features.backup.restore",
        "node.lab.control",
        *(f"node.slurm.commands.{name}" for name in slurm.COMMANDS),
    ):
        import_module(module)
    gc.freeze()
    results = {line: run(line) for line in json.load(sys.stdin)}
    print(json.dumps({"names": names, "results": results}))
