"""The privilege probe and its users under real restrictions, and the tool that applies Docker's."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.host import privileges
from tests.privileges import CONFINED

REPORT = """
import json
from node.host.preflight.checks import check_host
from node.host.preflight.host_view import HostView
from node.containers.runtime.factory import lxc_problems

finding = next(finding for finding in check_host(HostView()) if finding.name == "privileges")
print(json.dumps([finding.found, finding.severity, " ".join(lxc_problems())]))
"""
READ_ONLY_SYSCTLS = ("unshare", "--mount", "sh", "-ec", 'mount --bind -o ro /proc/sys /proc/sys; exec "$@"', "sh")


def test_probe_leaves_the_caller_in_its_namespaces() -> None:
    def namespaces() -> list[str]:
        return [os.readlink(link) for link in sorted(Path("/proc/thread-self/ns").iterdir())]

    before = namespaces()
    privileges._probe_root.cache_clear()
    privileges.probe()
    assert namespaces() == before


@pytest.mark.root
@pytest.mark.parametrize(
    ("wrapper", "denied"),
    [
        ((CONFINED,), "create namespaces"),
        (("setpriv", "--bounding-set=-net_admin", "--inh-caps=-all"), "configure networks"),
        (READ_ONLY_SYSCTLS, "configure networks"),
    ],
)
def test_host_check_and_runtime_agree_on_a_restriction(wrapper: tuple[str, ...], denied: str) -> None:
    from_check, severity, from_runtime = json.loads(subprocess.check_output([*wrapper, sys.executable, "-c", REPORT]))
    assert from_check.startswith(f"root cannot {denied} ")
    prevents_containers = denied != "configure networks"
    assert (from_check in from_runtime) == prevents_containers
    assert (severity == "error") == prevents_containers


@pytest.mark.root
@pytest.mark.parametrize(
    ("script", "exit_code", "output"),
    [
        ("exit 7", 7, ""),
        ("unshare --user true 2>&1", 1, "unshare failed"),  # Only the seccomp filter denies this.
        ("(sleep 600; true) &", 1, "LEFTOVER process"),
        ("orphan=$(sleep 600 >&- & echo $!); kill $orphan; until grep zombie /proc/$orphan/status; do :; done", 0, "Z"),
    ],
)
def test_confined_command_fails_on_denied_calls_and_leftovers(script: str, exit_code: int, output: str) -> None:
    done = subprocess.run([CONFINED, "sh", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == exit_code, done.stderr
    assert output in done.stdout
