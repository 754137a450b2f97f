"""Programs that search for their cgroup find the job's memory limit."""

import re
from pathlib import Path

import pytest

from node.containers.runtime.lxc.runtime import LxcRuntime
from tests.end_to_end.test_job_reuse import MIB, Jobs

pytestmark = [pytest.mark.lxc, pytest.mark.root]


@pytest.mark.parametrize("host_network", [True, False])
async def test_jvm_sizes_its_heap_from_the_limit(lxc_runtime: LxcRuntime, host_network: bool) -> None:
    host_mounts = Path("/proc/self/mountinfo").read_text().count("/sys/fs/cgroup")
    jobs = Jobs(lxc_runtime)
    for _ in range(2):  # The second job can get a warm container.
        script = "java -XX:+PrintFlagsFinal -version"
        finished = await jobs.run(script, memory_bytes=300 * MIB, host_network=host_network)
        assert int(re.search(r" MaxHeapSize += (\d+)", finished.output)[1]) < 300 * MIB
    assert Path("/proc/self/mountinfo").read_text().count("/sys/fs/cgroup") == host_mounts
