"""Fill and inspect the job archive of a simulated cluster."""

import trio

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.support.batch_jobs import call

HOST = HostSpec(config={"scheduler": {"history_jobs_max": 10}})
QUICK = {"argv": ["sleep", "1"], "image": IMAGE, "cpu_milli": 100}


async def run_jobs(cluster, node, count=12):
    """Run enough jobs of another user to move all earlier ones to the archive."""
    await trio.sleep(3)
    ids = (await call(cluster, node, "POST", "jobs", [QUICK] * count, user="bob"))["ids"]
    await trio.sleep(10)
    return ids


def segment_files(cluster, node):
    return sorted((cluster.hosts[node].data_dir / "history").glob("?" * 32))
