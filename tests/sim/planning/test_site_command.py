"""`fofoca sim site` predicts how single changes affect wait times, from a slurm.conf and a sacct dump."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.run import run
from fofoca_cli.sim.site import site

CONF = """\
ClusterName=hopper
PriorityType=priority/basic
NodeName=n[1-2] CPUs=4
NodeName=gpu1 CPUs=4 Gres=gpu:2 Weight=5
PartitionName=batch Nodes=n[1-2] Default=YES
PartitionName=gpu Nodes=gpu1 AllowAccounts=physics
"""
SACCT = "JobIDRaw|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocCPUS"


def dump(directory: Path) -> str:
    """Write a dump with four jobs per hour, and return its path.

    Each job waits ten minutes and uses a whole node for an hour. One job is from the account `chemistry` in the
    partition `gpu`.
    """
    lines = [SACCT]
    for number in range(12):
        submit = datetime(2026, 11, 2, 8, tzinfo=UTC) + timedelta(minutes=15 * number)
        start = submit + timedelta(minutes=10)
        owner = "ben|chemistry|gpu" if number == 5 else "ana|physics|gpu" if number % 4 == 0 else "ana|physics|batch"
        lines.append(f"{number + 1}|{owner}|{submit:%Y-%m-%dT%H:%M:%S}|{start:%Y-%m-%dT%H:%M:%S}|3600|60|4")
    path = directory / "dump"
    path.write_text("\n".join(lines) + "\n")
    return str(path)


def test_simulated_waits_are_compared_with_sacct_dump_and_larger_cluster(tmp_path: Path) -> None:
    conf = tmp_path / "slurm.conf"
    output_dir = tmp_path / "made"
    conf.write_text(CONF)
    words = [str(conf), "--sacct", dump(tmp_path), "-o", str(output_dir), "--report", str(tmp_path / "weeks.html")]
    done = CliRunner().invoke(site, [*words, "--json"])
    assert done.exit_code == 0, done.exception
    report = json.loads(done.stdout)
    waits = report["waits"]
    assert list(waits) == ["in fact", "as it is", "1 more n1", "1 more gpu1", "a third down", "conservative"]
    assert waits["in fact"]["partition gpu"] == {"jobs": 3, "mean_s": 600, "p95_s": 600}
    batch = {name: groups["partition batch"]["mean_s"] for name, groups in waits.items()}
    assert batch["a third down"] > batch["as it is"] == batch["1 more gpu1"] > batch["1 more n1"] == 0
    assert waits["as it is"]["partition gpu"]["jobs"] == 3
    assert "skipped: 1 jobs (rejected by the settings" in done.stderr
    assert "not imported: node gpu1: weight=5 (node ordering)" in done.stderr
    assert "The result is unreliable" in report["answers"]["What if there were one more node like n1?"]
    again = CliRunner().invoke(
        run,
        [dump(tmp_path), "--policy", "fofoca", "--json", "--cluster", str(output_dir / "cluster.toml"), "--settings",
         str(output_dir / "settings.json")],
    )  # fmt: skip
    assert json.loads(again.stdout)["mean_wait_s"] == waits["as it is"]["all"]["mean_s"]


def test_report_starts_with_scenarios_and_ends_with_assumptions(tmp_path: Path) -> None:
    conf = tmp_path / "slurm.conf"
    page = tmp_path / "weeks.html"
    conf.write_text(CONF)
    done = CliRunner().invoke(site, [str(conf), "--sacct", dump(tmp_path), "-o", str(tmp_path), "--report", str(page)])
    assert done.exit_code == 0, done.exception
    data = json.loads(page.read_text().split('id="data">')[1].split("</script>")[0])
    answers, waits, *_ = data["parts"]
    assert [question for question, _ in answers["pairs"]] == [
        "What if there were one more node like n1?",
        "How far can these answers be trusted?",
        "What if there were one more node like gpu1?",
        "What if a third of the nodes were down on Monday, 2 November?",
        "What if the first 20 jobs in the queue had reservations, instead of only the first?",
    ]
    assert waits["columns"][:4] == ["", "jobs", "in fact", "as it is"]
    assert datetime.fromtimestamp(data["begin"], UTC) == datetime(2026, 11, 2, 8, tzinfo=UTC)
    assert "not imported: node gpu1: weight=5 (node ordering)" in data["notes"]


@pytest.mark.parametrize(
    ("more", "name", "question"),
    [
        ("PartitionName=urgent Nodes=n[1-2] PriorityTier=5\n", "preemption", "preempted jobs in lower tiers?"),
        ("PartitionName=urgent Nodes=n[1-2] PriorityTier=5\nPreemptType=preempt/partition_prio\nPreemptMode=REQUEUE\n",
         "no preemption", "What if preemption were disabled?"),
        ("NodeName=n[3-20] CPUs=4\n", "21 a user", "What if each user were limited to 21 processors at a time?"),
    ],
)  # fmt: skip
def test_what_if_scenarios_depend_on_slurm_configuration(tmp_path: Path, more: str, name: str, question: str) -> None:
    conf = tmp_path / "slurm.conf"
    conf.write_text(CONF + more)
    done = CliRunner().invoke(site, [str(conf), "--sacct", dump(tmp_path), "-o", str(tmp_path), "--json"])
    assert done.exit_code == 0, done.exception
    report = json.loads(done.stdout)
    assert name in report["waits"]
    assert any(question in answer for answer in report["answers"])


def test_without_sacct_dump_cluster_files_are_written_and_report_is_refused(tmp_path: Path) -> None:
    conf = tmp_path / "slurm.conf"
    conf.write_text(CONF)
    assert CliRunner().invoke(site, [str(conf), "-o", str(tmp_path)]).exit_code == 0
    assert 'names = ["n1", "n2"]' in (tmp_path / "cluster.toml").read_text()
    refused = CliRunner().invoke(site, [str(conf), "--report", str(tmp_path / "r.html")])
    assert "--report can only be used with --sacct" in str(refused.exception)


def test_large_partition_in_included_file_is_imported(tmp_path: Path) -> None:
    (tmp_path / "slurm.conf").write_text("Include /etc/slurm/nodes.conf\nPartitionName=batch Nodes=node[0001-3000]\n")
    (tmp_path / "nodes.conf").write_text("NodeName=node[0001-3000] CPUs=4\n")
    done = CliRunner().invoke(site, [str(tmp_path / "slurm.conf"), "-o", str(tmp_path)])
    assert done.exit_code == 0, done.exception
    assert "12000 processors on 3000 nodes" in done.stderr


def test_job_that_timed_out_at_partition_limit_is_included(tmp_path: Path) -> None:
    (tmp_path / "slurm.conf").write_text("NodeName=n1 CPUs=4\nPartitionName=batch Nodes=ALL MaxTime=60\n")
    jobs = ((1, 3629, 60), (2, 60, 120))
    rows = (f"{job}|ana|physics|batch|0|0|{run_s}|{limit_min}|4" for job, run_s, limit_min in jobs)
    (tmp_path / "dump").write_text("\n".join((SACCT, *rows)))
    words = [str(tmp_path / "slurm.conf"), "--sacct", str(tmp_path / "dump"), "-o", str(tmp_path), "--json"]
    done = CliRunner().invoke(site, words)
    assert json.loads(done.stdout)["waits"]["as it is"]["all"]["jobs"] == 1
    assert (
        "skipped: 1 jobs (rejected by the settings: the requested time limit is too long. Partition batch"
        in done.stderr
    )


def test_replay_report_has_waits_by_partition_and_user_and_real_dates(tmp_path: Path) -> None:
    page = tmp_path / "run.html"
    assert CliRunner().invoke(run, [dump(tmp_path), "--processors", "8", "--report", str(page)]).exit_code == 0
    data = json.loads(page.read_text().split('id="data">')[1].split("</script>")[0])
    answers, waits, *_ = data["parts"]
    assert (answers["kind"], waits["columns"]) == ("answers", ["", "jobs", "in fact", "easy"])
    assert [row["name"] for row in waits["rows"]] == ["all", "partition batch", "partition gpu", "user ana", "user ben"]
    assert datetime.fromtimestamp(data["begin"], UTC) == datetime(2026, 11, 2, 8, tzinfo=UTC)


def test_means_over_days_without_arrivals_are_flagged(tmp_path: Path) -> None:
    (tmp_path / "dump").write_text(f"{SACCT}\n1|ana|a|p|0|0|432000|7200|1\n2|ana|a|p|3600|3600|60|60|1\n")
    done = CliRunner().invoke(run, [str(tmp_path / "dump"), "--processors", "8", "--json"])
    (assumption,) = json.loads(done.stdout)["assumed"]
    assert "averaged over 5.0 days, until the last job finishes, but submissions span only 60 min" in assumption
    assert assumption in done.stderr


def test_associations_are_read_after_spreadsheet_export(tmp_path: Path) -> None:
    (tmp_path / "slurm.conf").write_text(CONF)
    (tmp_path / "assoc").write_text("Our accounts\r\naccount; user; share\r\nphysics; ; 3.0\r\n", encoding="utf-16")
    words = [str(tmp_path / "slurm.conf"), "--assoc", str(tmp_path / "assoc"), "-o", str(tmp_path)]
    assert CliRunner().invoke(site, words).exit_code == 0
    assert {"kind": "account", "name": "physics", "shares": 3} in json.loads((tmp_path / "settings.json").read_text())
    (tmp_path / "assoc").write_text("Cluster Account User\n")
    assert "show associations" in str(CliRunner().invoke(site, words).exception)
