"""Tests for the AppArmor profile: its deny rules, its syntax, and the fallback if it cannot be loaded."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from node.containers.runtime.lxc import apparmor

PARSER = shutil.which("apparmor_parser", path="/usr/sbin:/sbin:/usr/bin")


def test_apparmor_profile_denies_access_to_host() -> None:
    text = apparmor.profile()
    for rule in (
        "mount",
        "umount",
        "pivot_root",
        "capability mac_admin",
        "/proc/sysrq-trigger rwklx",
        "/proc/sys/** wkl",
    ):
        assert f"  deny {rule},\n" in text
    assert "ptrace (trace, read, tracedby, readby) peer=fofoca-container," in text
    assert "peer=unconfined" not in "".join(line for line in text.splitlines() if "trace, read" in line)


def test_host_tools_with_any_label_may_signal_and_inspect_a_container() -> None:
    rules = [line.strip() for line in apparmor.profile("x").splitlines() if line.split()[0] in ("signal", "ptrace")]
    assert [rule for rule in rules if not rule.endswith(" peer=x,")] == [
        "signal (receive),",
        "ptrace (tracedby, readby),",
    ]


def test_only_nesting_gets_user_namespaces_and_only_with_apparmor_4(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(apparmor, "ABI_4", tmp_path / "4.0")
    assert "userns" not in apparmor.profiles()
    apparmor.ABI_4.touch()
    assert apparmor.profiles().index("userns,") > apparmor.profiles().index(apparmor.NESTING_PROFILE)


def test_apparmor_profile_has_one_rule_per_line() -> None:
    head, *rules, end, last = apparmor.profile("x").split("\n")
    assert (head, end, last) == ("profile x flags=(attach_disconnected,mediate_deleted) {", "}", "")
    assert all(re.fullmatch(r"  [a-z/][^,]*(, [^,]*)*,", rule) for rule in rules), rules


@pytest.mark.skipif(PARSER is None, reason="no apparmor_parser")
def test_apparmor_parser_accepts_profile(tmp_path: Path) -> None:
    assert PARSER is not None
    (tmp_path / "profile").write_text(apparmor.profiles())
    command = [PARSER, "--skip-kernel-load", "--skip-cache", str(tmp_path / "profile")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("enabled", "loaded", "parser", "expected"),
    [
        (None, None, None, (None, "")),
        ("N\n", None, "exit 1", (None, "")),
        ("Y\n", None, "grep -q 'profile fofoca-container '", ("fofoca-container", "")),
        ("Y\n", "lxc-container-default-cgns (enforce)\n", None,
         ("lxc-container-default-cgns", "apparmor_parser is not installed")),
        ("Y\n", "other (enforce)\n", "echo denied >&2; exit 1", ("unconfined", "apparmor_parser failed: denied")),
        ("Y\n", None, None, ("unconfined", "apparmor_parser is not installed")),
    ],
)  # fmt: skip
def test_profile_that_cannot_be_loaded_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, enabled: str | None, loaded: str | None, parser: str | None,
    expected: tuple[str | None, str],
) -> None:  # fmt: skip
    monkeypatch.setattr(apparmor, "ENABLED", tmp_path / "enabled")
    monkeypatch.setattr(apparmor, "LOADED", tmp_path / "loaded")
    monkeypatch.setattr(apparmor.bundled_programs, "find", lambda *_: parser and str(tmp_path / "parser"))
    for name, text in (("enabled", enabled), ("loaded", loaded), ("parser", f"#!/bin/sh\n{parser}\n")):
        if text is not None:
            (tmp_path / name).write_text(text)
    (tmp_path / "parser").chmod(0o755)
    assert apparmor.ensure() == expected
