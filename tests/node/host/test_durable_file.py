"""Tests for writing small files on a full disk."""

import resource
from pathlib import Path

import pytest

from node.host.durable_file import ensure_content


def test_file_with_correct_content_needs_no_free_space(tmp_path: Path) -> None:
    path = tmp_path / "seccomp"
    ensure_content(path, "deny")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        ensure_content(path, "deny")
        with pytest.raises(OSError):
            ensure_content(path, "deny more")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
