"""Run `fofoca`, the Slurm commands and the Python client against simulated agents.

    @with_shell
    def test_script_completes(shell):
        shell.start_cluster([HostSpec()] * 3, ha=True)
        job = int(shell.login("ana").output("sbatch --parsable --wrap true"))
        shell.cluster.hosts["n3"].power_cut()
        shell.finish(job)
        shell.ok("wait", job)

Such a test is blocking code. Virtual time passes while a command, `shell.advance` or `eventually` waits. As in a lab,
the default image is busybox. Commands that send requests from several threads (`run`, `cp`, `srun`, `salloc`, volume
transfers), commands that manage the local host (`agent`, `cluster create`, `lab`) and the executor need a lab.
"""

import inspect
import pwd
import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from fofoca import Client
from fofoca.transport.agents import Agents, parse_address
from node.containers.runtime.protocol import Exit
from tests.end_to_end.command_line import CommandLine, CommandResult
from tests.simulation.cluster import Cluster, Host, HostSpec, Run
from tests.simulation.commands.accounts import AccountDatabase
from tests.simulation.commands.client_process import client_substitutes, import_commands, replaced, run_command
from tests.simulation.commands.guest_loop import GuestLoop
from tests.simulation.host import API_PORT
from tests.waiting import eventually

COMMAND_TIMEOUT_S = 900.0


@dataclass(kw_only=True)
class Shell(CommandLine):
    """The commands of one user, who is by default the administrator with a token."""

    cluster: Cluster
    loop: GuestLoop
    accounts: AccountDatabase
    account: pwd.struct_passwd | None = None
    """The local account that identifies the user, or None if a token does."""
    is_terminal: bool = False
    node: str = ""
    """The node that receives the requests. The default is the first one whose agent runs."""

    def __call__(self, *words: object, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S) -> CommandResult:
        return self.run(shlex.join(["fofoca", *map(str, words)]), stdin=stdin, timeout_s=timeout_s)

    def run(self, line: str, *, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S) -> CommandResult:
        """Run one `fofoca` or Slurm command. The line can contain quotes, but no other shell syntax."""
        key_file = Path(self._host().config.cluster.key_file)
        with (
            self.loop.time_limit(timeout_s, line),
            replaced({"fofoca_cli.commands.access._key_file": lambda: key_file}),
        ):
            account = self.account or self.accounts.root
            return run_command(shlex.split(line), account, self.full_environment(), stdin, on_terminal=self.is_terminal)

    def output(self, line: str) -> str:
        """Run a command that must succeed, and return its stdout without the final newline."""
        result = self.run(line)
        assert result.code == 0, f"{line}: {result}"
        return result.out.removesuffix("\n")

    def start(self, *words: object, **_: Any) -> Any:
        pytest.fail(f"Cannot start {words} in the background of a simulation. Use a lab.")

    def at(self, node: str) -> Shell:
        """Return the same user's shell on a given node."""
        return replace(self, node=node)

    def on_terminal(self) -> Shell:
        """Return a shell whose commands can ask questions, and read the answers from `stdin`."""
        return replace(self, is_terminal=True)

    def login(self, name: str) -> Shell:
        """Return the shell of a local account, which is created on all hosts."""
        return replace(self, account=self.accounts.add(name), environment={})

    def with_token(self, name: str, role: str = "user") -> Shell:
        """Return the shell of a user who has a new token and no account."""
        token = self.ok("token", "create", name, "--role", role).out.strip()
        return replace(self, account=None, environment={"FOFOCA_TOKEN": token})

    def client(self, **options: Any) -> Client:
        """Return a Python client with this shell's token."""
        environment = self.full_environment()
        return Client(environment["FOFOCA_API"], token=environment["FOFOCA_TOKEN"], **options)

    def api(self) -> Agents:
        """Return an HTTP client with this shell's token."""
        environment = self.full_environment()
        return Agents([parse_address(environment["FOFOCA_API"])], environment["FOFOCA_TOKEN"])

    @property
    def home(self) -> Path:
        """The working directory of the commands."""
        return Path((self.account or self.accounts.root).pw_dir)

    def full_environment(self) -> dict[str, str]:
        host = self._host()
        variables = {"HOME": str(self.home), "PATH": "/usr/bin:/bin", "FOFOCA_LAB": self.lab}
        if self.account is None:
            variables["FOFOCA_API"] = f"http://{host.address}:{API_PORT}"
            variables["FOFOCA_TOKEN"] = self.cluster._token(host, "admin", "admin")
        else:
            variables["FOFOCA_API"] = f"unix://{host.config.socket_path}"
            variables["USER"] = self.account.pw_name
        return variables | self.environment

    def _host(self) -> Host:
        hosts = self.cluster.hosts
        if self.node:
            return hosts[self.node]
        return next((host for host in hosts.values() if host.is_running), hosts["n1"])

    def call[T](self, function: Callable[..., Awaitable[T]], *arguments: Any, **options: Any) -> T:
        """Run an async function, such as `cluster.request`, and return its result."""
        return self.loop.call(function, *arguments, **options)

    def start_cluster(self, specs: Sequence[HostSpec], *, ha: bool = False) -> None:
        self.call(self.cluster.start, specs, ha=ha)

    def start_hosts(self, *names: str) -> None:
        """Start stopped hosts or agents, and wait until they are ready."""
        hosts = [self.cluster.hosts[name] for name in names]
        for host in hosts:
            host.start()
        eventually("the agents are ready", lambda: all(host.is_ready for host in hosts))

    def advance(self, seconds: float) -> None:
        self.call(self.cluster.clock.sleep, seconds)

    def wait_for_all_nodes(self) -> None:
        eventually("all nodes are alive", lambda: {node["state"] for node in self.nodes().values()} == {"alive"})

    def wait_for_task(self, job: int, state: str, **fields: object) -> dict[str, Any]:
        """Wait until a job's first task has this state and these fields, and return the task."""
        wanted = {"state": state, **fields}
        eventually(f"job {job} has {wanted}", lambda: wanted.items() <= self.task(job).items())
        return self.task(job)

    def attempts(self, job: int) -> list[int]:
        """Return the numbers of a job's attempts that have really started."""
        return sorted(run.attempt for run in self.cluster.runs() if run.job == job)

    def running(self, job: int) -> list[Run]:
        """Return the containers of a job that really run."""
        return [run for run in self.cluster.runs() if run.job == job and run.ended_unix_s is None]

    def finish(self, job: int, exit_code: int = 0) -> None:
        """Wait until a job runs, and let its containers exit. Scripts and unknown commands never exit by themselves."""
        for run in eventually(f"job {job} runs", lambda: self.running(job)):
            container = self.cluster.hosts[run.host].containers[run.name]
            container.plan(self.cluster.clock.now_s, Exit(exit_code=exit_code))


def with_shell(test: Callable[..., None]) -> Callable[..., None]:
    """Turn a scenario into a test. Its parameters after the shell are pytest's, and `seed` selects the seed."""

    def run(**arguments: Any) -> None:
        def scenario(cluster: Cluster) -> None:
            accounts = AccountDatabase(cluster.root / "home")
            try:
                with replaced(client_substitutes(loop, cluster) | accounts.substitutes()):
                    test(Shell("simulated", cluster=cluster, loop=loop, accounts=accounts), **arguments)
            finally:
                print(*cluster.logs, sep="\n")
            failures = [*cluster.crashes, *cluster.errors()]
            assert not failures, failures[0].traceback

        import_commands()
        loop = GuestLoop()
        loop.simulate(arguments.get("seed", 0), scenario)

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run
