"""The real launcher and command server behave as a command that runs directly."""

import fcntl
import os
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from fofoca_cli.support.exit_codes import OUTCOME_UNKNOWN
from fofoca_cli.support.repeated_commands import REPETITIONS, SLOT_BYTES
from fofoca_cli.support.server.start import SOCKET_PREFIX
from node.containers.runtime import command_launcher, compiler
from node.host import public_programs
from tests.waiting import HANG_S, eventually

SERVER = "probe 'print(server())'"
AUTO = "export FOFOCA_COMMAND_SERVER=auto; "
COUNTED = "probe 'repeated_commands.GAP_S = 600; print(server())'; "
"""A command that counts as a repetition however busy the machine is."""


class Commands:
    """An installation with its own table of servers. The server is forced unless a test selects another mode."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.table = directory / f".fofoca-commands-{os.geteuid()}"
        self.environment = {
            "PATH": f"{directory}:{os.defpath}",
            "HOME": str(directory),
            "XDG_RUNTIME_DIR": str(directory),
            "FOFOCA_API": f"unix://{directory}/no-agent",
            "FOFOCA_COMMAND_SERVER": "always",
        }
        launcher = command_launcher.install(directory / "launcher", directory.parent)
        shutil.copy(Path(__file__).with_name("probe.py"), directory)
        search_path = [str(directory), str(Path(__file__).parents[3]), sysconfig.get_path("purelib")]
        header = f"#!{launcher} {sys.executable}\nimport sys\nsys.path += {search_path}\n"
        for name, entry in {**public_programs.PROGRAMS, "probe": "probe:main"}.items():
            (directory / name).write_text(f"{header}from {entry.replace(':', ' import ')}\nmain()\n")
            (directory / name).chmod(0o755)

    @contextmanager
    def start(self, line: str) -> Iterator[subprocess.Popen[str]]:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        words = ["bash", "-c", line]
        with subprocess.Popen(words, cwd=self.directory, env=self.environment, text=True, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    def output(self, line: str) -> str:
        with self.start(line) as process:
            output, errors = process.communicate(timeout=HANG_S)
        assert (process.returncode, errors) == (0, "")
        return output.strip()

    @contextmanager
    def waiting(self) -> Iterator[tuple[subprocess.Popen[str], psutil.Process, psutil.Process]]:
        """Yield the launcher, the server and the worker of a command that waits for a line of input."""
        with self.start("exec probe 'wait()'") as launcher:
            server, worker = map(int, launcher.stdout.readline().split())
            assert server
            yield launcher, psutil.Process(server), psutil.Process(worker)

    def address(self) -> str:
        _, name, _, _ = self.table.read_text().strip("\0").split()
        return SOCKET_PREFIX + name

    def kill_servers(self) -> None:
        for process in psutil.process_iter(["cmdline"]):
            if str(self.directory) in (process.info["cmdline"] or ()):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
                wait_for_exit(process)


def wait_for_exit(process: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):
        eventually("the process has exited", lambda: process.status() == psutil.STATUS_ZOMBIE)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Commands]:
    commands = Commands(tmp_path_factory.mktemp("commands"))
    yield commands
    commands.kill_servers()


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Commands]:
    commands = Commands(tmp_path)
    yield commands
    commands.kill_servers()


@pytest.mark.parametrize(
    "prefix",
    [
        "cd /usr; umask 027; exec 3</dev/null 5</dev/null 70</dev/null; unset HOME; A=$'\\xff\\n=' B=",
        "trap '' INT HUP; A=$(printf %100000s); export A B=$A C=$A; env --block-signal=USR1",
        "ulimit -Ss 4000;",
        "nice -n 1",
        "LC_ALL=C.UTF-8",
        "TZ=XYZ-3",
    ],
)
def test_worker_has_the_state_of_its_caller(shared: Commands, prefix: str) -> None:
    shared.output(SERVER)
    line = f"{prefix} probe 'print(server(), ascii(state()))' '' é"
    server, served_state = shared.output(line).split(" ", 1)
    assert server != "0"
    assert shared.output(f"FOFOCA_COMMAND_SERVER=off; {line}") == f"0 {served_state}"


def reused(commands: Commands, first: str, second: str) -> str:
    """Repeat two commands until one worker runs both. Each prints its PID first. Return the second one's output."""

    def attempt() -> str:
        earlier, later = commands.output(f"({first}); sleep 0.1; {second}").splitlines()
        worker, _, output = later.partition(" ")
        return output if worker == earlier else ""

    return eventually("one worker has run both commands", attempt)


def test_stateless_command_leaves_its_worker_as_it_was(shared: Commands) -> None:
    prefix = "cd /usr; umask 027; exec 3</dev/null 70</dev/null; trap '' INT HUP; A=1"
    code = 'print(os.getpid()); del os.environ["LC_CTYPE"]; sys.stdout.reconfigure(errors="replace")'
    code += "; sys.meta_path.append(sys.meta_path[0]); repeated_commands.is_stateless = True"
    line = "probe 'print(os.getpid(), ascii(state()), len(sys.meta_path))'"
    _, direct_state = shared.output(f"export FOFOCA_COMMAND_SERVER=off; {line}").split(" ", 1)
    assert reused(shared, f"{prefix} probe '{code}'", line) == direct_state


def test_worker_is_not_reused_after_other_commands(shared: Commands) -> None:
    line = "probe 'print(os.getpid(), repeated_commands.is_stateless)'"
    assert reused(shared, "probe 'print(os.getpid()); repeated_commands.is_stateless = True'", line) == "False"
    assert len(set(shared.output(f"{line}; sleep 0.1; " * 4).splitlines())) == 4


def test_late_signal_does_not_reach_the_next_command(fresh: Commands) -> None:
    fresh.output(SERVER)
    late = "signal.pthread_sigmask(signal.SIG_BLOCK, [15]); os.kill(os.getpid(), 15)"
    line = f"probe '{late}; repeated_commands.is_stateless = True'; sleep 0.1; probe 'print(1)'; "
    assert fresh.output(line * 3).split() == ["1"] * 3


def test_process_substitution_and_input_are_readable(shared: Commands) -> None:
    line = "echo a | probe 'print(server() > 0, input(), open(sys.argv[2]).read())' <(echo b)"
    assert shared.output(line) == "True a b"


def test_closed_input_stays_closed(shared: Commands) -> None:
    assert shared.output("probe 'print(sys.stdin)' <&-") == "None"


@pytest.mark.parametrize(
    "command",
    ["probe 'sys.exit(7)'", "sbatch --bad", "fofoca job ls --bad", "exec 3> >(:); wait $!; fofoca jobs --help >&3"],
)
def test_output_and_exit_code_are_the_same_both_ways(shared: Commands, command: str) -> None:
    line = f"exec 2>&1; {command}; echo $?"
    assert shared.output(line) == shared.output(f"FOFOCA_COMMAND_SERVER=off; {line}")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_signal_kills_launcher_and_worker(shared: Commands, number: int) -> None:
    with shared.start("exec env --default-signal probe 'wait()'") as launcher:
        worker = psutil.Process(int(launcher.stdout.readline().split()[1]))
        assert worker.pid != launcher.pid
        launcher.send_signal(number)
        assert launcher.wait(HANG_S) == -number
        wait_for_exit(worker)


def test_worker_stops_and_continues_with_its_launcher(shared: Commands) -> None:
    with shared.waiting() as (launcher, _, worker):
        launcher.send_signal(signal.SIGSTOP)
        eventually("the worker has stopped", lambda: worker.status() == psutil.STATUS_STOPPED)
        launcher.send_signal(signal.SIGCONT)
        launcher.communicate("\n", HANG_S)
        assert launcher.returncode == 0


def test_command_survives_its_server(shared: Commands) -> None:
    with shared.waiting() as (launcher, server, _):
        server.kill()
        wait_for_exit(server)
        assert launcher.communicate("\n", HANG_S) == ("", "")
        assert launcher.returncode == 0


def test_command_is_not_repeated_after_the_handover(shared: Commands) -> None:
    with shared.waiting() as (launcher, server, worker):
        server.kill()
        wait_for_exit(server)
        worker.kill()
        output, errors = launcher.communicate(timeout=HANG_S)
        assert (launcher.returncode, output) == (OUTCOME_UNKNOWN, "")
        assert "outcome is unknown" in errors


@pytest.mark.parametrize("command", ["scontrol", "sbatch --wait", "fofoca secret create key - </dev/ptmx"])
def test_long_command_runs_in_the_process_of_its_caller(shared: Commands, command: str) -> None:
    with shared.start(f"exec {command}") as launcher:
        assert eventually("Python has replaced the launcher", lambda: "-IS" in psutil.Process(launcher.pid).cmdline())


def test_parallel_commands_share_a_server(fresh: Commands) -> None:
    with fresh.waiting() as (_, server, _):
        lines = fresh.output('for n in {1..20}; do probe "print($n, server())" & done; wait').splitlines()
    assert sorted(lines) == sorted(f"{number} {server.pid}" for number in range(1, 21))


def test_repetition_starts_a_server_that_holds_nothing_and_exits_when_idle(fresh: Commands) -> None:
    servers = fresh.output(f"{AUTO} exec 9>lock; flock 9; {COUNTED * REPETITIONS}").split()
    assert servers == ["0"] * REPETITIONS
    address = fresh.address()
    server = psutil.Process(int(fresh.output(SERVER)))
    assert fresh.address() == address
    assert server.cwd() == "/"
    with (fresh.directory / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    for process in (server, *server.children()):
        wait_for_exit(process)


@pytest.mark.parametrize("prefix", ["export FOFOCA_JOB_ID=7 SLURM_MEM_PER_NODE=64;", "ulimit -v 500000;"])
def test_no_server_starts_with_little_memory(fresh: Commands, prefix: str) -> None:
    assert set(fresh.output(f"{AUTO} {prefix} {COUNTED * (REPETITIONS + 1)}").split()) == {"0"}


def test_server_stops_accepting_when_its_context_ends(fresh: Commands) -> None:
    first_server = fresh.output(f'setpriv --no-new-privs sh -c "{SERVER}; true"')
    assert first_server != "0"
    eventually("commands run directly", lambda: fresh.output(f"{AUTO} setpriv --no-new-privs {SERVER}") == "0")


def test_edited_code_takes_effect_immediately(fresh: Commands) -> None:
    line = "probe 'print(EDITION)'; "
    assert fresh.output(f"{line * 3} echo EDITION = 2 >>probe.py; {line}").split() == ["1", "1", "1", "2"]


def test_server_loads_the_modules_that_commands_import(shared: Commands) -> None:
    line = """probe 'print("colorsys" in sys.modules); import colorsys'"""
    assert shared.output(line) == "False"
    eventually("the module is loaded in advance", lambda: shared.output(line) == "True")


def test_command_runs_directly_if_the_server_is_stopped(fresh: Commands) -> None:
    psutil.Process(int(fresh.output(SERVER))).suspend()
    assert fresh.output(AUTO + SERVER) == "0"


@pytest.mark.parametrize(
    "prefix",
    [
        "setpriv --no-new-privs",
        pytest.param("setpriv --groups 4242", marks=pytest.mark.root),
        pytest.param("setpriv --bounding-set -chown", marks=pytest.mark.root),
        pytest.param("unshare --mount", marks=pytest.mark.root),
    ],
)
def test_server_refuses_a_caller_with_another_context(fresh: Commands, prefix: str) -> None:
    fresh.output(SERVER)
    code = f"import _socket; s = _socket.socket(1); s.connect({fresh.address()!r}); print(len(s.recv(4)))"
    client = f'{sys.executable} -IS -c "{code}"'
    assert fresh.output(f"{prefix} {client}; {client}").split() == ["0", "4"]


def test_launcher_sends_nothing_to_a_listener_with_another_context(fresh: Commands) -> None:
    fresh.output(f'setpriv --no-new-privs sh -c "{SERVER}; true"')
    fresh.kill_servers()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(fresh.address())
        listener.listen()
        listener.settimeout(HANG_S)
        with fresh.start(f"{AUTO} exec setpriv --no-new-privs {SERVER}") as launcher:
            connection, _ = listener.accept()
            with connection, suppress(ConnectionError):
                connection.send(launcher.pid.to_bytes(4, sys.byteorder))
                assert connection.recv(1) == b""
            assert launcher.communicate(timeout=HANG_S) == ("0\n", "")


def test_table_that_others_can_access_is_not_used(fresh: Commands) -> None:
    fresh.output(SERVER)
    fresh.table.chmod(0o666)
    assert fresh.output(SERVER) == "0"


def test_damaged_table_is_overwritten(fresh: Commands) -> None:
    fresh.table.touch(0o600)
    fresh.table.write_bytes(b"\xff" * 64 * SLOT_BYTES)
    assert fresh.output(SERVER) != "0"


def test_commands_work_without_a_compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiler, "PREBUILT_DIRECTORY", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    launchers = {"sinfo": command_launcher.install(tmp_path / "launcher", tmp_path)}
    assert launchers == {"sinfo": None}
    public_programs.write(tmp_path, tmp_path / "modules", launchers=launchers)
    assert subprocess.check_output([tmp_path / "sinfo", "--version"]).startswith(b"slurm ")
