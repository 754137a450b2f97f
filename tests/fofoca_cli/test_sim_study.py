"""One recorded past and several futures: the changes, periods and headlines that the `sim` commands share."""

import csv
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fofoca_cli.commands.sim import sim
from sim.planning.live_snapshot import write_live
from tests.sim.planning.live_cluster import Cluster
from tests.sim.results.test_report_page import data_of

Fofoca = Callable[..., Any]
BEGIN_UNIX_S = 1_767_225_600  # 2026-01-01
CONF = """\
SelectTypeParameters=CR_Core
NodeName=n[1-2] CPUs=8 RealMemory=64000
PartitionName=batch Nodes=n[1-2] Default=YES
"""
PLAN = "plan dump --cluster cluster.toml --target p95_wait<10m --node-type n:cpu=8,memory=64G,price=1000"
SIZE = "size dump --target max_wait<10m --resamples 0 --node-type n:cpu=8,memory=64G"
COMPARE = "compare dump slurm.conf --runs 2"


@pytest.fixture(autouse=True)
def _site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Six CPU-bound jobs of 4 cores and one hour arrive every two hours on 16 cores, so two of them wait an hour."""
    monkeypatch.chdir(tmp_path)
    rows = ["JobIDRaw|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|TotalCPU"]
    for job in range(36):
        submit_s = BEGIN_UNIX_S + job // 6 * 7200
        start_s = submit_s + 3600 * (job % 6 >= 4)
        user = "=ana" if job == 0 else "bo"
        rows.append(f"{job + 1}|{user}|lab|batch|{submit_s}|{start_s}|3600|70|cpu=4,mem=4000M,node=1|04:00:00")
    Path("dump").write_text("\n".join(rows))
    Path("slurm.conf").write_text(CONF)
    Path("cluster.toml").write_text('[[node]]\nname = "n"\ncount = 2\ncpu = 8\nmemory = "64G"\n')
    write_live("live.json", Cluster(4).snapshot())


def output(fofoca: Fofoca, command: str, code: int = 0) -> str:
    done = fofoca("sim", *command.split())
    assert done.code == code, done.err
    return done.out


def document(fofoca: Fofoca, command: str, code: int = 0) -> Any:
    return json.loads(output(fofoca, f"{command} --json", code))


@pytest.mark.parametrize("command", [PLAN, COMPARE, "run dump --cluster cluster.toml", "site slurm.conf --sacct dump"])
def test_new_ratio_does_not_change_the_validation(fofoca: Fofoca, command: str) -> None:
    validation = json.loads(fofoca("sim", *f"{command} --overcommit 1.5 --json".split()).out)["validation"]
    assert (validation["verdict"], validation["replayed_mean_wait_s"]) == ("good", 1200)


@pytest.mark.parametrize(
    "command",
    [PLAN, COMPARE, SIZE, "site slurm.conf --sacct dump", "what-if --snapshot live.json --history dump"],
)
class TestHeadline:
    def test_states_that_overcommit_delays_jobs(self, fofoca: Fofoca, command: str) -> None:
        done = fofoca("sim", *f"{command} --overcommit 2:1".split())
        assert "The mean time from submission to finish rises" in done.out

    def test_states_missing_usage(self, fofoca: Fofoca, command: str) -> None:
        Path("dump").write_text(Path("dump").read_text().replace("|04:00:00", "").replace("|TotalCPU", ""))
        text = " ".join(fofoca("sim", *f"{command} --overcommit 2:1".split()).out.split())
        assert all(part in text for part in ("Cannot tell", "use all that they request", "Export TotalCPU"))

    def test_names_a_setting_that_no_job_uses(self, fofoca: Fofoca, command: str) -> None:
        assert "not simulated: user/anna" in fofoca("sim", *f"{command} --set user/anna cpu_max=1".split()).out


def test_plan_applies_settings_and_nodes_to_the_forecast(fofoca: Fofoca) -> None:
    assert document(fofoca, PLAN)["verdict"] == "buy"
    assert document(fofoca, f"{PLAN} --add 1xn")["verdict"] == "buy_nothing"
    limited = fofoca("sim", *f"{PLAN} --set user/bo cpu_max=8".split())
    assert "No number of the offered nodes" in limited.out
    assert "validation: good" in limited.err


def test_site_does_not_count_added_jobs_as_rescued(fofoca: Fofoca) -> None:
    (answer,) = document(fofoca, "site slurm.conf --sacct dump --growth 50%")["answers"].values()
    assert "rises from 20 min to 7" in answer
    assert "The change adds 18 jobs with a mean wait of 7" in answer


def test_size_applies_growth(fofoca: Fofoca) -> None:
    assert document(fofoca, SIZE)["nodes"] == {"n": 3}
    assert document(fofoca, f"{SIZE} --growth 100%")["nodes"]["n"] > 3


@pytest.mark.parametrize(
    ("change", "answer"),
    [
        ("--add 1xn1", "1 new node like n1? The mean wait falls"),
        ("--add 1xbig --node-type big:cpu=8,memory=64G", "1 new node like big? The mean wait falls"),
        ("--remove n2", "the removal of n2? The mean wait rises"),
        ("--growth 200%", "a growth of 200%? With the added jobs, the mean wait rises"),
        ("--growth=-50%", "a growth of -50%? The mean wait falls"),
        ("--failures down.csv", "node failures (down.csv)? The mean wait rises"),
    ],
)
def test_comparison_names_and_applies_each_change(fofoca: Fofoca, change: str, answer: str) -> None:
    Path("down.csv").write_text("node,down_s,up_s\nn1,1800,50000\n")
    result = document(fofoca, f"compare dump slurm.conf --runs 5 {change}")
    assert answer in f"{result['question']} {result['headline']}"
    assert (result["jobs"], result["validation"]["verdict"]) == (36, "good")


def test_overcommit_loser_is_found_by_time_to_finish_and_job_size(fofoca: Fofoca) -> None:
    text = output(fofoca, "compare dump slurm.conf --runs 5 --overcommit 1.5", code=2)
    _, _, losses = text.partition("LOSSES IN MEAN TIME TO FINISH")
    assert "size 2-4 cores" in losses


def test_new_partition_without_jobs_is_the_only_gap(fofoca: Fofoca) -> None:
    Path("new.conf").write_text(f"{CONF}PartitionName=short Nodes=n[1-2] MaxTime=2:00:00")
    result = document(fofoca, "compare dump slurm.conf new.conf --runs 2", code=2)
    assert result["question"] == "What would change with the new partition/short?"
    assert result["not_simulated"] == ["partition/short (no job matches this name)"]


def test_rejected_jobs_make_the_result_unreliable(fofoca: Fofoca) -> None:
    Path("dump").write_text(Path("dump").read_text().replace("bo|lab|batch", "bo|lab|renamed"))
    result = document(fofoca, f"{COMPARE} --set user/bo cpu_max=16", code=2)
    assert result["headline"].startswith("The result is unreliable, because 35 of the 36 jobs do not run")
    assert (result["validation"]["verdict"], result["validation"]["jobs_not_run"]) == ("unreliable", 35)


@pytest.mark.parametrize(
    ("period", "jobs"),
    [
        ("--since 2026-01-01T04:00", 24),
        ("--until 2026-01-01T04:00", 12),
        ("--since 3h", 14),
        ("--since 4h --until 2h", 6),
    ],
)
def test_period_selects_its_jobs_and_those_still_running(fofoca: Fofoca, period: str, jobs: int) -> None:
    result = document(fofoca, f"run dump --cluster cluster.toml {period}")
    assert (result["jobs"], result["validation"]["verdict"]) == (jobs, "good")
    assert document(fofoca, f"{PLAN} {period}")["basis"]["jobs"] == jobs


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (f"{COMPARE} --add 1xn1 --since 2027-01-01", "No job was submitted"),
        (f"{COMPARE} --add 1xn1 --since 1/2/2026", "--since: '1/2/2026' is not valid"),
        (f"{COMPARE} --add 1xn1 --until 25/2/2026", "--until: '25/2/2026' is not valid"),
        (f"{COMPARE} --add 1xn1 --overcommit=", "--overcommit: '' is not valid"),
        (f"{COMPARE} --add 1xbig", "Unknown node type 'big'"),
        (f"{COMPARE} --remove n[1-2]", "leaves no core"),
        (f"{COMPARE} --growth physics=5%", "No job in the trace belongs to it"),
        (f"{PLAN} --overcommit auto", "fixed ratio"),
        ("site slurm.conf --overcommit 2", "Add --sacct"),
        ("what-if --snapshot live.json --growth 5%", "Add --history"),
        ("what-if --snapshot live.json --history dump --job job.json --submit-rule a:b", "not to those of --job"),
    ],
)
def test_mistakes_are_explained(fofoca: Fofoca, command: str, message: str) -> None:
    done = fofoca("sim", *command.split())
    assert (done.code, message in done.err) == (2, True), done.err


def test_what_if_applies_settings_to_the_live_queue(fofoca: Fofoca) -> None:
    Path("job.json").write_text('{"argv": ["true"], "cpu_milli": 2000, "time_limit_s": 60}')
    command = "what-if --snapshot live.json --job job.json"
    assert "? Yes." in output(fofoca, command)
    assert "? No (" in output(fofoca, f"{command} --set user/what-if cpu_max=1")


def test_csv_has_user_names_and_nodes(fofoca: Fofoca) -> None:
    output(fofoca, "run dump --cluster cluster.toml --placement spread --csv jobs.csv")
    first, second, *_ = csv.DictReader(Path("jobs.csv").read_text().splitlines())
    assert (first["user_name"], second["user_name"]) == ("'=ana", "bo")
    assert {first["nodes"], second["nodes"]} == {"n-1", "n-2"}


def test_placement_report_shows_the_mean_and_spread_of_all_seeds(fofoca: Fofoca) -> None:
    Path("pods.csv").write_text("name,cpu_milli,memory_mib\na,5000,64\nb,2500,64\nc,7000,64\n")
    result = document(fofoca, "run --cluster cluster.toml --pods pods.csv --seeds 5 --report pods.html")
    shares = result["seeds"].values()
    opening, table, *_ = data_of(Path("pods.html").read_text())["parts"]
    assert min(shares) < max(shares)
    assert f"{min(shares):.1%} to {max(shares):.1%} in 5 seeds" in opening["pairs"][0][1]
    assert table["rows"][0]["values"] == [pytest.approx(result["allocated_fraction"])]


def test_help_leads_with_the_planners_commands_and_lists_every_command(fofoca: Fofoca) -> None:
    text = output(fofoca, "--help")
    assert (
        text.index("  plan ")
        < text.index("  size ")
        < text.index("  run ")
        < text.index("  rush ")
        < text.index("  world ")
    )
    assert all(f"\n  {name} " in text for name in sim.commands)


def rewrite_dump(old: str, new: str) -> None:
    Path("dump").write_text(Path("dump").read_text().replace(old, new))


@pytest.mark.parametrize("command", [PLAN, SIZE, COMPARE, "site slurm.conf --sacct dump"])
@pytest.mark.parametrize("change", ["--overcommit 2:1", "--submit-rule refusing:rule", "--set user/bo cpu_max=2"])
def test_future_that_loses_work_is_never_a_success(fofoca: Fofoca, command: str, change: str) -> None:
    Path("refusing.py").write_text("def rule(job):\n    if job.user == 'bo':\n        job.refuse('No.')\n")
    done = fofoca("sim", *f"{command} {change}".split())
    text = " ".join(done.out.split())
    assert "% of the work" in text
    assert "of bo" in text
    assert not any(praise in text for praise in ("Buy ", "This meets", ": enough"))
    assert done.code == (2 if command in (PLAN, SIZE) or "overcommit" in change else 0)


def test_lost_work_decides_the_verdict_of_a_plan(fofoca: Fofoca) -> None:
    command = f"{PLAN} --overcommit 2:1 --json".split()
    result = json.loads(fofoca("sim", *command).out)
    assert (result["verdict"], result["recommendation"]["meets_targets"]) == ("targets_missed", False)
    rewrite_dump("|04:00:00", "|")
    assert json.loads(fofoca("sim", *command).out)["verdict"] == "cannot_tell"


def test_run_starts_with_the_lost_work(fofoca: Fofoca) -> None:
    assert output(fofoca, "run dump --cluster cluster.toml --overcommit 2:1").startswith("The change would lose")


def test_few_large_jobs_rule_out_a_ratio(fofoca: Fofoca) -> None:
    rows = Path("dump").read_text().replace("|04:00:00", "|00:20:00").splitlines()
    submit_s = BEGIN_UNIX_S + 50_000
    rows += [f"{job}|cpu|lab|batch|{submit_s}|{submit_s}|7200|130|cpu=8,node=1|16:00:00" for job in (97, 98, 99)]
    rows += [f"{at_s}|bo|lab|batch|{at_s}|{at_s}|1|9|cpu=1,node=1|00:00:01" for at_s in range(submit_s - 400, submit_s)]
    Path("dump").write_text("\n".join(rows))
    answer = document(fofoca, "overcommit dump slurm.conf --overcommit 2:1")["answer"]
    assert answer.startswith("This site should not overcommit")
    assert "2 of cpu" in answer


def test_overcommit_cannot_tell_without_usage(fofoca: Fofoca) -> None:
    rewrite_dump("|04:00:00", "|")
    answer = document(fofoca, "overcommit dump slurm.conf --overcommit 2:1", code=2)["answer"]
    assert answer.startswith("Cannot tell")
    assert "TotalCPU" in answer


def test_plan_points_to_overcommit_if_user_and_system_time_are_low(fofoca: Fofoca) -> None:
    assert "Overcommit CPU" not in output(fofoca, PLAN)
    rewrite_dump("|04:00:00", "|00:20:00|04:00.000")
    rewrite_dump("TotalCPU", "UserCPU|SystemCPU")
    assert "Overcommit CPU by" in " ".join(output(fofoca, PLAN).split())


def test_sleep_is_a_share_of_all_host_time(fofoca: Fofoca) -> None:
    Path("slurm.conf").write_text(CONF.replace("1-2", "1-6"))
    options = "--sleep-after 10m --boot-time 10m --set power/default boot_timeout=20m --since 2026-01-01"
    done = fofoca("sim", *f"{COMPARE} {options}".split())
    assert "% of all host time in 10.0 h" in done.out
    assert not any(text in done.out + done.err for text in ("not simulated", "--set creates", "no time zone"))


WHAT_IF = "what-if --snapshot live.json --history dump"
SITE = "site slurm.conf --sacct dump"


@pytest.mark.parametrize("change", ["--overcommit 2:1", "--set user/bo cpu_max=2"])
def test_what_if_starts_with_the_lost_work(fofoca: Fofoca, change: str) -> None:
    assert "? The change would lose" in output(fofoca, f"{WHAT_IF} {change}")


def test_repeated_option_is_never_dropped_silently(fofoca: Fofoca) -> None:
    refused = fofoca("sim", *f"{COMPARE} --overcommit 2 --overcommit 3".split())
    assert (refused.code, "--overcommit can be given only once" in refused.err) == (2, True)
    refused = fofoca("sim", *f"{COMPARE} --runs 2 --add 1xn1".split())
    assert (refused.code, "--runs can be given only once" in refused.err) == (2, True)
    combined = document(fofoca, "overcommit dump slurm.conf --overcommit 2:1 --overcommit 1:2")
    assert "(2:1, 1:2)" in combined["answer"]


def test_power_setting_that_is_not_enabled_is_not_simulated(fofoca: Fofoca) -> None:
    assert "not simulated: power/default" in output(fofoca, f"{COMPARE} --set power/default idle_s=600", code=2)


@pytest.mark.parametrize("command", [PLAN, SITE])
@pytest.mark.parametrize("change", ["--overcommit 2:1", "--submit-rule halving:rule"])
def test_later_finish_precedes_the_shorter_wait(fofoca: Fofoca, command: str, change: str) -> None:
    Path("halving.py").write_text("def rule(job):\n    job.cpus = 2\n")
    rewrite_dump("|3600|70|", "|3600|700|")
    text = " ".join(fofoca("sim", *f"{command} {change}".split()).out.split())
    answer = text.find("Buy " if command == PLAN else "The mean wait")
    assert text.index("to finish rises") < answer or (answer < 0 and "ratio is not safe" in text)


def test_site_compares_the_waits_of_the_same_jobs(fofoca: Fofoca) -> None:
    Path("no_late.py").write_text("def rule(job):\n    if job.time_limit_s > 4200:\n        job.refuse('No.')\n")
    rows = Path("dump").read_text().splitlines()
    rows[6::6] = [row.replace("|70|", "|71|") for row in rows[6::6]]
    Path("dump").write_text("\n".join(rows))
    assert "does not change clearly (12 min before, 12 min after)" in output(
        fofoca, f"{SITE} --submit-rule no_late:rule"
    )
