"""Containers can execute the launcher, and its directory loses no permissions."""

import shutil
import stat

import pytest

from node.containers.runtime.lxc.supplementary_groups import enable_launcher


@pytest.mark.parametrize(("before", "after"), [(0o700, 0o711), (0o755, 0o755)])
def test_launcher_directory_only_gains_permissions(tmp_path, busybox_image, before, after):
    static_program = tmp_path / "launcher"
    shutil.copy(busybox_image / "bin/busybox", static_program)
    tmp_path.chmod(before)
    assert enable_launcher(static_program)
    assert stat.S_IMODE(tmp_path.stat().st_mode) == after
