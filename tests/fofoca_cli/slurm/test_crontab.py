"""Crontab entries run with the variables, shell and escapes that cron and Slurm provide."""

import subprocess
from types import SimpleNamespace

import pytest

from fofoca_cli.slurm.commands import scrontab
from fofoca_cli.slurm.options.crontab import entries
from fofoca_cli.slurm.options.option_parser import OptionError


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


def test_entry_gets_the_defaults_of_its_partition():
    partition = {"name": "main", "default": True, "memory_per_cpu_bytes": 3 << 30, "requeue": False}
    agent = SimpleNamespace(request=lambda *_: [partition])
    plain, explicit = entries("@daily true\n#SCRON --mem=1G\n@daily true\n")
    body = scrontab._body(agent, plain)
    assert (body["memory_bytes"], body["on_lost"]) == (3 << 30, "fail")
    assert scrontab._body(agent, explicit)["memory_bytes"] == 1 << 30
