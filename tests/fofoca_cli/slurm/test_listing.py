"""squeue, sacct and sinfo turn API documents into the lines, columns and states that programs parse."""

import json
import re
import time
from typing import Any

import pytest

from fofoca_cli.slurm import agent_client
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.commands.scontrol import main as scontrol_main
from fofoca_cli.slurm.commands.seff import main as seff_main
from fofoca_cli.slurm.commands.sinfo import main as sinfo_main
from fofoca_cli.slurm.commands.squeue import main as squeue_main
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import read_states
from fofoca_cli.slurm.options.job_selection import ResolvedIds
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.output import show
from fofoca_cli.slurm.output.accounting import COLUMNS, AccountingRecord, fields, in_unit, records
from fofoca_cli.slurm.output.columns import Field, by_letters, by_names, sort_items, table
from fofoca_cli.slurm.output.documents import jobs_document
from fofoca_cli.slurm.output.job_columns import BY_LETTER, BY_NAME, SORT_KEYS, format_timestamp
from fofoca_cli.slurm.output.nodes import features, partitions
from fofoca_cli.slurm.output.nodes import reason as node_reason
from fofoca_cli.slurm.output.nodes import state_of as node_state
from fofoca_cli.slurm.output.show import partition_entry
from node.agent.notify.texts import subject
from node.base.notation.task_ranges import element_number, parse_job
from scheduler.model.spec.notify import Occasion
from scheduler.placement import requirements

RESULT = {"exit_code": 0, "signal": None, "started_unix_s": 1000.0, "ended_unix_s": 1061.5, "cpu_ns": 2_500_000_000}


def job(state: str = "running", **more: Any) -> dict[str, Any]:
    """Return a job document as GET /v1/jobs returns it."""
    spec = {"cpu_milli": 1500, "memory_bytes": 2 << 30, "time_limit_s": 3600, "uid": 1000} | more.pop("asked", {})
    usual = {"id": 1001, "name": "fit", "owner": "ana", "submitted_unix_s": 900.0, "started_unix_s": 1000.0}
    return {
        **usual,
        "ended_unix_s": 0.0,
        "state": state,
        "waits_for": "",
        "why": "",
        "asked": spec,
        "listed": [],
        **more,
    }


def task(index: int, state: str, node: str = "n1", **result: Any) -> dict[str, Any]:
    ended = {"result": {**RESULT, **result}} if state not in ("pending", "running") else {}
    return {"index": index, "state": state, "node": node, "attempt": 1, "started_unix_s": 1000.0, **ended}


def texts(form: str, *jobs: dict[str, Any]) -> list[str]:
    return list(table(by_letters(form, BY_LETTER), [line for job in jobs for line in lines(job)], header=False))


def test_node_constraints_are_printed_in_slurm_syntax() -> None:
    spec = {"constraints": ["ssd", "sky|lake", "node not in (n1, n2)", "node=n7"]}
    assert texts("%f %n %x", job(asked=spec)) == ["ssd&(sky|lake) n7 n[1-2]"]
    assert texts("%f", job(asked={"constraints": ["sky|lake"]}), job()) == ["sky|lake", "(null)"]


def test_array_has_line_per_started_element_and_one_for_pending_elements() -> None:
    untried = {"waiting": "2-6,9", "held": "7", "cancelled": "8"}
    array = job(listed=[task(0, "succeeded"), task(1, "running", "n2")], untried=untried, asked={"array": "0-9%4"})
    array["waits_for"] = "priority"
    assert texts("%i|%t|%R", array) == [
        "1001_[2-6,9%4]|PD|(Priority)",
        "1001_[7%4]|PD|(JobHeldUser)",
        "1001_[8]|CA|",
        "1001_0|CD|n1",
        "1001_1|R|n2",
    ]
    assert texts("%R", job("pending", waits_for="throttle")) == ["(JobArrayTaskLimit)"]


def test_starting_gang_has_all_its_nodes() -> None:
    assert texts("%N", job(listed=[task(0, "running"), task(1, "pending", "n2")], asked={"nodes": 2})) == ["n[1-2]"]


@pytest.mark.parametrize("array", ["", "0"])
def test_flexible_gang_shows_its_totals_and_its_layout(array: str) -> None:
    amount = {"cpu_milli": 2000, "memory_bytes": 1 << 30}
    spec = {**amount, "nodes": 1, "flexible": {"tasks": 4, "nodes_max": 4, "per_task": amount}}
    assert texts("%D %C", job("pending", asked=spec)) == ["1 8"]
    layout = [
        {"node": node, "tasks": tasks, "cpu_milli": 2000 * tasks, "memory_bytes": tasks << 30}
        for node, tasks in (("n1", 3), ("n2", 1))
    ]
    running = job(listed=[task(0, "running") | {"layout": layout}], asked=spec | {"array": array}, home="n1")
    entry = show.job_entry(next(lines(running)), details=True)
    assert "ReqTRES=cpu=8,mem=4G,node=1,billing=8" in entry
    assert "AllocTRES=cpu=8,mem=4G,node=2,billing=8" in entry
    assert "  Nodes=n1 CPU_IDs=0-5 Mem=3072 GRES=" in entry
    assert "  Nodes=n2 CPU_IDs=0-1 Mem=1024 GRES=" in entry


def test_gang_is_one_line_with_all_its_nodes() -> None:
    gang = job(listed=[task(r, "running", f"n{1 + r // 2}") for r in range(6)], asked={"nodes": 3, "tasks_per_node": 2})
    assert texts("%i %D %N %C", gang) == ["1001 3 n[1-3] 12"]


@pytest.mark.parametrize(
    ("state", "result", "compact", "reason"),
    [
        ("failed", {"exit_code": 3}, "F", "NonZeroExitCode"),
        ("failed", {"timed_out": True}, "TO", "TimeLimit"),
        ("failed", {"oom_killed": True}, "OOM", "OutOfMemory"),
        ("lost", {}, "NF", "NodeDown"),
        ("succeeded", {}, "CD", "None"),
    ],
)
def test_job_result_maps_to_slurm_state(state: str, result: dict[str, Any], compact: str, reason: str) -> None:
    assert texts("%t %r", job(state, listed=[task(0, state, **result)])) == [f"{compact} {reason}"]


def test_widths_truncate_and_pad_and_double_percent_is_dropped() -> None:
    assert texts("%.6i %4j<%2u>", job()) == ["  1001 fit <an>"]
    assert texts("%i%%|%T", job()) == ["1001|RUNNING"]
    long = by_names("JobArrayID:8,StateCompact:.4,Reason", BY_NAME)
    assert list(table(long, lines(job()), header=True)) == [
        "JOBID     STREASON              ",
        "1001       RNone                ",
    ]
    separated = by_names("JobID:<>,Name:.<>,State:4<>", BY_NAME)
    assert list(table(separated, lines(job(asked={"title": "x" * 30})), header=False)) == [f"1001<>{'x' * 30}<>RUNN<>"]
    for invalid in ("nothing", "%1"):
        with pytest.raises(OptionError):
            by_letters(invalid, BY_LETTER)


def test_format_is_interpreted_once_for_all_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    used = []
    layout = Field.layout
    monkeypatch.setattr(Field, "layout", lambda field, **options: used.append(field) or layout(field, **options))
    jobs = [job(id=number, name="%s%d") for number in range(1000)]
    assert texts("%.4i %j 100%", *jobs) == [f"{number:4} %s%d 100%" for number in range(1000)]
    assert len(used) == 2


def test_unknown_column_is_reported_and_omitted(capsys: pytest.CaptureFixture[str]) -> None:
    (field,) = by_names("Colour,JobID", BY_NAME)
    assert field.column.header == "JOBID"
    assert list(table([field], lines(job()), header=False)) == ["1001".ljust(20)]
    assert "Invalid job format specification: Colour" in capsys.readouterr().err


def test_sacct_reports_script_usage_in_batch_step() -> None:
    ended = job("succeeded", listed=[task(0, "succeeded", memory_peak_bytes=5 << 20)], ended_unix_s=1061.5)
    ended["asked"]["directory"] = "/home/ana"
    columns = fields("JobID,State,ExitCode,ElapsedRaw,MaxRSS,TotalCPU,ReqMem")
    rows = [[column.column.value(record) for column in columns] for record in records([ended], lambda _: ())]
    assert rows == [
        ["1001", "COMPLETED", "0:0", "61", "", "00:02.500", "2G"],
        ["1001.batch", "COMPLETED", "0:0", "61", "5120K", "00:02.500", ""],
    ]
    (used,) = fields("TRESUsageInTot")
    assert [used.column.value(record) for record in records([ended], lambda _: ())] == ["", "cpu=00:00:02,mem=5120K"]
    assert len(fields("all")) == len(COLUMNS)
    with pytest.raises(OptionError, match="Invalid field requested"):
        fields("JobID,Colour")


def test_timestamps_follow_slurm_time_format(monkeypatch: pytest.MonkeyPatch) -> None:
    for form, expected in (
        ("%s", "1000"),
        ("standard", format_timestamp(1000)),
        ("relative", time.strftime("%-d %b %Y", time.localtime(1000))),
    ):
        monkeypatch.setenv("SLURM_TIME_FORMAT", form)
        (start,) = fields("Start")
        assert texts("%S", job(listed=[task(0, "running")])) == [expected]
        assert [start.column.value(record) for record in records([job(listed=[task(0, "running")])], None)] == [
            expected
        ]


def test_memory_is_printed_in_requested_unit() -> None:
    assert [in_unit("5120K", unit) for unit in "KMG"] == ["5120K", "5M", "0.00G"]
    (of_job,) = fields("ReqMem", "K")
    assert of_job.column.value(next(records([job()], None))) == f"{2 << 20}K"
    (of_job,) = fields("ReqTRES", "M")
    assert of_job.column.value(next(records([job()], None))) == "billing=2,cpu=2,mem=2048M,node=1"


def test_job_is_listed_by_its_original_name() -> None:
    assert texts("%j %k", job(asked={"title": "fit of a/b", "comment": "c"})) == ["fit of a/b c"]


def test_jobs_are_sorted_as_requested() -> None:
    """Scripts rely on the order, for example to cancel the first job that is listed."""
    jobs = [{**job("pending"), "id": 1000 * n + 1, "submitted_unix_s": 900.0 + n % 11} for n in (2, 10, 9)]
    listed = [line for job in jobs for line in lines(job)]

    def ids(order: str) -> list[int]:
        return [line.job["id"] // 1000 for line in sort_items(listed, order, BY_LETTER, SORT_KEYS)]

    assert [ids("i"), ids("-i"), ids("+V"), ids("u,-V")] == [[2, 9, 10], [10, 9, 2], [2, 9, 10], [10, 9, 2]]
    with pytest.raises(OptionError, match="Invalid sort"):
        ids("i,!")


def test_job_killed_by_signal_has_no_exit_code() -> None:
    killed = job("failed", listed=[task(0, "failed", exit_code=143, signal=15)])
    assert [line.exit_code for line in lines(killed)] == ["0:15"]
    cancelled = job("cancelled", listed=[task(0, "cancelled", exit_code=143, signal=15)])
    assert [(line.exit_code, line.step_exit_code) for line in lines(cancelled)] == [("0:0", "0:15")]


def test_every_column_has_value_for_pending_and_finished_jobs() -> None:
    for document in (job("pending", waits_for="hold", started_unix_s=0.0), job("failed", listed=[task(0, "failed")])):
        (line,) = lines(document)
        assert all(isinstance(column.value(line), str) for column in BY_LETTER.values())
        for record in records([document], lambda _: ()):
            assert all(isinstance(column.value(record), str) for column, _ in COLUMNS.values())


def test_states_are_parsed_by_long_and_short_names() -> None:
    assert read_states(["pd", "RUNNING"]) == {"PENDING", "RUNNING"}
    assert "TIMEOUT" in read_states(["all"])
    with pytest.raises(ValueError, match="gone"):
        read_states(["gone"])


def node(name: str, committed: int, **more: Any) -> dict[str, Any]:
    capacity = {"cpu_milli": 4000, "memory_bytes": 8 << 30}
    usual = {"state": "alive", "accepting": True, "containers": 0, "labels": {"rack": name}, "permitted": {"cpu": 1.0}}
    return {"name": name, "allocatable": capacity, "committed": {"cpu_milli": committed}, **usual, **more}


def sinfo(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *words: str) -> list[str]:
    fast = {"kind": "partition", "name": "fast", "constraints": ["rack in (n1, n2)"], "default": False, "open": True}
    fast |= {"time_limit_max_s": 60, "time_limit_default_s": None}
    nodes = [node("n1", 500), node("n2", 0), node("n3", 4000)]
    monkeypatch.setattr(AgentClient, "get", lambda self, path: nodes if path == "/v1/nodes" else [fast])
    assert sinfo_main(["-h", *words]) == 0
    return capsys.readouterr().out.splitlines()


def test_sinfo_groups_identical_nodes_on_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert sinfo(monkeypatch, capsys, "-o", "%A/%D/%C") == ["2/1/3/5/7/0/12"]
    assert sinfo(monkeypatch, capsys, "-o", "%R %D %N") == ["all 3 n[1-3]", "fast 2 n[1-2]"]
    assert sinfo(monkeypatch, capsys, "-o", "%t %N") == ["mix n1", "alloc n3", "idle n2"]
    assert sinfo(monkeypatch, capsys, "-N", "-p", "all", "-o", "%N %t") == ["n1 mix", "n2 idle", "n3 alloc"]


def test_scontrol_prints_values_where_scripts_expect_them() -> None:
    array = job(home="n1", asked={"array": "0-9"}, listed=[task(3, "running")])
    lines_of_job = show.text(show.job_entry(next(lines(array))), one_line=False).splitlines()
    assert lines_of_job[0] == f"JobId={element_number(1001, 3)} ArrayJobId=1001 ArrayTaskId=3 JobName=fit"
    assert any(
        line.startswith("   RunTime=") and line.endswith(" TimeLimit=01:00:00 TimeMin=N/A") for line in lines_of_job
    )
    assert show.text(show.job_entry(next(lines(job(home="n1")))), one_line=True).count("\n") == 0


def test_nodes_have_slurm_states_and_partitions_list_their_nodes() -> None:
    nodes = [
        node("n1", 0),
        node("n2", 500),
        node("n3", 4000),
        node("n4", 0, accepting=False),
        node("n5", 0, state="failed"),
    ]
    assert [node_state(node) for node in nodes] == ["idle", "mixed", "allocated", "drained", "down"]
    (everything,) = partitions(nodes, [])
    assert (everything.name, everything.default, len(everything.nodes)) == ("all", True, 5)
    set_ones = {"kind": "partition", "name": "fast", "constraints": ["rack in (n2, n3)"], "default": True, "open": True}
    (fast,) = partitions(nodes, [{**set_ones, "time_limit_max_s": 60, "time_limit_default_s": None}])
    assert [node["name"] for node in fast.nodes] == ["n2", "n3"]
    urgent = {**set_ones, "time_limit_max_s": 60, "time_limit_default_s": None, "tier": 9}
    (fast,) = partitions(nodes, [urgent, {"kind": "preemption", "mode": "freeze", "grace_s": 120.0}])
    assert {"PriorityTier=10", "PreemptMode=SUSPEND", "GraceTime=120"} <= set(" ".join(partition_entry(fast)).split())


def test_user_text_cannot_forge_lines_or_move_cursor() -> None:
    spec = {"title": "fit\x1b[2J", "comment": "mine\nJobId=7 JobState=FAILED"}
    assert texts("%j|%k", job(asked=spec)) == ["fit\\x1b[2J|mine\\nJobId=7 JobState=FAILED"]
    (line,) = lines(job(asked=spec, home="n1"))
    shown = show.text(show.job_entry(line), one_line=False)
    assert "\x1b" not in shown
    assert [
        output_line.split()[0] for output_line in shown.splitlines() if output_line.split()[0].startswith("JobId=")
    ] == ["JobId=1001"]


def test_array_element_ids_are_safe_for_json_parsers() -> None:
    """As in Slurm, a started element has the ID that its home node assigned, and pending elements have the array's
    ID.
    """
    listed = [task(0, "succeeded") | {"job_id": 2001}, task(2, "running") | {"job_id": 1001}]
    array = job(asked={"array": "0-9", "directory": "/"}, listed=listed, untried={"waiting": "3-9"}, untouched=[3, 9])
    elements = list(lines(array))
    shown = [job for job in json.loads(jobs_document(elements))["jobs"] if not job["array_task_string"]]
    ids = {element["array_task_id"]["number"]: element["job_id"] for element in shown}
    assert ids == {0: 2001, 2: 1001}
    assert [COLUMNS["jobidraw"][0].of(record) for record in records([array], lambda _: [])] == [
        "1001", "2001", "2001.batch", "1001", "1001.batch",
    ]  # fmt: skip
    named = [(2001, ()), (1001, ((4, 5),)), (7, ())]
    assert ResolvedIds([array]).current_runs(*named) == [(1001, ((0, 0),)), (1001, ((4, 5),)), (7, ())]


def test_array_element_from_earlier_release_keeps_its_number() -> None:
    (line,) = lines(job(asked={"array": "0-9"}, listed=[task(3, "running")]))
    assert parse_job(str(line.number)) == (1001, ((3, 3),))


def test_columns_use_requested_separator() -> None:
    """Open OnDemand separates columns with a control character."""
    fields = by_names("JobID:\x1f,StateCompact:|", BY_NAME)
    assert list(table(fields, lines(job()), header=False)) == ["1001\x1fR|"]
    (head, row) = table(by_letters("%all", BY_LETTER), lines(job()), header=True)
    assert len(head.split("|")) == len(row.split("|")) == len(BY_LETTER)


def test_node_shows_allocated_gpus() -> None:
    taken = {"cpu_milli": 1000, "memory_bytes": 1 << 30, "extra": {"gpu": 1}}
    text = show.text(show.node_entry(node("n1", 0) | {"committed": taken}, []), one_line=True)
    assert " AllocTRES=cpu=1,mem=1G,gres/gpu=1 " in f"{text} "


def test_details_show_jobs_resources_per_node() -> None:
    (line,) = lines(job(home="n1", listed=[task(0, "running")]))
    assert "Nodes=n1 CPU_IDs=0-1 Mem=2048 GRES=" in show.text(show.job_entry(line, details=True), one_line=True)
    assert "CPU_IDs" not in show.text(show.job_entry(line), one_line=True)


def test_pending_jobs_show_start_time_expected_by_queue(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now = time.time()
    waiting = [
        job("pending", id=id_, started_unix_s=0.0, home="n1", waits_for=reason, asked={"begin_unix_s": begin})
        for id_, reason, begin in ((1001, "resources", 0), (2001, "priority", 0), (3001, "begin", now + 5000))
    ]
    queue = {"jobs": [{"job": 1001, "start_in_s": 1000.0}, {"job": 2001, "start_in_s": None}]}
    for method in ("jobs", "with_colleagues"):
        monkeypatch.setattr(AgentClient, method, lambda self, **_: [dict(document) for document in waiting])
    responses = {"/v1/queue": queue, "/v1/queue/starts?ids=2001": {"status": "off", "jobs": []}}
    monkeypatch.setattr(AgentClient, "get_once", lambda self, request: responses[request.target])
    monkeypatch.setenv("SLURM_TIME_FORMAT", "%s")
    assert squeue_main(["--start", "-h", "-o", "%i %S %e"]) == 0
    times_by_job = dict(line.split(" ", 1) for line in capsys.readouterr().out.splitlines())
    start, end = map(int, times_by_job["1001"].split())
    assert 0 <= start - int(now + 1000) <= 60
    assert end - start == 3600
    assert times_by_job["2001"] == "N/A N/A"
    assert times_by_job["3001"] == f"{int(now + 5000)} {int(now + 8600)}"
    assert scontrol_main(["-o", "show", "job"]) == 0
    starts = re.findall(r" StartTime=(\S+) ", capsys.readouterr().out)
    assert (starts[0].isdecimal(), starts[1]) == (True, "Unknown")


def test_seff_shows_exit_code_of_first_failed_array_element(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    released = {"last_lines": "can't write the output file"}
    for ended, expected in (({"exit_code": 3}, "3"), ({"signal": 15}, "0:15"), (released, "0:53")):
        tasks = [task(0, "succeeded"), task(1, "failed", memory_peak_bytes=1, **ended)]
        tasks[0]["result"]["memory_peak_bytes"] = 1
        array = job("failed", listed=tasks, asked={"array": "0-1"})
        monkeypatch.setattr(AgentClient, "jobs", lambda _, array=array, **__: [array])
        assert seff_main(["1001"]) == 0
        assert f"State: FAILED (exit code {expected})" in capsys.readouterr().out.splitlines()


def test_sacct_subtracts_128_from_script_exit_code_like_slurm() -> None:
    (column,) = fields("ExitCode")
    for ended, expected in (({"exit_code": 255}, "127:0"), ({"signal": 11}, "11:0"), ({"signal": 9}, "0:9")):
        script = job("failed", listed=[task(0, "failed", **ended)], asked={"directory": "/home/ana"})
        script_records = records([script], lambda _: ())
        assert [column.column.value(record) for record in script_records] == [expected, expected]


def test_crash_of_the_script_differs_from_that_of_its_last_program() -> None:
    """The expected values are those of Slurm 22.05."""
    for signal, expected in ((None, "FAILED 11:0 FAILED 11:0"), (11, "FAILED 0:11 CANCELLED 0:11")):
        crashed = task(0, "failed", exit_code=139, signal=signal, billing_weights={})
        script = job("failed", listed=[crashed], asked={"directory": "/home/ana"})
        cells = [
            field.column.value(row) for row in records([script], lambda _: ()) for field in fields("State,ExitCode")
        ]
        assert " ".join(cells) == expected


def test_job_cancelled_before_start_ends_at_cancellation_time() -> None:
    (end,) = fields("End")
    array = job("cancelled", started_unix_s=0.0, untried={"cancelled": "0-9"}, asked={"array": "0-9"})
    for document in (job("cancelled", started_unix_s=0.0), array):
        (record,) = records([document | {"ended_unix_s": 1061.0}], None)
        assert (end.column.value(record), record.line.run_s()) == (format_timestamp(1061.0), 0.0)


def test_capability_labels_are_not_features():
    capability_labels = (*requirements.MEASURED_LABELS, *requirements.MISSING_GRANTS, "ranges", "limits", "max.disk")
    assert features({"labels": {**dict.fromkeys(capability_labels, "yes"), "ssd": ""}}) == "ssd"


@pytest.mark.parametrize("nodes", [1, 2])
def test_requeued_job_is_timed_from_its_latest_attempt(nodes: int) -> None:
    previous = [{"attempt": 1, "node": "n1", "reason": "requeued", "result": RESULT}]
    latest = {"attempt": 2, "started_unix_s": 2000.0, "previous": previous}
    ended = {"started_unix_s": 2000.0, "ended_unix_s": 2030.0, "timed_out": False, "oom_killed": False}
    members = [task(rank, "succeeded", f"n{rank}", **ended) | latest for rank in range(nodes)]
    requeued = job("succeeded", listed=members, ended_unix_s=2030.0, asked={"nodes": nodes})
    assert texts("%M %L", requeued) == ["0:30 59:30"]
    assert "Run time 00:00:30," in subject(Occasion.END, requeued)


@pytest.mark.parametrize(
    ("states", "after_any", "shown"),
    [
        (["pending", "pending"], True, "afterok:1_2(unfulfilled)?afterok:2(unfulfilled)"),
        (["failed", "pending"], True, "afterok:1_2(failed)?afterok:2(unfulfilled)"),
        (["failed", "satisfied"], True, "(null)"),
        (["satisfied", "pending"], False, "afterok:2(unfulfilled)"),
        (["pending", "failed"], False, "afterok:1_2(unfulfilled),afterok:2(failed)"),
        (["satisfied", "satisfied"], False, "(null)"),
        ([], False, "afterok:1_2(unfulfilled),afterok:2(unfulfilled)"),
    ],
)
def test_only_remaining_dependencies_are_listed(states: list[str], after_any: bool, shown: str) -> None:
    spec = {"after": ["afterok:1_2", "afterok:2"], "after_any": after_any}
    assert texts("%E", job("pending", asked=spec, dependency_states=states)) == [shown]


def test_failed_node_is_not_responding_unless_it_has_another_reason() -> None:
    nodes = [node("n1", 0), node("n2", 0, state="failed"), node("n3", 0, state="failed", closed_for="bad disk")]
    assert [node_reason(node) for node in nodes] == ["", "Not responding", "bad disk"]


@pytest.mark.parametrize(("by", "uid"), [("", 1000), ("daemon", 1), ("token-only-operator", 0)])
def test_sacct_shows_uid_of_canceller(by: str, uid: int) -> None:
    (line,) = lines(job("cancelled", listed=[task(0, "cancelled")], cancelled_by=by))
    assert "".join(table(fields("state%30"), [AccountingRecord(line)], header=False)).strip() == f"CANCELLED by {uid}"


def test_array_elements_held_by_operator_have_their_own_reason() -> None:
    requeued = task(0, "pending") | {"reason": "held"}
    array = job(listed=[requeued], untried={"held": "3-6"}, operator_holds="0,5-6", asked={"array": "0-9"})
    assert texts("%i %r", array) == ["1001_[3-4] JobHeldUser", "1001_[5-6] JobHeldAdmin", "1001_0 JobHeldAdmin"]


def test_free_cores_of_draining_node_are_not_idle(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [node("n1", 1000, accepting=False), node("n2", 0)]
    monkeypatch.setattr(AgentClient, "get", lambda self, path: nodes if path == "/v1/nodes" else [])
    assert sinfo_main(["-h", "-o", "%C"]) == 0
    assert capsys.readouterr().out == "1/4/3/8\n"


def test_core_time_follows_each_member_and_the_terms_of_each_attempt() -> None:
    def ran(index, seconds, **more):
        return task(index, "succeeded", f"n{index}", started_unix_s=1000.0, ended_unix_s=1000.0 + seconds, **more)

    def row(listed, **asked):
        return next(lines(job("succeeded", ended_unix_s=1010.0, listed=listed, asked={"cpu_milli": 1000, **asked})))

    assert row([ran(0, 10), ran(1, 2)], nodes=2).cpu_time_s == 12
    mixed = row([ran(0, 10), ran(1, 10)], nodes=2, components=[{"cpu_milli": 1000}, {"cpu_milli": 3000}])
    assert (mixed.core_s, mixed.cpu_time_s) == (40, 40)
    grown = row([ran(0, 10), ran(1, 10, mean_request=[2000, 0], asked={"cpu_milli": 3000})], nodes=2)
    assert (grown.cpus, grown.cpu_time_s) == (4, 30)
    resize = {"cpu_milli": 4000, "memory_bytes": 1, "offset_core_s": -45.0}
    (running,) = lines(job(listed=[task(0, "running") | {"resize": resize}]))
    assert (running.cpus, int(running.run_s()) * 4 - running.cpu_time_s) == (4, pytest.approx(45, abs=4))
    earlier = row([ran(0, 10, asked={"cpu_milli": 3000, "account": "old"})], account="new")
    assert (earlier.cpu_time_s, earlier.asked["account"]) == (30, "old")


def test_home_that_fails_between_pages_does_not_hide_other_jobs(monkeypatch, capsys) -> None:
    def unreachable(*_):
        raise agent_client.ClusterUnreachable("node n1: timed out")

    array = job("running", id=1001, home="n1", listed=[task(0, "running"), task(1, "running")])
    monkeypatch.setattr(agent_client, "TASKS_PER_PAGE", 2)
    monkeypatch.setattr(AgentClient, "_list_whole", lambda *_: [array, job("pending", id=1002, home="n2", listed=[])])
    monkeypatch.setattr(AgentClient, "_job_from", unreachable)
    assert [job["id"] for job in AgentClient().jobs(tasks="all")] == [1001, 1002]
    assert "no response from n1: only 2 tasks of job 1001 are listed" in capsys.readouterr().err
    with pytest.raises(agent_client.ClusterUnreachable):
        AgentClient().jobs(tasks="all", ids="1001")
