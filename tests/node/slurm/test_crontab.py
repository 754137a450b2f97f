"""Crontab entries run with the variables, shell and escapes that cron and Slurm provide."""

from __future__ import annotations

import subprocess

import pytest

from node.slurm.crontab import entries
from node.slurm.option_parser import OptionError


@pytest.mark.parametrize(
    ("crontab", "output"),
    [
        ("DIR = /x\n@daily echo $DIR ${DIR}", "/x /x"),
        ("A = ' two  words '\n@daily printenv A", " two  words "),
        ("A=it's $5\n@daily printenv A", "it's $5"),
        ("A=1\n@daily printenv A\nA=2", "1"),
        ("PATH=/opt/bin:/usr/bin\n@daily printenv PATH", "/opt/bin:/usr/bin"),
        ("PATH=$HOME/bin:$PATH\n@daily printenv PATH", "/home/ana/bin:/usr/bin:/bin"),
        ("DIR=$HOME/data\n@daily echo $DIR", "/home/ana/data"),
        ("SHELL=/bin/bash\n@daily echo {a,b} 'c'", "a b c"),
        ("@daily echo 'a\\%b' c%d", "a%b c%d"),
    ],
)
def test_crontab_entry_prints_expected_output_when_run_by_shell(crontab: str, output: str) -> None:
    (entry,) = [*entries(crontab)]
    environment = {"HOME": "/home/ana", "PATH": "/usr/bin:/bin"}
    assert subprocess.check_output(["sh", "-c", entry.script()], env=environment, text=True) == output + "\n"


def test_unclosed_quote_is_reported_with_its_line() -> None:
    with pytest.raises(OptionError, match="line 2: the value starts with"):
        list(entries("A=1\nB='x\n@daily true"))
