"""The PMI server connects a step's tasks, and stops them only if their MPI program cannot finish.

A step on several nodes consists of several launchers on this machine, and a relay on loopback.
"""

import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from fofoca_cli.slurm.options.sbatch_options import SRUN
from fofoca_cli.slurm.options.steps import StepRequest, encode_launch_spec
from node.containers.runtime import steps
from tests.fofoca_cli.slurm.launcher import MPI_SOURCE, Job
from tests.sanitizers import SanitizedProgram

pytestmark = pytest.mark.skipif(
    not (shutil.which("mpicc.openmpi") and shutil.which("mpicc.mpich")),
    reason="needs MPI; run `tools/prepare-host test`",
)

PMI2_CLIENT = r"""
import os, socket
stream = socket.socket(fileno=int(os.environ["PMI_FD"])).makefile("rwb", buffering=0)
stream.write(b"cmd=init pmi_version=2 pmi_subversion=0\n")
assert b"pmi_version=2" in stream.readline()
def call(text):
    stream.write(f"{len(text) + 5:<6}cmd={text};".encode())
    response = stream.read(int(stream.read(6))).decode()
    assert response.startswith(f"cmd={text.split(';')[0]}-response;") and response.endswith(";rc=0;"), response
    return response.removesuffix(";rc=0;").partition("-response;")[2].removeprefix("found=TRUE;value=")
rank = int(os.environ["PMI_RANK"])
assert f"rank={rank};size=3" in call("fullinit")
call(f"kvs-put;key=k{rank};value=a;;b {rank}")
call("kvs-fence")
if os.environ["SLURM_LOCALID"] == "0":
    call(f"info-putnodeattr;key=leader;value={rank}")
requests = (f"kvs-get;key=k{(rank + 1) % 3}", "kvs-get;key=none", "info-getjobattr;key=PMI_process_mapping")
print(rank, *map(call, requests), call("info-getnodeattr;key=leader;wait=TRUE"))
call("finalize")
"""


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> SanitizedProgram:
    directory = tmp_path_factory.mktemp("pmi")
    for library in ("openmpi", "mpich"):
        subprocess.run([f"mpicc.{library}", "-o", directory / library, MPI_SOURCE], check=True)
    client = ["cc", "-o", directory / "pmix_client", MPI_SOURCE.with_name("pmix_client.c"), *steps.PMIX_FLAGS]
    subprocess.run(client, check=True)
    return SanitizedProgram(steps.PMI_SERVER, directory, *steps.PMIX_FLAGS)


@pytest.fixture(autouse=True)
def server(built: SanitizedProgram, job: Job):
    path = job.program.with_name(steps.PMI_PROGRAM)
    path.symlink_to(built.path)
    (job.directory / "tmp").mkdir()
    job.environment["PATH"] += f":{built.path.parent}"
    job.environment |= {"TMPDIR": str(job.directory / "tmp"), "SLURM_JOBID": "7", "SLURM_NODELIST": "n1"}
    yield path
    path.unlink(missing_ok=True)
    built.assert_no_reports()
    assert not list(job.directory.glob("tmp/fofoca-pmi*"))


@pytest.fixture
def relay(server: Path):
    """Yield the relay's key and port."""
    with subprocess.Popen([server, "--relay"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process.stdout.readline().split()


def run_on_two_nodes(
    job: Job, relay: list[str], *words: str, first_rank: int = 0, turns: tuple[int, ...] = (0, 1, 0)
) -> list[tuple[int, list[str], str]]:
    """Run a step. `turns` has the node of each rank."""
    key, port = relay
    ranks = [",".join(str(rank) for rank, turn in enumerate(turns, first_rank) if turn == node) for node in range(2)]
    servers = f"{key} 127.0.0.1 {port} n1 {ranks[0]} n2 {ranks[1]}"
    request = StepRequest(tasks=len(turns), node_count=2, cyclic=True, turns=turns, first_rank=first_rank)
    parts = []
    for node in range(2):
        job.environment["SLURMD_NODENAME"] = f"n{node + 1}"
        parts.append(part := job.start("--part"))
        spec = encode_launch_spec(SRUN.parse(words), request, 0, node, job.environment, ".", pmi_servers=servers)
        part.stdin.write(spec.decode())
        part.stdin.flush()
    outputs = [part.communicate(timeout=30) for part in parts]
    return [(part.returncode, sorted(out.splitlines()), err) for part, (out, err) in zip(parts, outputs, strict=True)]


@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_program_forms_one_communicator_without_an_option(job: Job, library: str) -> None:
    assert job("-n2", "env", library)[:2] == (0, ["0 of 2, 2 here, sum 1", "1 of 2, 2 here, sum 1"])
    assert job("-n1", "--mpi=pmix", library)[:2] == (0, ["0 of 1, 1 here, sum 0"])


@pytest.mark.parametrize("library", ["openmpi", "mpich"])
@pytest.mark.parametrize(
    ("mode", "code", "reason"),
    [
        ("abort", 7, "called MPI_Abort"),
        ("crash", 137, "without calling MPI_Fin"),
        ("exit", 1, "without calling MPI_Fin"),
    ],
)
def test_failed_rank_stops_the_others(job: Job, library: str, mode: str, code: int, reason: str) -> None:
    actual_code, _, errors = job("-n2", library, mode)
    assert actual_code == code
    assert reason in errors


def test_rank_that_exits_after_a_termination_signal_lets_the_others_save(job: Job) -> None:
    step = job.start("--mpi=pmi2", "-n2", "sh", "-c", "exec mpich $([ $PMI_RANK = 0 ] && echo save || echo wait)")
    assert all(step.stdout.readline() for _ in range(2))
    step.send_signal(signal.SIGTERM)
    assert step.stdout.readline() == "saved after 1 signal\n"
    subprocess.run([job.program, "--signal", "0", str(signal.SIGKILL.value)], check=True)
    step.wait()


def test_abort_decides_the_exit_code_even_if_all_tasks_succeed(job: Job, relay: list[str]) -> None:
    script = (
        'ask() { echo "cmd=$1" >&$PMI_FD; }; ask init; read -u $PMI_FD; [ $PMI_RANK != 1 ] || ask "abort exitcode=7"'
    )
    first, second = run_on_two_nodes(job, relay, "bash", "-c", f"{script}; sleep 0.2")
    assert (first[0], second[0]) == (7, 7)
    assert job("--mpi=pmi2", "-n2", "bash", "-c", script)[0] in (1, 7)  # Task 0 can exit before the abort.


def test_rank_that_outlives_its_wrapper_keeps_the_server(job: Job) -> None:
    step = job.start("--mpi=pmix", "-n2", "bash", "-c", "openmpi save; exit")
    assert all(step.stdout.readline() for _ in range(2))
    step.send_signal(signal.SIGTERM)
    assert step.communicate(timeout=30)[0] == "saved after 1 signal\n" * 2


def test_tasks_without_mpi_do_not_depend_on_each_other(job: Job) -> None:
    script = "[ $SLURM_PROCID = 0 ] && exit 3; sleep 1; echo $OMPI_COMM_WORLD_LOCAL_RANK $(cat)"
    assert job("-n2", "sh", "-c", script, text="input")[:2] == (3, ["1 input"])


def test_tasks_without_mpi_need_no_temporary_files_and_can_leave_children(job: Job) -> None:
    assert job("-n2", "sh", "-c", "ls -A $TMPDIR; sleep 3 <&- >&- 2>&- &") == (0, [], "")


def test_server_starts_under_a_file_size_limit(job: Job) -> None:
    assert job("sh", "-c", f"ulimit -f 0; {job.program} -n2 printenv PMI_SIZE") == (0, ["2", "2"], "")


def test_single_task_and_type_none_get_no_server_even_inside_another_step(job: Job) -> None:
    for options in (["-n1"], ["-n2", "--mpi=none"]):
        assert job(*options, "printenv", "PMI_FD", "PMIX_RANK")[:2] == (1, [])
        code, lines, _ = job("-n2", str(job.program), *options, "mpich")
        assert (code, set(lines)) == (0, {"0 of 1, 1 here, sum 0"})


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ("-n2", ["2", "2"]),
        ("-n2 --mpi=openmpi", ["2", "2"]),
        ("--mpi=pmi2", ["1"]),
        ("-n1", []),
        ("-n2 --mpi=none", []),
    ],
)
def test_python_srun_gives_the_same_steps_a_server(job: Job, options: str, sizes: list[str]) -> None:
    assert job("--open-mode=truncate", *options.split(), "printenv", "PMI_SIZE")[1] == sizes


def test_only_a_type_selects_a_launcher(job: Job, server: Path) -> None:
    launcher = job.directory / "mpirun"
    launcher.write_text("#!/bin/sh\necho launcher\n")
    launcher.chmod(0o755)
    job.environment |= {"PATH": f"{job.directory}:{job.environment['PATH']}", "SRUN_USE_MPIRUN": "1"}
    assert job("--mpi=pmix", "-n2", "true")[1] == ["launcher"]
    assert "execve(): missing" in job("--mpi=pmix", "-n2", "missing")[2]
    server.unlink()
    assert "no PMI server" in job("--open-mode=truncate", "-n2", "mpich")[2]


def test_single_task_runs_without_an_installed_server(job: Job, server: Path) -> None:
    server.unlink()
    assert job("mpich")[:2] == (0, ["0 of 1, 1 here, sum 0"])


@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_ranks_without_an_installed_server_fail_instead_of_running_alone(job: Job, server: Path, library: str) -> None:
    server.unlink()
    code, lines, errors = job("-n2", library)
    assert (code, lines) == (1, [])
    assert "this step has no PMI server" in errors


def test_other_tasks_need_no_installed_server_and_ignore_foreign_connections(job: Job, server: Path) -> None:
    server.unlink()
    assert job("-n2", "bash", "-c", "echo hello >/dev/tcp/${PMI_PORT/://}; sleep 0.2") == (0, [], "")


def test_server_that_cannot_start_its_library_fails_the_step(job: Job) -> None:
    code, lines, errors = job("-n2", "sh", "-c", "rm -rf $TMPDIR; pmix_client direct")
    assert (code, lines) == (1, [])
    assert "cannot create a directory in TMPDIR" in errors


@pytest.mark.parametrize("fence", ["direct", "partial"])
def test_pmix_values_reach_other_nodes_without_a_full_exchange(job: Job, relay: list[str], fence: str) -> None:
    first, second = run_on_two_nodes(job, relay, "pmix_client", fence)
    assert first == (0, ["0 read 101", "2 read 101"], "")
    assert second == (0, ["1 read 100", "1 read 102"], "")


def test_request_for_the_data_of_a_finished_node_fails(job: Job, relay: list[str]) -> None:
    first, second = run_on_two_nodes(job, relay, "pmix_client", "late")
    assert (first, second) == ((0, ["0 read NOT-FOUND", "2 read NOT-FOUND"], ""), (0, [], ""))


def test_mpi_ranks_omit_those_of_a_component_without_mpi(job: Job, relay: list[str]) -> None:
    first, second = run_on_two_nodes(job, relay, "sh", "-c", "echo $SLURM_PROCID $PMIX_RANK $PMI_SIZE", first_rank=4)
    assert (first[1], second[1]) == (["4 0 3", "6 2 3"], ["5 1 3"])


def test_abort_with_code_zero_fails_the_step(job: Job) -> None:
    script = 'echo cmd=init >&$PMI_FD; read -u $PMI_FD; echo "cmd=abort exitcode=0" >&$PMI_FD'
    assert job("--mpi=pmi2", "bash", "-c", script)[0] == 1


def test_pmi2_values_reach_other_nodes(job: Job, relay: list[str]) -> None:
    first, second = run_on_two_nodes(job, relay, sys.executable, "-c", PMI2_CLIENT)
    common = "found=FALSE (vector,(0,2,1),(0,1,1))"
    assert first == (0, [f"0 a;;b 1 {common} 0", f"2 a;;b 0 {common} 0"], "")
    assert second == (0, [f"1 a;;b 2 {common} 1"], "")


def test_process_mapping_includes_a_last_node_with_fewer_ranks(job: Job, relay: list[str]) -> None:
    _, (_, lines, _) = run_on_two_nodes(job, relay, sys.executable, "-c", PMI2_CLIENT, turns=(0, 0, 1))
    assert lines == ["2 a;;b 0 found=FALSE (vector,(0,1,2),(1,1,1)) 2"]


def test_task_that_never_joins_stops_the_ranks_of_other_nodes(job: Job, relay: list[str]) -> None:
    first, second = run_on_two_nodes(job, relay, "sh", "-c", "[ $PMI_RANK = 1 ] && exit 4; exec mpich")
    assert (first[0], second[0]) == (4, 4)
    assert "task 1 exited without calling MPI_Init" in first[2]


def test_relay_refuses_a_wrong_key(job: Job, relay: list[str]) -> None:
    key, port = relay
    with socket.create_connection(("127.0.0.1", int(port)), timeout=10) as client:
        client.sendall(key[:-1].encode() + b"x")
        assert client.recv(1) == b""


def test_only_mpi_programs_need_the_relay(job: Job, relay: list[str]) -> None:
    refused = ["0" * len(relay[0]), relay[1]]
    assert run_on_two_nodes(job, refused, "sleep", "1") == [(0, [], "")] * 2
    for code, _, errors in run_on_two_nodes(job, refused, "mpich"):
        assert code == 1
        assert "MPI needs TCP connections" in errors
