"""Tests that the version increases with each commit, also in dpkg's ordering, and is cached to avoid running git."""

import shutil
import subprocess
from itertools import pairwise

import pytest

from node.base.version import RELEASE, build_version, version

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs git")


class Checkout:
    def __init__(self, path):
        self.path = str(path)
        (path / "node" / "__pycache__").mkdir(parents=True)
        (path / "file").touch()
        self.git("init", "--quiet")
        self.git("add", "file")
        self.commit()

    def git(self, *words):
        named = ("-c", "user.name=tests", "-c", "user.email=tests@localhost")
        command = ["git", "-C", self.path, *named, *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()

    def commit(self):
        self.git("commit", "--quiet", "--allow-empty", "--message", "a change")
        return self.git("rev-parse", "HEAD")[:8]


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def is_newer(newer, older):
    return subprocess.run(["dpkg", "--compare-versions", newer, "gt", older], check=False).returncode == 0


def test_each_commit_has_higher_version(checkout):
    versions = [RELEASE]
    for count in range(2, 12):
        commit = checkout.commit()
        versions.append(version(checkout.path))
        assert versions[-1] == f"{RELEASE}+{count}.g{commit}" == build_version(checkout.path)
    if shutil.which("dpkg"):
        assert all(is_newer(newer, older) for older, newer in pairwise(versions))


def test_git_runs_once_per_commit(checkout, monkeypatch, tmp_path):
    former = version(checkout.path)
    commit = checkout.commit()
    newer = version(checkout.path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert version(checkout.path) == newer
    monkeypatch.undo()
    checkout.git("checkout", "--quiet", "--detach", "HEAD^")
    assert version(checkout.path) == former
    checkout.git("worktree", "add", "--quiet", tmp_path / "other", commit)
    (tmp_path / "other" / "node" / "__pycache__").mkdir(parents=True)
    assert version(str(tmp_path / "other")) == newer
    monkeypatch.setenv("PATH", str(tmp_path))
    assert (version(str(tmp_path / "other")), version(checkout.path)) == (newer, former)


def test_build_with_uncommitted_changes_sorts_after_its_commit(checkout, tmp_path):
    former = version(checkout.path)
    (tmp_path / "file").write_text("a change")
    changed = build_version(checkout.path)
    assert changed.startswith(f"{former}.1")
    assert changed == build_version(checkout.path)
    checkout.commit()
    if shutil.which("dpkg"):
        assert is_newer(changed, former)
        assert is_newer(version(checkout.path), changed)


def test_shallow_clone_sorts_below_full_clones(checkout, tmp_path):
    commit = checkout.commit()
    clone = tmp_path / "clone"
    checkout.git("clone", "--quiet", "--depth", "1", f"file://{checkout.path}", clone)
    assert version(str(clone)) == build_version(str(clone)) == f"{RELEASE}+0.g{commit}"


def test_built_package_reports_version_without_git(tmp_path):
    site = tmp_path / "site"
    (site / "fofoca-0.1.0+7.g01234567.dist-info").mkdir(parents=True)
    assert version(str(tmp_path), [str(tmp_path / "missing"), str(site)]) == "0.1.0+7.g01234567"
    assert version(str(tmp_path), []) == build_version(str(tmp_path)) == RELEASE
    (tmp_path / "PKG-INFO").write_text("Metadata-Version: 2.4\nName: fofoca\nVersion: 0.1.0+7.g01234567\n")
    assert build_version(str(tmp_path)) == "0.1.0+7.g01234567"
