"""The Caddy process of one node. It outlives the agent, and the next agent adopts it. Plain methods block."""

import hashlib
import os
import pwd
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import trio

from node.base.affinity import pin_daemon
from node.base.errors import Conflict
from node.base.processes import proxy_variables, start_process
from node.features.ingress import acme_log
from node.features.ingress.caddy_config import ACME_ROOT, ADMIN, STORAGE
from node.host import bundled_programs
from node.host.durable_file import ensure_content, read_text_or_empty, write_durably
from node.host.process_tree import find_by_command_prefix, uid_of
from node.network.listening_ports import listening_ports

PORTS = (80, 443)
ACCOUNTS = ("caddy", "fofoca-ingress")
"""The accounts that Caddy's own package and Fofoca's package create."""
GO_SETTINGS = "tlsmlkem=1,tlssha1=0,httplaxcontentlength=0,httpcookiemaxnum=3000,urlmaxqueryparams=10000"
"""The security defaults of upstream's Caddy. Debian builds the bundled one with the defaults of Go 1.20."""
TIMEOUT_S = 20.0
POLL_S = 0.05
FILE_BYTES_MAX = 64 << 10
ERROR_LENGTH_MAX = 300
SHARED_FILE = re.compile(r"(acme|certificates|pki)(/[\w@+-][\w@+.-]{0,254}){1,5}", re.ASCII)
"""The files of Caddy's storage that the cluster shares: ACME accounts, certificates and the internal CA."""
_REJECTION = re.compile(r"loading new config: (.*?)(?:\"\})?$", re.MULTILINE)


class ConfigRejected(Conflict):
    """Caddy has rejected a configuration. If it was running, it still serves the former one."""


class CaddyProcess:
    """Caddy runs without root's privileges, and can write only to the subdirectory `state` of `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._config = directory / "caddy.json"
        self._storage = directory / STORAGE
        self._noted = directory / "noted"
        self.accepted_file = directory / "accepted"
        self._version = (0, 0)
        self._version_pid = 0
        self._pid = 0
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def was_started(self) -> bool:
        return self._directory.exists()

    def uid(self) -> int | None:
        """Return the ID of Caddy's account, or None if that does not exist."""
        with suppress(Conflict):
            return _account(self._directory).pw_uid
        return None

    def _arguments(self) -> list[str]:
        return ["caddy", "run", "--config", str(self._config)]

    def is_running(self) -> bool:
        if self._child is not None:
            self._child.poll()
        with suppress(psutil.Error):  # The process has exited.
            if self._pid and self._owns_state(self._pid) and psutil.Process(self._pid).cmdline() == self._arguments():
                return True
        for pid in find_by_command_prefix(self._arguments()):
            if self._owns_state(pid):
                self._pid = pid
                pin_daemon(pid)  # An earlier agent may have started it.
                return True
        self._pid = 0
        return False

    def _owns_state(self, pid: int) -> bool:
        """Return whether a process runs as Caddy's account. Any user can start one with Caddy's arguments."""
        state = self._directory / "state"
        return state.exists() and uid_of(pid) == state.stat().st_uid

    def _program(self) -> str:
        """Return the running program, which is older than the installed one after an upgrade, or else that one."""
        if self.is_running():
            return f"/proc/{self._pid}/exe"
        return _installed_program()

    def preserves_websockets(self) -> bool:
        """Return whether Caddy can reload without closing WebSockets. Raises Conflict or OSError."""
        program = self._program()
        if not self._pid or self._pid != self._version_pid:
            self._version = _version_of(program, self._directory)
            self._version_pid = self._pid
        return self._version >= (2, 7)

    async def request_certificates(self, config: bytes, hosts: Sequence[str]) -> dict[str, str]:
        """Run a second Caddy for one request per name, and return the errors by name. Raises Conflict or OSError."""
        path = self._directory / "request.json"
        await trio.to_thread.run_sync(write_durably, path, config)
        await trio.Path(path).chmod(0o644)
        command = [*_unprivileged(self._directory), "--pdeathsig=KILL", "caddy", "run", "--config", str(path)]
        env = self._environment() | proxy_variables()
        process = await start_process(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, env=env, cwd=self._directory
        )
        try:
            assert process.stderr is not None
            return await acme_log.read_errors(process.stderr, hosts)
        finally:
            await process.aclose()

    def apply(self, config: bytes, acme_root: str, files: Mapping[str, bytes]) -> None:
        """Start or reload Caddy if necessary, after writing `files` to its storage. Raises Conflict or OSError."""
        is_running = self.is_running()
        applied = [read_text_or_empty(path) for path in (self._config, self._directory / ACME_ROOT)]
        if is_running and not files and applied == [config.decode(), acme_root]:
            return
        self._prepare()
        for name, content in files.items():
            if SHARED_FILE.fullmatch(name):  # Caddy's account writes, because it controls the links in its directory.
                script = 'mkdir -p "${0%/*}" && cat >"$0.new" && mv "$0.new" "$0"'
                self._run(["sh", "-c", script, f"{STORAGE}/{name}"], content)
        write_durably(self._directory / ACME_ROOT, acme_root.encode())
        (self._directory / ACME_ROOT).chmod(0o644)
        if is_running:
            self._reload(config, "--force")
        write_durably(self._config, config)
        self._config.chmod(0o644)  # The directory admits only Caddy's group.
        if not is_running:
            self._start()

    def _prepare(self) -> None:
        account = _account(self._directory)
        state = self._directory / "state"
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.chown(state, account.pw_uid, account.pw_gid)
        os.chown(self._directory, 0, account.pw_gid)
        self._directory.chmod(0o710)

    def _environment(self) -> dict[str, str]:
        variables = {"PATH": bundled_programs.search_path(), "HOME": str(self._directory / "state")}
        if bundled_programs.DIRECTORIES:
            variables["GODEBUG"] = GO_SETTINGS
        return variables

    def _run(self, command: list[str], content: bytes, pass_fds: Sequence[int] = ()) -> None:
        try:
            result = subprocess.run(
                [*_unprivileged(self._directory), *command],
                input=content,
                capture_output=True,
                check=False,
                cwd=self._directory,
                env=self._environment(),
                pass_fds=pass_fds,
                timeout=TIMEOUT_S,
            )
        except subprocess.TimeoutExpired:
            raise Conflict(f"Caddy did not accept its configuration within {TIMEOUT_S:g} s") from None
        if result.returncode:
            raise _failure("Caddy cannot be configured", result.stderr)

    def _start(self) -> None:
        # Caddy would share a port with another Caddy without an error, and each would get half of the requests.
        taken = [port for port in PORTS if ("tcp", port) in listening_ports(())]
        if taken:
            raise Conflict(f"another program listens on port {taken[0]}. Stop it, as with `systemctl stop caddy`")
        command = [*_unprivileged(self._directory), *self._arguments()]
        log = self._directory / "start.log"
        with log.open("wb") as output:
            self._child = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self._directory,
                env=self._environment(),
                start_new_session=True,
            )
        deadline_s = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline_s and not self._has_loaded():
            if self._child.poll() is not None:
                raise _failure("Caddy exited", log.read_bytes())
            time.sleep(POLL_S)

    def _has_loaded(self) -> bool:
        """Return whether the new process has accepted its configuration. It may open its ports before it fails."""
        if not {("tcp", port) for port in PORTS} <= listening_ports(()):
            return False
        try:
            # This waits for the initial load, and then changes nothing.
            self._reload(self._config.read_bytes())
        except Conflict, OSError:
            return False  # The process exits, and its log has the reason.
        return True

    def _reload(self, config: bytes, *options: str) -> None:
        # Caddy 2.6 rejects the Host header that later versions send, so the client must be the running program.
        with open(self._program(), "rb") as program:
            command = [f"/proc/self/fd/{program.fileno()}", "reload", *options, "--config", "-", "--address", ADMIN]
            self._run(command, config, [program.fileno()])

    def discard(self, names: Sequence[str]) -> None:
        """Delete files of Caddy's storage. Raises Conflict or OSError."""
        paths = [f"{STORAGE}/{name}" for name in names if SHARED_FILE.fullmatch(name)]
        self._run(["rm", "-f", "--", *paths], b"")

    def newer_files(self, stored: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return the cluster's files that must replace Caddy's own.

        A file that is unchanged in the cluster since `record_applied` is omitted, because Caddy may have renewed it.
        """
        recorded_digests = set(read_text_or_empty(self._noted).split())
        changed = {name: content for name, content in stored.items() if _digest(content) not in recorded_digests}
        local = self.shared_files() if changed else {}
        return {name: content for name, content in changed.items() if local.get(name) != content}

    def record_applied(self, stored: Mapping[str, bytes]) -> None:
        """Record that Caddy's storage has these files of the cluster, or newer ones."""
        ensure_content(self._noted, " ".join(sorted(map(_digest, stored.values()))))

    def shared_files(self) -> dict[str, bytes]:
        """Return the files of Caddy's storage that the cluster shares. Links are ignored. Raises OSError."""
        files = {}
        root = self._directory.resolve() / STORAGE
        for path in self._storage.rglob("*"):
            name = path.relative_to(self._storage).as_posix()
            if SHARED_FILE.fullmatch(name) and path.is_file():
                with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                    if Path(f"/proc/self/fd/{file.fileno()}").readlink() == root / name:
                        files[name] = file.read(FILE_BYTES_MAX)
        return files

    def remove(self) -> None:
        """Stop Caddy, and delete its keys. Raises OSError."""
        if not self.was_started:
            return
        for stop_signal in (signal.SIGTERM, signal.SIGKILL):
            deadline_s = time.monotonic() + TIMEOUT_S
            if self.is_running():
                with suppress(ProcessLookupError):
                    os.kill(self._pid, stop_signal)
            while self.is_running() and time.monotonic() < deadline_s:
                time.sleep(POLL_S)
        shutil.rmtree(self._directory)


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _account(directory: Path) -> pwd.struct_passwd:
    """Return Caddy's account. The owner of existing state is preferred, because no other account can read it."""
    accounts = []
    for name in ACCOUNTS:
        with suppress(KeyError):
            accounts.append(pwd.getpwnam(name))
    if not accounts:
        raise Conflict("the account caddy does not exist. Create it with `useradd -r caddy`")
    state = directory / "state"
    owners = [account for account in accounts if state.exists() and state.stat().st_uid == account.pw_uid]
    return owners[0] if owners else accounts[0]


def _unprivileged(directory: Path) -> list[str]:
    account = _account(directory)
    capabilities = "-all,+net_bind_service"
    identity = [f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--clear-groups", "--no-new-privs"]
    return ["setpriv", *identity, f"--inh-caps={capabilities}", f"--ambient-caps={capabilities}"]


def _installed_program() -> str:
    program = bundled_programs.find("caddy")
    if program is None:
        raise Conflict("Caddy is not installed. Install it, and disable its own service")
    return program


def _version_of(program: str, directory: Path) -> tuple[int, int]:
    """Return Caddy's major and minor version, or zeros for a build that has none."""
    with open(program, "rb") as file:
        command = [*_unprivileged(directory), f"/proc/self/fd/{file.fileno()}", "version"]
        try:
            result = subprocess.run(
                command, pass_fds=[file.fileno()], env={}, capture_output=True, timeout=TIMEOUT_S, check=False
            )
        except subprocess.TimeoutExpired:
            raise Conflict(f"Caddy did not print its version within {TIMEOUT_S:g} s") from None
    version = re.match(rb"v?(\d+)\.(\d+)", result.stdout)
    return (int(version[1]), int(version[2])) if version else (0, 0)


def _failure(summary: str, output: bytes) -> Conflict:
    text = output.decode(errors="replace").strip()
    rejection = _REJECTION.search(text)
    if rejection:
        return ConfigRejected(f"Caddy rejects the configuration: {rejection[1][-ERROR_LENGTH_MAX:]}")
    last_line = text.rpartition("\n")[2]
    return Conflict(f"{summary}: {last_line[-ERROR_LENGTH_MAX:]}")
