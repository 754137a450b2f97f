"""Tests specific to tasks that run as plain processes."""

import os
import pwd
from pathlib import Path

import trio

from node.containers.runtime.process import ProcessRuntime
from node.containers.runtime.spec import ContainerSpec


async def test_home_variable_defaults_to_home_of_running_user(program: tuple[str, ...], tmp_path: Path) -> None:
    runtime = ProcessRuntime(tmp_path, program)
    for name, env, home in (
        ("1.1.1", (), pwd.getpwuid(os.geteuid()).pw_dir),
        ("1.2.1", (("HOME", "/elsewhere"),), "/elsewhere"),
    ):
        spec = ContainerSpec(name=name, argv=("/bin/sh", "-c", "echo $HOME"), env=env)
        await runtime.prepare(spec)
        await runtime.start(spec)
        with trio.fail_after(20):
            await runtime.wait(name)
        assert runtime.output.read_log(name, "stdout", 0, 100).data.decode() == f"{home}\n"
    await runtime.purge()
