"""Run the real commands inside the test's process, as if each had its own."""

import os
import pkgutil
import pwd
import select
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, chdir, contextmanager
from functools import cache, partial
from typing import Any, TextIO
from unittest.mock import patch

import fofoca_cli
from fofoca.failover import RETRY_S
from fofoca.submitter import jobs_of, with_jobs
from fofoca_cli.slurm.commands import program as slurm
from fofoca_cli.support.risk_prompt import TERMINAL
from tests.end_to_end.command_line import CommandResult
from tests.simulation.cluster import IMAGE, Cluster
from tests.simulation.commands.guest_loop import GuestLoop
from tests.simulation.commands.transport import BlockingSocket, socket_option
from tests.simulation.edges.installation import import_fully
from tests.simulation.edges.process import CURRENT

REAL_FOR_CLIENTS = {"select.poll": select.poll, "os.fsync": os.fsync, "tempfile.gettempdir": tempfile.gettempdir}


@cache
def import_commands() -> list[Any]:
    """Import all commands, and return their cached functions.

    Call this before a simulation, because a module that is imported during one would keep its substitutes.
    """
    caches = []
    names = [module.name for module in pkgutil.walk_packages(fofoca_cli.__path__, "fofoca_cli.")]
    for name in ("fofoca_cli", *(name for name in names if not name.endswith("__main__"))):
        cached = [value for value in vars(import_fully(name)).values() if hasattr(value, "cache_clear")]
        caches += [function for function in cached if function.__module__ == name]
    return caches


def client_substitutes(loop: GuestLoop, cluster: Cluster) -> dict[str, object]:
    """Return the substitutes that connect clients to a running simulation, by the name of the replaced object."""
    sleep = partial(loop.call, cluster.clock.sleep)
    return {
        "fofoca.transport.agents._connect": partial(BlockingSocket, loop, cluster.network),
        "tests.simulation.edges.sockets.TrioSocket.getsockopt": socket_option,
        "time.sleep": sleep,
        "fofoca.failover.Failover.__init__.__defaults__": (RETRY_S, time.monotonic),
        "fofoca_cli.slurm.agent_client.sleep": sleep,
        "fofoca_cli.slurm.agent_client.monotonic": time.monotonic,
        "fofoca_cli.slurm.agent_client.time": time.time,
        "fofoca_cli.job_body.with_submitter": _with_default_image,
        "node.base.notation.output_paths.PRIVATE_DIRECTORIES": (),  # The accounts' homes are temporary directories.
        **_only_for_clients(REAL_FOR_CLIENTS),
    }


def _with_default_image(body: Mapping[str, Any], *_arguments: object) -> dict[str, Any]:
    return with_jobs(body, [{"image": IMAGE, **job} for job in jobs_of(body)])


def _only_for_clients(functions: Mapping[str, Callable[..., Any]]) -> dict[str, object]:
    def dispatch(for_client: Callable[..., Any], for_agent: Callable[..., Any], *arguments: Any) -> Any:
        function = for_client if CURRENT.get() is None else for_agent
        return function(*arguments)

    return {name: partial(dispatch, function, pkgutil.resolve_name(name)) for name, function in functions.items()}


@contextmanager
def replaced(substitutes: Mapping[str, object]) -> Iterator[None]:
    with ExitStack() as undo:
        for name, substitute in substitutes.items():
            undo.enter_context(patch(name, substitute))
        yield


def run_command(
    argv: Sequence[str], account: pwd.struct_passwd, environment: Mapping[str, str], stdin: str, *, on_terminal: bool
) -> CommandResult:
    """Run `fofoca` or a Slurm command in an account's home directory. stdout is never a terminal."""
    identity = dict.fromkeys(("os.getuid", "os.geteuid", "os.getgid", "os.getegid"), lambda: account.pw_uid)
    with (
        replaced(
            {
                "sys.argv": list(argv),
                "os.isatty": lambda descriptor: on_terminal and descriptor != 1,
                **_only_for_clients(identity),
            }
        ),
        patch.dict(os.environ, environment, clear=True),
        chdir(account.pw_dir),
        _restored_signal_handlers(),
        _redirected(0, "sys.stdin", stdin),
        _redirected(1, "sys.stdout") as stdout,
        _redirected(2, "sys.stderr") as stderr,
    ):
        stderr.isatty = lambda: on_terminal
        _reset_global_state()
        try:
            code = fofoca_cli.main() if argv[0] == "fofoca" else slurm.run(argv[0], list(argv[1:]))
        except SystemExit as exit_:
            code = exit_.code
        finally:
            _reset_global_state()
        stdout.seek(0)
        stderr.seek(0)
        return CommandResult(code, stdout.read(), stderr.read())


def _reset_global_state() -> None:
    TERMINAL.__init__()
    for function in import_commands():
        function.cache_clear()


@contextmanager
def _restored_signal_handlers() -> Iterator[None]:
    """Undo a command's changes to signal handlers. The subprocesses of later tests would inherit ignored signals."""
    handlers = {number: signal.getsignal(number) for number in signal.Signals}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            if signal.getsignal(number) != handler:
                signal.signal(number, handler)


@contextmanager
def _redirected(descriptor: int, name: str, content: str = "") -> Iterator[TextIO]:
    """Replace a standard stream and its descriptor, to which the commands write the output of tasks."""
    original = os.dup(descriptor)
    try:
        with tempfile.TemporaryFile("w+", encoding="utf-8", buffering=1) as stream, patch(name, stream):
            stream.write(content)
            stream.seek(0)
            os.dup2(stream.fileno(), descriptor)
            yield stream
    finally:
        os.dup2(original, descriptor)
        os.close(original)
