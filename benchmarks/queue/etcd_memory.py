"""Measure the memory of a managed etcd member under the commits of a large array of short tasks.

    python benchmarks/queue/etcd_memory.py [--commits 9000]

The script starts one member on the loopback address with the agent's options. It uses the first `etcd` in `PATH`. Each
commit has 78 rows and 57 KB, as measured for such an array. The rows are overwritten after 120,000 tasks. The output is
the member's anonymous memory, which excludes the pages of its database file that the kernel can reclaim.
"""

import argparse
import os
import secrets
import tempfile
from pathlib import Path

import psutil
import trio

from cluster.replication.model import EtcdMembership, format_version
from node.ledger.etcd.client import EtcdAccess, EtcdClient, put, transact
from node.ledger.managed_etcd import etcd_program
from node.ledger.managed_etcd.certificates import write_certificates
from node.ledger.managed_etcd.etcd_process import EtcdProcess
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE, ManagedLocator

ROWS = 78
ROW_BYTES = 700
TASKS = 120_000
COMPACT_EVERY = 1_500
"""The number of commits between compactions. It stands in for the member's ten-minute retention."""
ADDRESS = "127.0.0.1"


async def measure(directory: Path, url: str, commits: int) -> None:
    await ManagedLocator(directory).wait_until_serving(url)
    files = {"ca_file": str(directory / AUTHORITIES), "cert_file": str(directory / NODE_CERTIFICATE)}
    etcd = EtcdClient(EtcdAccess(urls=(url,), cluster="benchmark", **files))
    etcd.timeout_s = 60.0
    (member,) = psutil.Process().children()
    value = os.urandom(ROW_BYTES)
    peak = 0
    for commit in range(1, commits + 1):
        keys = (b"/fofoca/lab/homes/n1/rows/tasks/1001.%d" % ((commit * ROWS + row) % TASKS) for row in range(ROWS))
        await transact(etcd, [], [put(key, value) for key in keys])
        memory = member.memory_info()
        peak = max(peak, memory.rss - memory.shared)
        if commit % COMPACT_EVERY == 0:
            print(f"{commit:6,} commits, {commit * ROWS:8,} tasks: at most {peak >> 20} MiB", flush=True)
            await etcd.call("/v3/kv/compaction", {"revision": str(commit - COMPACT_EVERY + 1)})
            peak = 0
    await etcd.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commits", type=int, default=9_000)
    parser.add_argument("--port", type=int, default=27_947, help="the member also uses the next port")
    options = parser.parse_args()
    print(f"etcd {format_version(etcd_program.installed_version())}")
    with tempfile.TemporaryDirectory(prefix="fofoca-etcd-memory.") as name:
        directory = Path(name)
        write_certificates(directory, [secrets.token_bytes(32)], ADDRESS)
        process = EtcdProcess(directory, "n1", ADDRESS, ADDRESS, options.port)
        try:
            process.join(EtcdMembership("benchmark", 1, {"n1": process.peer_url}))
            trio.run(measure, directory, process.client_url, options.commits)
        finally:
            process.stop()


if __name__ == "__main__":
    main()
