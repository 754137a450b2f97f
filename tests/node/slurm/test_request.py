"""What `sbatch` is told, as the body of a submission."""

from __future__ import annotations

import os
import pwd
import re
from typing import Any

import msgspec
import pytest

from node.api.schema.job_schema import read_submission
from node.base.errors import InvalidValue
from node.base.host.public_programs import PROGRAMS
from node.base.notation.job_components import VARIABLE, of_component, variables
from node.base.notation.job_syntax import parse_dependencies
from node.base.notation.task_ranges import element_number
from node.slurm.commands.program import COMMANDS
from node.slurm.directives import script_components
from node.slurm.option_parser import OptionError, refuse
from node.slurm.request import Submission, doubts, environment, job_body
from node.slurm.sbatch_options import SBATCH
from node.slurm.sizes import nodes_for
from scheduler.model.task_range import fits_ranges

TEXT = "#!/bin/sh\n"


def body(*words: str, **fields: Any) -> dict[str, Any]:
    submission = {"text": TEXT, "name": "job.sh", "directory": "/home/ana", **fields}
    return job_body(SBATCH.parse(words, anywhere=True).values, Submission(**submission))


@pytest.mark.parametrize(
    ("words", "nodes", "cpus", "tasks"),
    [
        ("", 1, 1, 1),
        ("-n 8", 1, 8, 8),
        ("-n 8 -c 2", 1, 16, 8),
        ("-N 2 -n 8", 2, 4, 8),
        ("-N 2 -n 5", 2, 3, 5),
        ("-N 4 --ntasks-per-node=3", 4, 3, 12),
        ("-n 8 --ntasks-per-node=4", 2, 4, 8),
        ("-N 2-4 -c 6", 2, 6, 2),
    ],
)
def test_tasks_are_dealt_to_one_container_a_node(words: str, nodes: int, cpus: int, tasks: int) -> None:
    request = body(*words.split())
    assert request.get("gang", {"nodes": 1})["nodes"] == nodes
    assert (request["cpu_milli"], request["script"]["tasks"]) == (1000 * cpus, tasks)


@pytest.mark.parametrize(("said", "had"), [("/tmp/ana", "/tmp"), ("/dev/shm/x", "/tmp"), ("/scratch/a", "/scratch/a")])
def test_a_folder_for_temporary_files_is_there(said: str, had: str) -> None:
    """slurmd takes /tmp where it can't make the submitter's."""
    assert body(environment={"TMPDIR": said})["env"]["TMPDIR"] == had


def test_amounts_and_times_are_slurms() -> None:
    request = body("--mem=2G", "--time=1:30:00", "--gres=gpu:a100:2", "--licenses=matlab:2", "--signal=B:USR1@90")
    assert (request["memory_bytes"], request["time_limit_s"]) == (2 << 30, 5400.0)
    assert (request["extra"], request["queueing"]["licences"]) == ({"gpu": 2, "gpu/a100": 2}, {"matlab": 2})
    assert request["life"] == {"warn_signal": "USR1", "warn_s": 90.0, "warn_alone": True}
    assert body("--mem-per-cpu=100", "-c", "3")["memory_bytes"] == 300 << 20
    assert body("-c", "3")["memory_bytes"] == 3 * 512 << 20
    assert "queueing" not in body("-p", "all")
    assert body("-p", "gpu,long")["queueing"] == {"partition": "gpu"}


def test_features_are_asked_for_as_there_and_what_is_not_offered_is_refused_with_what_is() -> None:
    assert body("-C", "sky|lake")["constraints"] == ["sky|lake"]
    assert body("-C", "[sky|lake]")["constraints"] == ["(sky|lake)"]  # one node shares them with itself
    with pytest.raises(InvalidValue, match=r"constraint: '\[sky\|lake\]' is not valid; .* allow a mix by a\|b"):
        body("-N", "2", "-C", "[sky|lake]")
    with pytest.raises(InvalidValue, match="a job has one kind of nodes"):
        body("-N", "2", "-C", "sky*2")


def test_the_components_of_a_job_have_nodes_as_large_as_the_largest_needs() -> None:
    first, second = {"nodes": "1", "cpus-per-task": "4", "mem": "1G"}, {"nodes": "2", "ntasks": "4", "gres": "gpu:1"}
    request = job_body(first, Submission(text=TEXT, name="job.sh", directory="/home/ana"), [second])
    assert (request["gang"], request["cpu_milli"], request["memory_bytes"]) == ({"nodes": 3}, 4000, 1 << 30)
    assert (request["extra"], request["script"]["tasks"]) == ({"gpu": 1}, 5)
    told = variables(request["env"][VARIABLE], ["n1", "n2", "n3"], "7")
    assert (told["SLURM_HET_SIZE"], told["SLURM_JOB_NODELIST"], told["SLURM_NTASKS"]) == ("2", "n1", "1")
    assert of_component(told, 1)["SLURM_JOB_NODELIST"] == told["SLURM_JOB_NODELIST_HET_GROUP_1"] == "n[2-3]"
    with pytest.raises(InvalidValue, match=r"partition: 'gpu' is not valid; .* nodes are of one kind"):
        job_body(first, Submission(text=TEXT, name="job.sh", directory="/"), [{"partition": "gpu"}])


def test_nobody_is_mailed_unless_a_type_says_of_what() -> None:
    assert body("--mail-type=END,TIME_LIMIT_80", "--mail-user=ana@example.org")["notify"] == {
        "mail": "ana@example.org", "on": ["end"],
    }  # fmt: skip
    assert body("--mail-type=all")["notify"]["mail"] == pwd.getpwuid(os.getuid()).pw_name
    assert "notify" not in body("--mail-user=ana@example.org") | body("--mail-type=NONE")
    with pytest.raises(InvalidValue, match="mail-type"):
        body("--mail-type=SOON")


@pytest.mark.parametrize(
    ("words", "extra", "cpus", "memory_mb"),
    [
        ("--gpus=4 -N2", {"gpu": 2}, 1, 512),
        ("--gpus=a100:3", {"gpu": 3, "gpu/a100": 3}, 1, 512),
        ("--gpus-per-node=2 --cpus-per-gpu=6 --mem-per-gpu=10G", {"gpu": 2}, 12, 20_480),
        ("--gpus-per-task=1 -n4 -N2 -c3", {"gpu": 2}, 6, 3072),
        ("--gres=gpu:t4:1,gres/gpu:a100:2(S:0-1),nvme", {"gpu": 3, "gpu/t4": 1, "gpu/a100": 2, "nvme": 1}, 1, 512),
        ("--tres-per-task=cpu=4,gres/gpu:1 -n2", {"gpu": 2}, 8, 4096),
        ("--gres=gpu:4 --gpus-per-node=4", {"gpu": 4}, 1, 512),
        ("--gpus-per-node=4 --gpus-per-task=1 -n4", {"gpu": 4}, 4, 2048),
        ("--gpus-per-node=2 --ntasks-per-gpu=3", {"gpu": 2}, 6, 3072),
        ("--gres=none --mincpus=8 -c2", {}, 8, 4096),
    ],
)
def test_gpus_are_counted_for_each_node(words: str, extra: dict[str, int], cpus: int, memory_mb: int) -> None:
    request = body(*words.split())
    assert (request.get("extra", {}), request["cpu_milli"], request["memory_bytes"] >> 20) == (
        extra,
        1000 * cpus,
        memory_mb,
    )


def test_who_has_the_node_has_its_memory() -> None:
    assert body("--mem=0")["queueing"]["exclusive"] is body("--exclusive")["queueing"]["exclusive"] is True
    assert body("--mem=0")["limit"] == body("--exclusive")["limit"] == {"memory_bytes": 1 << 50}
    assert "limit" not in body("--exclusive", "--mem=4G")


def test_a_name_is_kept_as_it_was_written_and_no_time_is_no_limit() -> None:
    request = body("-J", "fit of a/b", "--comment=rule x", "-t", "0")
    assert (request["name"], request["script"]["title"], request["script"]["comment"]) == (
        "fit-of-a-b",
        "fit of a/b",
        "rule x",
    )
    assert "title" not in body("-J", "fit")["script"]
    assert "time_limit_s" not in request


def test_the_hosts_network_is_asked_for_where_jobs_may_have_it() -> None:
    assert [body(f"--network={word}")["network"] for word in ("host", "bridge", "sn_all")] == ["host", "bridge", "auto"]
    assert body()["network"] == "auto"


def test_a_node_takes_every_body_that_is_made() -> None:
    words = (
        "-J a/b -a 0-9%2 -d afterok:1001 -p long -A phys -x n[1-2] -w n7 -C ssd&ib -H -t 5 -o o -e e --open-mode=append"
    )
    spec = read_submission(msgspec.json.encode(body(*words.split(), arguments=("x",), environment={"A": "b"})))
    assert not isinstance(spec, list)
    assert (spec.name, spec.image, dict(spec.env)["A"]) == ("a-b", "host", "b")
    assert spec.script is not None
    assert (spec.script.stdout, spec.script.stderr, spec.script.append) == ("o", "e", True)
    assert len(spec.constraints) == 4


def test_who_runs_it_is_not_for_a_body_to_say() -> None:
    whole = body() | {"user": {"name": "ben", "uid": 1002, "gid": 1002}}
    with pytest.raises(InvalidValue, match="user") as refused:
        read_submission(msgspec.json.encode(whole))
    assert refused.value.field == "user"


def test_variables_of_another_job_are_not_passed_on() -> None:
    own = {"A": "1", "B": "2", "SLURM_JOB_ID": "7", "FOFOCA_TOKEN": "secret", "_": "/bin/sbatch"}
    assert environment("ALL", own) == {"A": "1", "B": "2"}
    assert environment("ALL,C=3", own) == {"A": "1", "B": "2", "C": "3"}
    assert environment("B,FOFOCA_TOKEN,X=", own) == {"B": "2", "X": ""}
    assert environment("NONE", own) == environment("NIL", own) == {}


def test_a_dependency_on_elements_of_an_array_waits_for_all_of_it() -> None:
    element = str(element_number(1001, 4))
    assert body(f"-d afterany:{element}:1001_8")["queueing"]["after"] == [{"kind": "afterany", "job": 1001}]
    with pytest.raises(InvalidValue, match="whole job"):
        body("--dependency=afterok:1001_4")


def test_what_would_change_the_result_is_refused_and_the_rest_passed_over() -> None:
    with pytest.raises(OptionError, match="--uid can't be honoured: jobs run as who submits them"):
        refuse(SBATCH.parse(["--uid=0"]), SBATCH)
    (told,) = refuse(script_components("#!/bin/sh\n#SBATCH --hint=nomultithread -n 2\n")[0], SBATCH)
    assert told.startswith("--hint is passed over")


@pytest.mark.parametrize("words", ["-n x", "--mem=lots", "--time=soon", "--nice=a", "-x n[3-1]"])
def test_a_wrong_value_is_named(words: str) -> None:
    with pytest.raises(InvalidValue):
        body(*words.split())


def test_jobs_have_all_commands() -> None:
    assert set(PROGRAMS) == {"fofoca", *COMMANDS}


def test_a_delay_after_another_jobs_start_is_in_minutes_as_there() -> None:
    after = [{"kind": "after", "job": 5001, "delay_s": 600.0}]
    assert body("-d after:5001+10")["queueing"]["after"] == after
    assert parse_dependencies("after:5001+600") == {"after": after}, "in seconds for `fofoca submit`"


def test_tasks_that_one_node_has_no_room_for_go_to_as_many_as_they_need() -> None:
    nodes = [{"cpu_milli": cores * 1000, "memory_bytes": cores << 30, "extra": {"gpu": 4}} for cores in (4, 8)]
    nodes = [{"state": "alive", "allocatable": each} for each in nodes]
    nodes.append({"state": "failed", "allocatable": {"cpu_milli": 64_000}})
    asked = (
        {"ntasks": "20"},
        {"ntasks": "8", "cpus-per-task": "4"},
        {"gpus": "8"},
        {"cpus-per-task": "20"},
        {"ntasks": "8"},
        {"ntasks": "20", "nodes": "2-3"},
        {"ntasks": "20", "nodes": "1-2"},
        {"ntasks": "20", "nodes": "2"},
        {"ntasks": "3", "mem-per-cpu": "3G"},
        {"ntasks": "3", "mem": "9G"},
    )
    assert [nodes_for(each, nodes) for each in asked] == [3, 4, 2, 0, 0, 3, 0, 0, 2, 0]


@pytest.mark.parametrize(
    ("options", "directory", "told"),
    [
        (
            {},
            "/tmp/work",
            "files below /tmp are the job's own .* --output wants to write to /tmp/work, and the job will",
        ),
        ({"output": "/tmp/out"}, "/", "--output wants to write to /tmp, and what is written there goes with it"),
        ({"output": "o", "error": "/run/x/%j/e"}, "/", "files below /run .* --error wants to write to /run/x/%j, "),
        ({"output": "/nowhere/x"}, "/tmp", "unless there is a folder /nowhere when it starts: --output wants"),
    ],
)
def test_output_that_nobody_would_see_is_told_of(options: dict[str, str], directory: str, told: str) -> None:
    (doubt,) = doubts(options, directory)
    assert re.search(told, doubt)
    assert not list(doubts({"output": "slurm-%j.out"}, "/"))


@pytest.mark.parametrize(
    ("words", "fits"),
    [("", True), ("--mem=64M -t 5 -c 2 -o %A_%a.out", True), ("--mem=8M", False), ("--no-requeue", False)],
)
def test_ordinary_arrays_may_be_worked_off_in_ranges(words, fits):
    spec = read_submission(msgspec.json.encode(body("--array=1-1000", *words.split())))
    assert fits_ranges(spec) is fits
