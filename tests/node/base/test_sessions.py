"""The search for users' processes, in a PID namespace that has no others."""

import subprocess
import sys

import pytest

CHECK = f"{sys.executable} -c 'from node.host.sessions import has_user_session; print(has_user_session())'"


@pytest.mark.root
@pytest.mark.parametrize(
    ("prefix", "uid", "is_session"), [("", 4321, True), ("", 1, False), ("unshare --pid --fork", 4321, False)]
)
def test_only_a_regular_user_outside_of_containers_has_a_session(prefix, uid, is_session):
    script = f"{prefix} setpriv --reuid {uid} sleep 60 & until grep -qsx sleep /proc/*/comm; do :; done; {CHECK}"
    command = ["unshare", "--pid", "--cgroup", "--fork", "--kill-child", "--mount-proc", "sh", "-c", script]
    result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert result.stdout.strip() == str(is_session)
