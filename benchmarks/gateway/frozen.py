"""Measure the memory of a frozen PHP site, and its first response against that of a stopped site.

    python -m benchmarks.gateway.frozen [--sites 30]

The sites are those of density.py, on a lab of one node. After a few sites have warmed the node up, the script measures
how much more of the host's memory the other sites take. This includes the kernel, zram and the agent, but not the page
cache. Run it on an otherwise idle host, with and without zram.

Requires root, LXC and mmdebstrap. The benchmark cleans up after itself.

To run it on an emulated host, which cannot download packages, build the image first:

    mmdebstrap --variant=essential --include=php-cli bookworm /tmp/php.tar
    python -m tests.hosts up
    tar -c benchmarks -C /tmp php.tar | python -m tests.hosts run n1 tar -x
    python -m tests.hosts run n1
    systemctl stop fofoca nfs-server slapd sssd autofs
    modprobe zram && echo 3G >/sys/block/zram0/disksize && mkswap /dev/zram0 && swapon /dev/zram0
    DENSITY_ROOTFS=/root/php.tar /usr/lib/fofoca/bin/python3 -m benchmarks.gateway.frozen
"""

import argparse
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median

from benchmarks.gateway import density
from benchmarks.gateway.density import Response, fofoca
from benchmarks.gateway.inside import api
from node.host.swap import read_swap

WARM_UP_SITES = 4
SETTLE_S = 12.0
"""Longer than the interval at which the agent compresses frozen sites."""


def used_kib() -> Counter[str]:
    """Return the host's used memory without the page cache, as a total and by kind."""
    info = {name: int(value) for name, value in re.findall(r"(\S+): +(\d+)", Path("/proc/meminfo").read_text())}
    free_in_cpu_lists = 4 * sum(map(int, re.findall(r"count: +(\d+)", Path("/proc/zoneinfo").read_text())))
    cache = info["Active(file)"] + info["Inactive(file)"]
    total = info["MemTotal"] - info["MemFree"] - free_in_cpu_lists - cache
    processes = info["Active(anon)"] + info["Inactive(anon)"]
    zram = sum(int(path.read_text().split()[2]) for path in Path("/sys/block").glob("zram*/mm_stat")) >> 10
    compressed = zram + info.get("Zswap", 0)
    return Counter(total=total, processes=processes, compressed=compressed, kernel=total - processes - compressed)


def request(sites: range) -> list[Response]:
    """Request each site once through the gateway, and wait until all are frozen."""
    responses = list(map(density.request_via_gateway, sites))
    if any(response.status != 200 or not response.cold for response in responses):
        raise SystemExit(f"Not every request woke its site: {responses}")
    while {site["phase"] for site in api("GET", "/v1/sites")} != {"frozen"}:
        time.sleep(1)
    time.sleep(SETTLE_S)
    return responses


def measure(count: int) -> None:
    sites = range(WARM_UP_SITES, WARM_UP_SITES + count)
    request(range(WARM_UP_SITES))
    before = used_kib()
    new = request(sites)
    after = used_kib()
    print(f"MiB per frozen site, with {read_swap().compressor or 'no compression'}:")
    for kind in after:
        print(f"  {kind:<12}{(after[kind] - before[kind]) / 1024 / count:5.1f}", flush=True)
    frozen = request(sites)
    if [response.instance for response in frozen] != [response.instance for response in new]:
        raise SystemExit("Some sites were stopped instead of frozen. Use fewer --sites.")
    for site in sites:
        api("POST", f"/v1/sites/b:u:u{site}:1/sleep")
    time.sleep(SETTLE_S)
    stopped = request(sites)
    frozen_ms = median(response.first_byte_ms for response in frozen)
    stopped_ms = median(response.first_byte_ms for response in stopped)
    print(f"Median first byte: frozen {frozen_ms:.0f} ms, stopped {stopped_ms:.0f} ms ({frozen_ms / stopped_ms:.2f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, default=30)
    parser.add_argument("--client", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.client:
        measure(options.sites)
        return
    client = ["env", "-C", Path(__file__).parents[2], sys.executable, "-m", "benchmarks.gateway.frozen", "--client"]
    with tempfile.TemporaryDirectory() as directory:
        catalogue, root = density.php_files(Path(directory))
        try:
            fofoca("lab", "up", "--nodes", "1", "--catalogue", str(catalogue))
            fofoca("image", "import", "php", str(root))
            subprocess.run([density.FOFOCA, "lab", "exec", "n1", "--", *client, f"--sites={options.sites}"], check=True)
        finally:
            fofoca("lab", "down")


if __name__ == "__main__":
    main()
