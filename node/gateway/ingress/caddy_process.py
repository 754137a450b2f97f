"""The Caddy process of one node. It outlives the agent, and the next agent adopts it. All methods block."""

from __future__ import annotations

import hashlib
import os
import pwd
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from node.base.errors import Conflict
from node.base.host.durable_file import ensure_content, read_text_or_empty, write_durably
from node.base.host.process_tree import find_by_command_prefix
from node.gateway.ingress.caddy_config import ACME_ROOT, ADMIN, STORAGE
from node.network.listening_ports import listening_ports

PORTS = (80, 443)
TIMEOUT_S, POLL_S = 20.0, 0.05
FILE_BYTES_MAX = 64 << 10
SHARED_FILE = re.compile(r"(acme|certificates|pki)(/[\w@+-][\w@+.-]{0,254}){1,5}", re.ASCII)
"""The files of Caddy's storage that the cluster shares: ACME accounts, certificates and the internal CA."""


class CaddyProcess:
    """Caddy runs without root's privileges, and can write only to the subdirectory `state` of `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._config = directory, directory / "caddy.json"
        self._storage = directory / STORAGE
        self._noted = directory / "noted"
        self._pid = 0
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def was_started(self) -> bool:
        return self._directory.exists()

    def _arguments(self) -> list[str]:
        return ["caddy", "run", "--config", str(self._config)]

    def _is_running(self) -> bool:
        if self._child is not None:
            self._child.poll()
        with suppress(psutil.Error):  # The process has exited.
            if self._pid and psutil.Process(self._pid).cmdline() == self._arguments():
                return True
        self._pid = next(find_by_command_prefix(self._arguments()), 0)
        return bool(self._pid)

    def apply(self, config: bytes, acme_root: str, files: Mapping[str, bytes]) -> None:
        """Start or reload Caddy if necessary, after writing `files` to its storage. Raises Conflict or OSError."""
        if shutil.which("caddy") is None:
            raise Conflict("Caddy is not installed. Install it, and disable its own service")
        is_running = self._is_running()
        applied = [read_text_or_empty(each) for each in (self._config, self._directory / ACME_ROOT)]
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
            self._run(
                ["caddy", "reload", "--force", "--config", "/dev/stdin", "--address", ADMIN], config, as_root=True
            )
        write_durably(self._config, config)
        self._config.chmod(0o644)  # The directory admits only Caddy's group.
        if not is_running:
            self._start()

    def _prepare(self) -> None:
        account = _account()
        (state := self._directory / "state").mkdir(mode=0o700, parents=True, exist_ok=True)
        os.chown(state, account.pw_uid, account.pw_gid)
        os.chown(self._directory, 0, account.pw_gid)
        self._directory.chmod(0o710)

    def _environment(self) -> dict[str, str]:
        return {"PATH": os.environ.get("PATH", os.defpath), "HOME": str(self._directory / "state")}

    def _run(self, command: list[str], content: bytes, *, as_root: bool = False) -> None:
        try:
            result = subprocess.run(
                command if as_root else [*_unprivileged(), *command], input=content, capture_output=True, check=False,
                cwd=self._directory, env=self._environment(), timeout=TIMEOUT_S,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            raise Conflict(f"Caddy did not accept its configuration within {TIMEOUT_S:g} s") from None
        if result.returncode:
            raise Conflict(f"Caddy cannot be configured: {_last_line(result.stderr)}")

    def _start(self) -> None:
        # Caddy would share a port with another Caddy without an error, and each would get half of the requests.
        if taken := [port for port in PORTS if ("tcp", port) in listening_ports(())]:
            raise Conflict(f"another program listens on port {taken[0]}. Stop it, as with `systemctl stop caddy`")
        with (log := self._directory / "start.log").open("wb") as output:
            self._child = subprocess.Popen(
                [*_unprivileged(), *self._arguments()], stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                cwd=self._directory, env=self._environment(), start_new_session=True,
            )  # fmt: skip
        deadline_s = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline_s and not {("tcp", port) for port in PORTS} <= listening_ports(()):
            if self._child.poll() is not None:
                raise Conflict(f"Caddy exited: {_last_line(log.read_bytes())}")
            time.sleep(POLL_S)

    def news(self, stored: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return the cluster's files that must replace Caddy's own.

        A file that has not changed in the cluster since `note` is left alone, because Caddy may have renewed it.
        """
        noted = set(read_text_or_empty(self._noted).split())
        changed = {name: content for name, content in stored.items() if _digest(content) not in noted}
        local = self.shared_files() if changed else {}
        return {name: content for name, content in changed.items() if local.get(name) != content}

    def note(self, stored: Mapping[str, bytes]) -> None:
        """Record that Caddy's storage has these files of the cluster, or newer ones."""
        ensure_content(self._noted, " ".join(sorted(map(_digest, stored.values()))))

    def shared_files(self) -> dict[str, bytes]:
        """Return the files of Caddy's storage that the cluster shares. Links are ignored. Raises OSError."""
        files, root = {}, self._directory.resolve() / STORAGE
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
        for number in (signal.SIGTERM, signal.SIGKILL):
            deadline_s = time.monotonic() + TIMEOUT_S
            if self._is_running():
                with suppress(ProcessLookupError):
                    os.kill(self._pid, number)
            while self._is_running() and time.monotonic() < deadline_s:
                time.sleep(POLL_S)
        shutil.rmtree(self._directory)


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _account() -> pwd.struct_passwd:
    try:
        return pwd.getpwnam("caddy")
    except KeyError:
        raise Conflict("the account caddy does not exist. Create it with `useradd -r caddy`") from None


def _unprivileged() -> list[str]:
    account, capabilities = _account(), "-all,+net_bind_service"
    identity = [f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--clear-groups", "--no-new-privs"]
    return ["setpriv", *identity, f"--inh-caps={capabilities}", f"--ambient-caps={capabilities}"]


def _last_line(output: bytes) -> str:
    return output.decode(errors="replace").strip().rpartition("\n")[2][-300:]
