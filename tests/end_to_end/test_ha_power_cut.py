"""After a power failure, an agent reports what it waits for, and the jobs of a host that stays off are taken over."""

import shutil

import pytest

from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)"),
]


def test_cluster_resumes_without_a_host_that_never_returns(fofoca: CommandLine) -> None:
    via_n2 = ("lab", "exec", "n2", "--", "fofoca")
    try:
        fofoca.ok("lab", "up", "--nodes", 3, "--protected", "--runtime", "process", timeout_s=200)
        submit = ("submit", "--hold", "--cpu", "100m", "--memory", "16M", "--", "true")
        job = fofoca.ok("lab", "exec", "n1", "--", "fofoca", *submit).out.strip()
        for name in ("n1", "n2", "n3"):
            fofoca.ok("lab", "kill", name, "--host")
        starting = fofoca.start("lab", "start", "n2")
        eventually("n2 reports the wait", lambda: "Unreachable: n1, n3." in fofoca(*via_n2, "cluster").err, 120)
        fofoca("lab", "start", "n3", timeout_s=120)
        starting.communicate(timeout=120)
        eventually("n1 is taken over", lambda: fofoca(*via_n2, "release", job).code == 0, 180)
        assert fofoca(*via_n2, "wait", job, timeout_s=120).code == 0
    finally:
        fofoca("lab", "down", timeout_s=120)
