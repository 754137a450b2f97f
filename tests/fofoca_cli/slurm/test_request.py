"""Test the conversion of `sbatch` options into a submission's request body."""

import os
import pwd
from typing import Any

import msgspec
import pytest

from fofoca_cli.slurm.commands.program import COMMANDS
from fofoca_cli.slurm.options.directives import script_components
from fofoca_cli.slurm.options.option_parser import OptionError, check_support
from fofoca_cli.slurm.options.request import Submission, environment, job_body
from fofoca_cli.slurm.options.sbatch_options import SBATCH
from node.api.schema.job_schema import read_submission
from node.base.errors import InvalidValue
from node.base.notation.job_components import VARIABLE, component_variables, variables
from node.base.notation.job_syntax import parse_dependencies
from node.base.notation.output_paths import lost_output, missing_directory_warnings
from node.base.notation.task_ranges import element_number
from node.host.public_programs import PROGRAMS
from scheduler.model.task_range import can_use_ranges

TEXT = "#!/bin/sh\n"


def body(*words: str, **fields: Any) -> dict[str, Any]:
    submission = {"text": TEXT, "name": "job.sh", "directory": "/home/ana", **fields}
    return job_body(SBATCH.parse(words, anywhere=True).values, Submission(**submission), has_equal_nodes=True)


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
def test_tasks_are_distributed_to_one_container_per_node(words: str, nodes: int, cpus: int, tasks: int) -> None:
    request = body(*words.split())
    assert request.get("gang", {"nodes": 1})["nodes"] == nodes
    assert (request["cpu_milli"], request["script"]["tasks"]) == (1000 * cpus, tasks)


@pytest.mark.parametrize(("said", "had"), [("/tmp/ana", "/tmp"), ("/dev/shm/x", "/tmp"), ("/scratch/a", "/scratch/a")])
def test_tmpdir_points_to_existing_directory(said: str, had: str) -> None:
    """slurmd falls back to /tmp if it cannot create the submitter's TMPDIR."""
    assert body(environment={"TMPDIR": said})["env"]["TMPDIR"] == had


def test_amounts_and_times_use_slurm_units() -> None:
    request = body("--mem=2G", "--time=1:30:00", "--gres=gpu:a100:2", "--licenses=matlab:2", "--signal=B:USR1@90")
    assert (request["memory_bytes"], request["time_limit_s"]) == (2 << 30, 5400.0)
    assert (request["extra"], request["queueing"]["licences"]) == ({"gpu": 2, "gpu/a100": 2}, {"matlab": 2})
    assert request["life"] == {"warn_signal": "USR1", "warn_s": 90.0, "warn_alone": True}
    assert body("--mem-per-cpu=100", "-c", "3")["memory_bytes"] == 300 << 20
    assert body("-c", "3")["memory_bytes"] == 3 * 512 << 20
    assert "queueing" not in body("-p", "all")
    assert body("-p", "gpu,long")["queueing"] == {"partition": "gpu,long"}


def test_features_follow_slurm_and_unsupported_forms_are_rejected_with_hint() -> None:
    assert body("-C", "sky|lake")["constraints"] == ["sky|lake"]
    assert body("-C", "[sky|lake]")["constraints"] == ["(sky|lake)"]  # one node always matches itself
    assert body("-N", "2", "-C", "[sky|lake]")["gang"] == {"nodes": 2, "within": "sky|lake"}
    with pytest.raises(InvalidValue, match="only one list of single features"):
        body("-N", "2", "-C", "[sky|lake]&[a|b]")
    with pytest.raises(InvalidValue, match="A job has only one kind of node"):
        body("-N", "2", "-C", "sky*2")


def test_heterogeneous_job_gives_each_component_its_own_size() -> None:
    first = {"nodes": "1", "cpus-per-task": "4", "mem": "1G"}
    second = {"nodes": "2", "ntasks": "4", "gres": "gpu:1"}
    request = job_body(first, Submission(text=TEXT, name="job.sh", directory="/home/ana"), [second])
    sizes = [
        (component["nodes"], component["cpu_milli"], component["extra"]) for component in request["gang"]["components"]
    ]
    assert sizes == [(1, 4000, {}), (2, 2000, {"gpu": 1})]
    assert (request["cpu_milli"], request["memory_bytes"], request["script"]["tasks"]) == (2000, 1 << 30, 5)
    env = variables(request["env"][VARIABLE], ["n1", "n2", "n3"], "7")
    assert (env["SLURM_HET_SIZE"], env["SLURM_JOB_NODELIST"], env["SLURM_NTASKS"]) == ("2", "n1", "1")
    assert component_variables(env, 1)["SLURM_JOB_NODELIST"] == env["SLURM_JOB_NODELIST_HET_GROUP_1"] == "n[2-3]"
    with pytest.raises(InvalidValue, match=r"partition: 'gpu' is not valid\. .* Set it on the first component"):
        job_body(first, Submission(text=TEXT, name="job.sh", directory="/"), [{"partition": "gpu"}])


def test_mail_is_sent_only_with_mail_type() -> None:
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
        ("--gres=gpu:3090:1", {"gpu": 1, "gpu/3090": 1}, 1, 512),
        ("--gpus=1g.5gb:2", {"gpu": 2, "gpu/1g.5gb": 2}, 1, 512),
        ("--gres=gpu:1g.5gb", {"gpu": 1, "gpu/1g.5gb": 1}, 1, 512),
        ("--gres=tmpspace:128G,gres:bandwidth:2kb", {"tmpspace": 128 << 30, "bandwidth": 2000}, 1, 512),
        ("--gres=none --mincpus=8 -c2", {}, 8, 4096),
    ],
)
def test_gpus_are_counted_per_node(words: str, extra: dict[str, int], cpus: int, memory_mb: int) -> None:
    request = body(*words.split())
    assert (request.get("extra", {}), request["cpu_milli"], request["memory_bytes"] >> 20) == (
        extra,
        1000 * cpus,
        memory_mb,
    )


def test_exclusive_job_gets_all_node_memory() -> None:
    assert body("--mem=0")["queueing"]["exclusive"] is body("--exclusive")["queueing"]["exclusive"] is True
    assert body("--mem=0")["limit"] == body("--exclusive")["limit"] == {"memory_bytes": 1 << 50}
    assert "limit" not in body("--exclusive", "--mem=4G")


def test_original_job_name_is_preserved_and_zero_time_is_unlimited() -> None:
    request = body("-J", "fit of a/b", "--comment=rule x", "-t", "0")
    assert (request["name"], request["script"]["title"], request["script"]["comment"]) == (
        "fit-of-a-b",
        "fit of a/b",
        "rule x",
    )
    assert "title" not in body("-J", "fit")["script"]
    assert "time_limit_s" not in request


def test_host_network_is_used_by_default_where_allowed() -> None:
    assert [body(f"--network={word}")["network"] for word in ("host", "bridge", "sn_all")] == ["host", "bridge", "auto"]
    assert body()["network"] == "auto"


def test_node_accepts_generated_request_body() -> None:
    words = (
        "-J a/b -a 0-9%2 -d afterok:1001 -p long -A phys -x n[1-2] -w n7 -C ssd&ib -H -t 5 -o o -e e --open-mode=append"
    )
    spec = read_submission(msgspec.json.encode(body(*words.split(), arguments=("x",), environment={"A": "b"})))
    assert not isinstance(spec, list)
    assert (spec.name, spec.image, dict(spec.env)["A"]) == ("a-b", "host", "b")
    assert spec.script is not None
    assert (spec.script.stdout, spec.script.stderr, spec.script.append) == ("o", "e", True)
    assert len(spec.constraints) == 4


def test_request_body_cannot_set_user() -> None:
    whole = body() | {"user": {"name": "ben", "uid": 1002, "gid": 1002}}
    with pytest.raises(InvalidValue, match="user") as refused:
        read_submission(msgspec.json.encode(whole))
    assert refused.value.field == "user"


def test_variables_of_enclosing_job_are_not_exported() -> None:
    submitter_env = {"A": "1", "B": "2", "SLURM_JOB_ID": "7", "FOFOCA_TOKEN": "secret", "_": "/bin/sbatch"}
    assert environment("ALL", submitter_env) == {"A": "1", "B": "2"}
    assert environment("ALL,C=3", submitter_env) == {"A": "1", "B": "2", "C": "3"}
    assert environment("B,FOFOCA_TOKEN,X=", submitter_env) == {"B": "2", "X": ""}
    assert environment("NONE", submitter_env) == environment("NIL", submitter_env) == {}


def test_users_own_slurm_variables_are_exported_but_not_those_of_a_job_or_step() -> None:
    own = {"SLURM_MPI_TYPE": "pmix", "SLURM_KILL_BAD_EXIT": "1", "SLURM_SITE_SCRATCH": "/scratch"}
    options = {"SLURM_CPU_BIND": "none", "SLURM_HINT": "compute_bound"}
    request = dict.fromkeys(("SLURM_MEM_PER_CPU", "SLURM_CPUS_ON_NODE", "SLURM_NTASKS", "SLURM_GPUS"), "1")
    step = dict.fromkeys(("SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_ARRAY_TASK_ID", "SLURM_NNODES_HET_GROUP_0"), "1")
    step |= {"PMI_FD": "10", "PMIX_NAMESPACE": "fofoca.1"}
    assert environment("ALL", own | options | request) == own | options
    assert environment("ALL", own | options | request | step) == own


def test_dependency_can_name_array_elements() -> None:
    element = str(element_number(1001, 4))
    assert body(f"-d afterany:{element}:1001_8")["queueing"]["after"] == [
        {"kind": "afterany", "job": 1001, "task": task} for task in (4, 8)
    ]
    with pytest.raises(InvalidValue, match="whole array"):
        body("--dependency=aftercorr:1001_4")


def test_options_that_affect_result_are_rejected_and_others_ignored() -> None:
    with pytest.raises(OptionError, match="--uid is not supported: jobs run as the submitting user"):
        check_support(SBATCH.parse(["--uid=0"]), SBATCH)
    (warning,) = check_support(script_components("#!/bin/sh\n#SBATCH --mem-bind=local -n 2\n")[0], SBATCH)
    assert warning.startswith("--mem-bind is ignored")


@pytest.mark.parametrize("words", ["-n x", "--mem=lots", "--time=soon", "--nice=a", "-x n[3-1]"])
def test_invalid_value_is_rejected(words: str) -> None:
    with pytest.raises(InvalidValue):
        body(*words.split())


def test_all_commands_are_available_inside_jobs() -> None:
    assert set(PROGRAMS) == {"fofoca", *COMMANDS}


def test_after_dependency_delay_is_in_minutes() -> None:
    after = [{"kind": "after", "job": 5001, "delay_s": 600.0}]
    assert body("-d after:5001+10")["queueing"]["after"] == after
    assert parse_dependencies("after:5001+600") == {"after": after}, "in seconds for `fofoca submit`"


@pytest.mark.parametrize(
    ("files", "directory", "option"),
    [
        ({"output": ""}, "/tmp/work", "output"),
        ({"output": "/tmp/out"}, "/", "output"),
        ({"output": "o", "error": "/run/x/%j/e"}, "/", "error"),
        ({"output": "/out"}, "/tmp", None),
        ({"output": "logs/out"}, "/tmp/kept", None),
        ({"output": "../out"}, "/tmp/kept", "output"),
    ],
)
def test_output_file_in_a_private_directory_is_lost(files: dict[str, str], directory: str, option: str | None) -> None:
    lost = lost_output(directory, files, kept=["/tmp/kept"])
    assert (lost and lost[0]) == option


def test_missing_output_directory_gets_warning() -> None:
    (warning,) = missing_directory_warnings("/", {"output": "/nowhere/x"})
    assert "--output writes to /nowhere: the job will fail unless this directory exists" in warning
    assert not list(missing_directory_warnings("/", {"output": "slurm-%j.out"}))


@pytest.mark.parametrize(
    ("words", "fits"),
    [("", True), ("--mem=64M -t 5 -c 2 -o %A_%a.out", True), ("--mem=8M", False), ("--no-requeue", False)],
)
def test_ordinary_arrays_can_run_in_ranges(words, fits):
    spec = read_submission(msgspec.json.encode(body("--array=1-1000", *words.split())))
    assert can_use_ranges(spec) is fits


def test_switches_option_has_a_maximum_waiting_time() -> None:
    expected = {"nodes": 2, "within": "switch", "domains_max": 1, "within_wait_s": 90.0}
    assert body("-N", "2", "--switches=1@1:30")["gang"] == expected
    assert body("-N", "2", "--switches=1@0")["gang"] == {"nodes": 2, "prefer_within": "switch"}


def test_umask_of_zero_is_submitted() -> None:
    assert body(umask=0)["script"]["umask"] == 0
