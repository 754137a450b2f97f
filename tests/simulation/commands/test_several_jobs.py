"""Commands that show, list or cancel several jobs at once."""

import json

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.api_requests import HELD, listed, submit
from tests.simulation.commands.shell import with_shell


@with_shell
def test_cancel_all_spares_other_users_and_reports_an_unreachable_home(shell):
    shell.start_cluster([HostSpec()] * 3)
    ana = shell.with_token("ana")
    own = [*submit(shell, HELD, HELD), *submit(shell, HELD, node="n2")]
    foreign = submit(shell, HELD, user="ben")
    assert sorted(map(int, ana.ok("job", "ls", "-q").out.split())) == sorted(own)
    assert ana.ok("job", "cancel", "--all").out == "Cancelled 3 jobs.\n"
    assert shell.ok("job", "cancel", "--all").out == "Cancelled 0 jobs.\n"
    assert listed(shell) == foreign
    assert ana("job", "cancel").code == ana("job", "cancel", "--all", own[0]).code == 2

    submit(shell, HELD, node="n3")
    shell.cluster.hosts["n3"].power_cut()
    result = ana("job", "cancel", "--all")
    assert result.code != 0
    assert "No response from n3" in result.err


@with_shell
def test_show_prints_each_job_even_if_one_is_unknown(shell):
    shell.start_cluster([HostSpec()])
    first, second = submit(shell, HELD, HELD)
    assert [job["id"] for job in json.loads(shell.ok("job", "show", first, second, "--json").out)] == [first, second]
    result = shell("job", "show", first, 999_001, second)
    assert result.code == 2
    assert f"{first} (" in result.out
    assert f"{second} (" in result.out


@with_shell
def test_unschedulable_job_has_no_expected_start(shell):
    shell.start_cluster([HostSpec(cpus=2)])
    (job,) = submit(shell, {"argv": ["true"], "image": "busybox", "cpu_milli": 64_000})
    shell.advance(3)
    explanation = shell.ok("job", "explain", job).out
    assert explanation.startswith("Unschedulable")
    assert "expected" not in explanation
