"""Use JupyterHub's Slurm spawner to start a server, find its node, stop it, and detect a server that fails."""

import asyncio
import getpass
import os
from pathlib import Path
from types import SimpleNamespace

from batchspawner import SlurmSpawner
from jupyterhub.objects import Hub


def spawner(command):
    """Create a spawner. No hub is running, so the port that a server would report is set here."""
    user = SimpleNamespace(name=getpass.getuser(), escaped_name="user", url="/user/", id=1, base_url="/user/")
    made = SlurmSpawner(
        user=user,
        hub=Hub(),
        db=SimpleNamespace(commit=lambda: None),
        _deprecated_db_session=SimpleNamespace(commit=lambda: None),
        exec_prefix="",
        env_keep=list(os.environ),
        batchspawner_singleuser_cmd="sh -c",
        cmd=[f"'{command}'"],
        req_homedir=str(Path.cwd()),
        req_memory="100M",
        req_runtime="10:00",
        req_nprocs="1",
    )
    made.mock_port = 8888
    return made


async def wait_for_log(server, words):
    log = Path(f"jupyterhub_slurmspawner_{server.job_id}.log")
    while not log.exists() or words not in log.read_text():
        await asyncio.sleep(0.3)


async def main():
    server = spawner("echo $JUPYTERHUB_USER on $SLURMD_NODENAME; sleep 600")
    node, _ = await server.start()
    await wait_for_log(server, f"{getpass.getuser()} on {node}")
    assert await server.poll() is None
    await server.stop()
    await wait_for_log(server, "SIGTERM received")
    assert await server.poll() == 1

    failing = spawner("until [ -e fail ]; do sleep 0.3; done; exit 3")
    await failing.start()
    Path("fail").touch()
    while await failing.poll() is None:
        await asyncio.sleep(0.5)


asyncio.run(main())
