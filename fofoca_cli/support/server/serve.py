"""The command server's main loop. The server never receives a caller's descriptors, so it cannot keep them open."""

import gc
import os
import select
import signal
import socket
import struct
import sys
import time
from typing import NoReturn

from fofoca_cli.support.exit_codes import die_by_signal
from fofoca_cli.support.server.context import is_stopped, read_context
from fofoca_cli.support.server.loaded_code import LoadedCode
from fofoca_cli.support.server.worker import NUMBER, READY, REPORT_BYTES_MAX, run_worker, send_number

IDLE_S = 5
LIFETIME_S = 600
"""Limits the age of everything that libraries cache, such as the host's time zone."""
STOP_CHECK_S = 0.1
WORKERS_MAX = 128
"""Further callers run their commands directly."""
PRELOADED = ("program", "sbatch", "squeue", "sacct")
_PEER = struct.Struct("iII")


class _Worker:
    def __init__(self, pid: int, control: socket.socket) -> None:
        self.pid = pid
        self.control = control
        self.launcher: socket.socket | None = None
        self.launcher_pid = 0
        self.is_stopped = False

    def close(self) -> None:
        self.control.close()
        if self.launcher is not None:
            self.launcher.close()


class _Server:
    def __init__(self, listener: socket.socket, owner_pidfd: int, code: LoadedCode) -> None:
        self._listener = listener
        self._owner_pidfd = owner_pidfd
        self._code = code
        self._context = read_context(os.getpid())
        self._workers: dict[int, _Worker] = {}
        """All children by the descriptor of their control socket."""
        self._spares: list[_Worker] = []
        self._is_accepting = True
        self._used_s = time.monotonic()
        self._poller = select.poll()
        self._poller.register(listener, select.POLLIN)
        self._poller.register(owner_pidfd, select.POLLIN)

    def run(self) -> None:
        """Serve until the server is idle or outdated, or its owner exits. Then wait for the running commands."""
        checked_s = time.monotonic()
        expires_s = checked_s + LIFETIME_S
        while self._is_accepting or self._workers:
            if self._is_accepting and not self._spares:
                self._fork_spare()
            for descriptor, _ in self._poller.poll(STOP_CHECK_S * 1000):
                if descriptor in self._workers:
                    self._on_worker(self._workers[descriptor])
                elif descriptor == self._owner_pidfd:
                    self._stop_accepting()
                elif self._spares:
                    self._accept(self._spares[-1])
            now_s = time.monotonic()
            if now_s >= checked_s + STOP_CHECK_S:
                checked_s = now_s
                self._mirror_stops()
            if now_s >= min(self._used_s + IDLE_S, expires_s):
                self._stop_accepting()

    def _fork_spare(self) -> None:
        try:
            control, worker_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            pid = os.fork()
        except OSError:  # A limit is reached, so the user needs this process's resources.
            self._stop_accepting()
            return
        if pid == 0:
            control.close()
            self._become_worker(worker_end)
        worker_end.close()
        self._workers[control.fileno()] = _Worker(pid, control)
        self._spares.append(self._workers[control.fileno()])
        self._poller.register(control, select.POLLIN)

    def _become_worker(self, control: socket.socket) -> NoReturn:
        try:
            self._listener.close()
            os.close(self._owner_pidfd)
            for worker in self._workers.values():
                worker.close()
            run_worker(control, self._code)
        except KeyboardInterrupt as interruption:
            die_by_signal(interruption)
        finally:
            os._exit(1)

    def _accept(self, worker: _Worker) -> None:
        launcher, _ = self._listener.accept()
        pid, uid, gid = _PEER.unpack(launcher.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))
        if (uid, gid) != (os.geteuid(), os.getegid()) or len(self._workers) > WORKERS_MAX or not self._is_equal(pid):
            launcher.close()
            return
        if not self._code.is_current():
            self._stop_accepting()
            launcher.close()
            return
        self._spares.remove(worker)
        try:
            worker.control.sendmsg([b"\0"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, NUMBER.pack(launcher.fileno()))])
        except OSError:  # The worker was killed. The launcher runs the command itself.
            worker.control.shutdown(socket.SHUT_WR)
            launcher.close()
            return
        worker.launcher = launcher
        worker.launcher_pid = pid

    def _is_equal(self, pid: int) -> bool:
        return self._context is not None and read_context(pid) == self._context

    def _on_worker(self, worker: _Worker) -> None:
        """Handle the message of a worker that has run its command, or the exit of any worker."""
        try:
            report = worker.control.recv(REPORT_BYTES_MAX)
        except ConnectionResetError:  # The worker was killed before it received the connection.
            report = b""
        if not report:
            self._reap(worker)
            return
        self._used_s = time.monotonic()
        if report == READY:
            self._reuse(worker)
        elif self._is_accepting and 1 < len(report) < REPORT_BYTES_MAX:
            self._code.load_additions(report[1:])
            self._dismiss_spares()

    def _reuse(self, worker: _Worker) -> None:
        if worker.launcher is not None:
            worker.launcher.close()
            worker.launcher = None
        self._spares.append(worker)
        if not self._is_accepting:
            self._dismiss_spares()

    def _reap(self, worker: _Worker) -> None:
        _, status = os.waitpid(worker.pid, 0)
        if worker.launcher is not None and os.WIFSIGNALED(status):
            send_number(worker.launcher, -os.WTERMSIG(status))
        if worker in self._spares:
            self._stop_accepting()
        self._poller.unregister(worker.control)
        del self._workers[worker.control.fileno()]
        worker.close()

    def _mirror_stops(self) -> None:
        """Stop and continue each worker with its launcher, which cannot forward SIGSTOP."""
        for worker in self._workers.values():
            must_stop = worker.launcher is not None and is_stopped(worker.launcher_pid)
            if must_stop or worker.is_stopped:
                os.kill(worker.pid, signal.SIGSTOP if must_stop else signal.SIGCONT)
            worker.is_stopped = must_stop

    def _dismiss_spares(self) -> None:
        while self._spares:
            self._spares.pop().control.shutdown(socket.SHUT_WR)

    def _stop_accepting(self) -> None:
        if self._is_accepting:
            self._is_accepting = False
            self._poller.unregister(self._listener)
            self._poller.unregister(self._owner_pidfd)
            self._listener.close()
            self._dismiss_spares()


def main() -> NoReturn:
    """Run the server. The arguments are the descriptors of its listening socket and of its owner's pidfd."""
    gc.set_threshold(500_000)  # as in the commands' scripts
    code = LoadedCode()
    code.load(f"fofoca_cli.slurm.commands.{name}" for name in PRELOADED)
    _Server(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]), code).run()
    os._exit(0)
