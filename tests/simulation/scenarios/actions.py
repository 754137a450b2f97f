"""Perform the commands of a scenario: those of `fofoca` and Slurm, and those that act on hosts and containers."""

import json
import random
import re
import shlex
import shutil
import time
from dataclasses import replace
from pathlib import Path

from node.agent.data_directory import DataDirectory
from node.agent.earlier_formats import backed_up_files
from node.containers.runtime.protocol import Exit
from node.features.backup import archive
from node.features.backup import restore as restoring
from node.ledger import replacement
from tests.end_to_end.command_line import CommandResult
from tests.simulation.cluster import IMAGE, HostSpec, image_archive
from tests.simulation.commands.shell import Shell
from tests.simulation.scenarios.containers import EXITS, Containers
from tests.simulation.scenarios.table import DIRECTORY, Scenario, Step
from tests.simulation.workload import thresholds

GIB = 1 << 30
HOSTS = {
    "n1": (2, "a", {}),
    "n2": (4, "b", {"gpu": "1", "gpu/t4": "1"}),
    "n3": (8, "a", {"gpu": "2", "gpu/a100": "2"}),
    "n4": (4, "b", {}),
    "n5": (1, "a", {}),
}
"""The cores, rack and GPUs of each host. n4 and n5 exist only after `install`."""
SLURM_COMMANDS = ("sbatch", "scancel", "scontrol", "squeue", "sacct", "sacctmgr")
DONE = CommandResult(0, "", "")


class Actions:
    """Each method `do_NAME` is a command. It returns a result, or None if it has no output."""

    def __init__(self, shell: Shell, scenario: Scenario) -> None:
        self.cluster = shell.cluster
        self.containers = Containers(shell.cluster)
        self._root = shell
        self._scenario = scenario
        self._rng = random.Random(f"{scenario.workload} {scenario.seed}")
        self._isolated: set[str] = set()
        self._variables: dict[str, str] = {"padding": "x" * 1000}
        shell.start_cluster([self._host_spec(name) for name in ("n1", "n2", "n3")], ha=scenario.ha)
        self._mark_s = self.cluster.clock.now_s

    def _host_spec(self, name: str) -> HostSpec:
        cpus, rack, extra = HOSTS[name]
        config = {"node": {"labels": {"rack": rack}}, "resources": {"extra": extra}}
        config["files"] = {"own_volumes_bytes": GIB}
        for section, values in self._scenario.config.items():
            config.setdefault(section, {}).update(values)
        if catalogue := config.get("gateway", {}).get("catalogue"):
            config["gateway"]["catalogue"] = str(DIRECTORY / catalogue)
        return HostSpec(cpus, 8 * GIB, config)

    def healthy_nodes(self) -> list[str]:
        hosts = (host for host in self.cluster.hosts.values() if host.is_ready and host.name not in self._isolated)
        return [host.name for host in hosts if not host.disk.is_full and not host.clock_error_s]

    def any_node(self) -> str:
        return self._rng.choice(self.healthy_nodes() or ["n1"])

    def expand(self, text: str) -> str:
        """Replace the variables in a command or in an expected output."""
        values = self._variables | self.containers.job_ids
        return re.sub(r"\$([a-z]+)", lambda match: str(values[match[1]]), text)

    def perform(self, step: Step) -> CommandResult:
        verb, *words = shlex.split(self.expand(step.command))
        self._step = step
        if action := getattr(self, f"do_{verb.replace('-', '_')}", None):
            result = action(*words) or DONE
        else:
            result = self._run(verb, *words)
        for pattern in step.outputs:
            if match := re.search(pattern, result.out):
                self._variables |= match.groupdict()
        return result

    def _shell(self) -> Shell:
        shell = self._root.at(self._step.node or self.any_node())
        user = self._step.user
        if user in self._variables:
            return replace(shell, environment={"FOFOCA_TOKEN": self._variables[user]})
        if user == "ops":
            return replace(shell, environment={"FOFOCA_TOKEN": self.cluster._token(shell._host(), user, "operator")})
        return shell if user == "root" else shell.login(user)

    def _run(self, *words: str) -> CommandResult:
        prefix = () if words[0] in SLURM_COMMANDS else ("fofoca",)
        return self._shell().run(shlex.join([*prefix, *words]), stdin="text", timeout_s=120)

    # --- Requests

    def do_let(self, name: str, *command: str) -> CommandResult:
        """Run a command that prints a job ID, and name that job."""
        result = self._run(*command)
        if result.code == 0:
            self.containers.job_ids[name] = int(re.search(r"\d+", result.out)[0])
        return result

    def do_submit(self, target: str, *options: str) -> CommandResult:
        return self.do_let(target.partition("@")[0], "submit", "--name", *_with_defaults(target, options))

    def do_deploy(self, target: str, *options: str) -> CommandResult:
        return self._run("service", "deploy", *_with_defaults(target, ("--detach", *options)))

    def do_worker(self, name: str, pool: str, node: str) -> CommandResult:
        """Submit a pool worker with one core, which exits when it is requested to yield."""
        body = {"name": name, "image": IMAGE, "argv": ["traps", "WINCH", "0"], "cpu_milli": 1000}
        body |= {"constraints": [f"node={node}"], "queueing": {"worker_pool": pool}}
        return self.do_http("POST", "/v1/jobs", json.dumps(body))

    def do_every(self, times: str, target: str, *options: str) -> CommandResult:
        return self._run("submit", "--every", times, "--name", *_with_defaults(target, options))

    def do_set(self, *words: str) -> CommandResult:
        return self._root.at(self._step.node or self.any_node())("settings", "set", *words)

    def do_http(self, method: str, path: str, body: str = "null", key: str = "") -> CommandResult:
        """Send a request for which there is no command, optionally with an idempotency key."""
        options = {"user": self._step.user, "json": json.loads(body), "headers": key and {"idempotency-key": key}}
        response = self._root.call(self.cluster.request, self._step.node or self.any_node(), method, path, **options)
        return CommandResult(int(not response.is_success), response.text, "")

    def do_import(self, name: str) -> CommandResult:
        content = image_archive() if name == IMAGE else image_archive(name.encode())
        (self._shell().home / "image.tar").write_bytes(content)
        return self._run("image", "import", name, "image.tar")

    def do_append(self, name: str, *lines: str) -> None:
        """Add lines to a file in the user's working directory."""
        with (self._shell().home / name).open("a") as file:
            print(*lines, sep="\n", file=file)

    # --- Containers

    def do_exit(self, selector: str, code: str = "0") -> CommandResult:
        """Let running containers exit. The step does not list these exits."""
        runs = self.containers.running(selector)
        for run in runs:
            self.cluster.hosts[run.host].containers[run.name].plan(self.cluster.clock.now_s, Exit(exit_code=int(code)))
        exits = (event for event in self.containers.new_events() if event.kind == EXITS and event.run in runs)
        self.containers.judged.update(exits)
        return DONE if runs else CommandResult(1, "", f"{selector} is not running")

    def do_inspect(self, selector: str) -> CommandResult:
        """Print the specification that the runtime has for running containers."""
        return CommandResult(0, "\n".join(repr(run.spec) for run in self.containers.running(selector)), "")

    def do_controls(self, selector: str) -> CommandResult:
        """Print a container's memory cap in GiB, its CPU weight in thousandths, and the signals that it received."""
        (run,) = self.containers.running(selector)
        text = f"cap={run.cap_bytes / GIB:.1f} weight={run.weight_permille} signals={','.join(run.signals)};"
        return CommandResult(0, text, "")

    def do_use_cores(self, selector: str, cores: str) -> None:
        for run in self.containers.running(selector):
            run.use_cores(float(cores))

    def do_use_memory(self, selector: str, gibibytes: str) -> None:
        for run in self.containers.running(selector):
            run.used_bytes = int(float(gibibytes) * GIB)

    def do_health(self, selector: str, outcome: str) -> None:
        """Let the health checks of running containers `pass` or `fail`."""
        for run in self.containers.running(selector):
            run.is_healthy = {"pass": True, "fail": False}[outcome]

    def do_write(self, writer: str, gibibytes: str) -> None:
        """Set the disk usage of running containers, or of a host's other programs. Each disk has 128 GiB free."""
        writers = [(run.host, run.name) for run in self.containers.running(writer)] or [(writer, "host")]
        for node, name in writers:
            self.cluster.hosts[node].disk.written_bytes[name] = int(float(gibibytes) * GIB)

    def do_produce(self, selector: str, name: str, text: str) -> None:
        """Write a file in a task's work directory."""
        (self._work_directory(selector) / name).write_text(text)

    def do_files(self, selector: str) -> CommandResult:
        """Print the files in a task's work directory as PATH=CONTENT."""
        root = self._work_directory(selector)
        lines = (f"{path.relative_to(root)}={path.read_text()}" for path in sorted(root.rglob("*")) if path.is_file())
        return CommandResult(0, "\n".join(lines), "")

    def _work_directory(self, selector: str) -> Path:
        (run,) = self.containers.running(selector)
        return DataDirectory(self.cluster.hosts[run.host].data_dir).work / run.name

    def do_charged(self, name: str, field: str, expected: str) -> CommandResult:
        """Fail unless a field of a user's total usage is within 5% of a value."""
        rows = self._root.at(self.any_node()).ok("user", "ls", "--user", name, "--json").json
        total = sum(row.get(field, 0) for row in rows)
        return CommandResult(int(abs(total - float(expected)) > 0.05 * float(expected)), str(rows), "")

    # --- Time

    def do_wait(self, seconds: str = "0") -> None:
        self._root.advance(float(seconds))

    def do_shorten(self, constant: str, seconds: str) -> None:
        """Lower a timeout that has no setting. Each scenario runs in its own process."""
        thresholds.apply({constant: int(seconds)})

    def do_mark(self) -> None:
        self._mark_s = self.cluster.clock.now_s

    def do_until(self, seconds: str) -> None:
        """Wait until this long after the last `mark`."""
        self._root.advance(max(0.0, self._mark_s + float(seconds) - self.cluster.clock.now_s))

    def do_jump(self, seconds: str) -> None:
        self.cluster.jump_wall_clock(float(seconds))

    def do_jump_to(self, hour_and_minute: str) -> None:
        """Set all wall clocks forward to a time of day in UTC."""
        hour, minute = map(int, hour_and_minute.split(":"))
        self.cluster.jump_wall_clock((3600 * hour + 60 * minute - time.time()) % 86400)

    # --- Hosts

    def do_kill(self, *nodes: str) -> None:
        for node in nodes:
            self.cluster.hosts[node].crash()

    def do_stop(self, node: str) -> None:
        self.cluster.hosts[node].stop()

    def do_power_off(self, *nodes: str) -> None:
        for node in nodes:
            self.cluster.hosts[node].power_cut()

    def do_start(self, *nodes: str) -> None:
        self._root.start_hosts(*nodes)
        self._root.advance(2)

    def do_restart(self, *nodes: str) -> None:
        self.do_kill(*nodes or self.cluster.hosts)
        self.do_start(*nodes or self.cluster.hosts)

    def do_install(self, node: str) -> None:
        """Add a host, or give an existing one an empty disk."""
        self.cluster.add_host(self._host_spec(node), node)
        self.do_start(node)

    def do_back_up(self, node: str) -> None:
        response = self._root.call(self.cluster.request, node, "GET", "/v1/node/backup")
        assert response.is_success, response.text
        (self.cluster.hosts[node].disk.root / "backup").write_bytes(response.content)

    def do_restore(self, node: str) -> None:
        """Restart an agent with the ledger that `back-up` has saved."""
        host = self.cluster.hosts[node]
        backup = host.disk.root / "backup"

        async def restore() -> None:
            replacement.restore(DataDirectory(host.data_dir).ledger, backup, node)

        host.crash()
        self._root.advance(1)
        self._root.call(host.kernel.call, restore)
        self.do_start(node)

    def do_copy_data(self, node: str) -> None:
        host = self.cluster.hosts[node]
        shutil.copytree(host.data_dir, host.disk.root / "copy", symlinks=True)

    def do_start_from_copy(self, node: str) -> None:
        """Restart an agent with the data directory that `copy-data` has saved."""
        host = self.cluster.hosts[node]
        host.crash()
        self._root.advance(1)
        host.data_dir.rename(host.disk.root / "original")
        (host.disk.root / "copy").rename(host.data_dir)
        host.start()
        self._root.call(host.wait_ready)

    def do_roll_back(self, node: str) -> None:
        """Like `overwrite-data`, but also restore the witness file's name, as a disk snapshot would."""
        host = self.cluster.hosts[node]
        pattern = f"{DataDirectory(host.data_dir).ledger_witness.name}.*"
        (current,) = host.data_dir.rglob(pattern)
        (saved,) = (host.disk.root / "copy").rglob(pattern)
        current.rename(current.with_name(saved.name))
        self.do_overwrite_data(node)

    def do_overwrite_data(self, node: str) -> None:
        """Restart an agent with the contents that `copy-data` has saved. The inodes and any newer files stay."""
        host = self.cluster.hosts[node]
        host.crash()
        self._root.advance(1)
        shutil.copytree(host.disk.root / "copy", host.data_dir, symlinks=True, dirs_exist_ok=True)
        host.start()
        self._root.call(host.wait_ready)

    def do_restore_cluster(self, name: str, passphrase: str) -> None:
        """Replace all hosts with n4, and restore a cluster backup there. The command itself needs a real host."""
        with (self._shell().home / name).open("rb") as file:
            backup = archive.decrypt(file, passphrase)
        for former in self.cluster.hosts.values():
            former.destroy()
        host = self.cluster.add_host(self._host_spec("n4"), "n4")
        directory = DataDirectory(host.data_dir)

        async def restore() -> None:
            directory.prepare()
            rows = restoring.prepare_ledger(backup, 1, 0)
            files = backed_up_files(directory)
            restoring.write(backup, rows, directory.ledger, files, directory.homes, directory.objects)

        host.crash()
        self._root.advance(1)
        self._root.call(host.kernel.call, restore)
        self.do_start("n4")

    def do_cut(self, node: str, *others: str) -> None:
        """Cut a host's links to some hosts, or to all."""
        self._isolated.add(node)
        self.cluster.network.partition([node], others or self.cluster.hosts.keys() - {node})

    def do_break(self, node: str) -> None:
        self.cluster.hosts[node].start_error = "mount failed"

    def do_fill_disk(self, node: str) -> None:
        self.cluster.hosts[node].disk.is_full = True

    def do_skew(self, node: str, seconds: str) -> None:
        self.cluster.hosts[node].clock_error_s = float(seconds)

    def do_delay(self, seconds: str) -> None:
        self.cluster.network.delay_s = float(seconds)

    def do_heal(self) -> None:
        self._isolated.clear()
        self.cluster.heal()


def _with_defaults(target: str, options: tuple[str, ...]) -> list[str]:
    """Expand NAME[@NODE] to a name and the options of a small container that runs until it is stopped."""
    name, _, node = target.partition("@")
    words = [name]
    if node:
        words += ["--constraint", f"node={node}"]
    for option, default in (("--image", IMAGE), ("--cpu", "100m")):
        if option not in options:
            words += [option, default]
    words += options
    return words if "--" in options else [*words, "--", "serve"]
