"""`scrontab` behaves as its man page describes, and is backed by the cluster's schedules."""

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

CRONTAB = """\
# what runs at night
DIR=/tmp
WORD="two words"

#SCRON --mem=64M -t 1:00
#SCRON -J report -o report.out
@hourly echo "$WORD in $DIR by $(id -un)" $SLURM_JOB_NAME
1-5,30 8-17/2 * * wed true
# the end
"""


def test_crontab_is_installed_run_and_removed(ana: User) -> None:
    ana.write("tab", CRONTAB)
    assert ana.shell("scrontab -l").out == f"no crontab for {ana.name}\n"
    assert ana.shell("scrontab tab").code == 0
    assert ana.shell("scrontab -l").out == CRONTAB
    schedules = ana("schedule", "ls", "--json").json
    assert [(schedule["name"], schedule["every"]) for schedule in schedules] == [
        ("scrontab-1", "@hourly"),
        ("scrontab-2", "1-5,30 8-17/2 * * wed"),
    ]
    job = ana("schedule", "run", "scrontab-1").out.strip()
    ana.fofoca.ok("wait", job)
    output = ana.home / "report.out"
    eventually("it is written", output.exists)
    assert output.read_text() == f"two words in /tmp by {ana.name} report\n"
    assert ana.shell(f"sacct -nX -o jobname -j {job}").out.strip() == "report"
    ana.write("tab", CRONTAB.replace("1-5,30 8-17/2 * * wed true\n", ""))
    assert ana.shell("scrontab - <tab").code == 0
    assert len(ana("schedule", "ls", "--json").json) == 1
    assert ana.shell("scrontab -r").code == 0
    assert ana("schedule", "ls", "--json").json == []


def test_invalid_line_is_reported_and_changes_nothing(ana: User, ben: User) -> None:
    ana.write("good", "@daily true\n")
    assert ana.shell("scrontab good").code == 0
    for line, expected_error in (
        ("0 3 * * true", "line 2: expected five time fields"),
        ("61 3 * * * true", "line 2: every"),
        ("#SCRON --nonsense\n@daily true", "line 2: unrecognized option '--nonsense'"),
        ("@reboot true", "line 2: every"),
    ):
        ana.write("bad", f"@hourly true\n{line}\n")
        refused = ana.shell("scrontab bad")
        assert refused.code == 1
        assert expected_error in refused.err
    assert ana.shell("scrontab -l").out == "@daily true\n"
    assert ben.shell(f"scrontab -u {ana.name} -l").out == f"no crontab for {ana.name}\n", "nobody sees another's"
    edited = ana.shell("EDITOR='sed -i s/daily/weekly/' scrontab -e")
    assert edited.code == 0, edited.err
    assert ana.shell("scrontab -l").out == "@weekly true\n"
    assert ana.shell("scrontab -r").code == 0
