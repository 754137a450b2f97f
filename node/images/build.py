"""Build Debian and Ubuntu root file systems with mmdebstrap, and report progress.

This module validates build requests and runs mmdebstrap with time and size limits. Package scripts run as root in
mmdebstrap's mount namespace and chroot, so users who may build images must be trusted with the host.
"""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from node.base import lab_hints
from node.base.errors import InvalidValue
from node.base.plain_text import printable
from node.base.processes import Process, start_process
from node.config.sections import ImagesSection
from node.images.errors import ImageError

PACKAGES_MAX = 500
LINE_BYTES_MAX = 300
LINES_MAX = 5_000
VARIANTS = ("essential", "apt", "minbase", "standard")
APT = Path("/etc/apt")
HOST_SOURCES = (APT / "sources.list.d/debian.sources", APT / "sources.list.d/ubuntu.sources", APT / "sources.list")
INHERITED_VARIABLES = ("http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")

_SUITE = re.compile(r"[a-z][a-z0-9-]{0,39}")
_PACKAGE = re.compile(r"[a-z0-9][a-z0-9+.-]{1,99}(:[a-z0-9-]{1,20})?")
_LOG_LINE = re.compile(rb"[IWE]: ")


class BuildRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to build an image: a distribution release, a variant and additional packages."""

    suite: str
    include: tuple[str, ...] = ()
    variant: str = "minbase"


_decode = msgspec.json.Decoder(BuildRequest).decode


def parse_build_request(body: bytes) -> BuildRequest:
    """Parse and validate the JSON of a build request. Raises InvalidValue if it is invalid."""
    try:
        request = _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidValue(
            "body", body[:60].decode("utf-8", "replace"), f"The body must be a build request: {error}."
        ) from None
    if not _SUITE.fullmatch(request.suite):
        raise InvalidValue("suite", request.suite[:80], "Use the name of a release, such as bookworm.")
    if request.variant not in VARIANTS:
        raise InvalidValue("variant", request.variant[:80], f"Use one of {', '.join(VARIANTS)}.")
    if len(request.include) > PACKAGES_MAX:
        raise InvalidValue("include", f"{len(request.include)} packages", f"Specify at most {PACKAGES_MAX} packages.")
    for package in request.include:
        if not _PACKAGE.fullmatch(package):
            raise InvalidValue("include", package[:120], "Use package names, such as ca-certificates.")
    return request


async def build(request: BuildRequest, target: Path, scratch: Path, settings: ImagesSection) -> AsyncGenerator[str]:
    """Build a root file system tar at `target`, and yield mmdebstrap's progress messages.

    `scratch` is created as the working directory. Raises ImageError if mmdebstrap is missing, fails or times out. Its
    process group is always killed on exit.
    """
    program = shutil.which("mmdebstrap")
    if program is None:
        raise ImageError(
            "mmdebstrap is not installed on this node. Install the mmdebstrap package, or build on another node."
        )
    command = _command(program, request, target, settings)
    await trio.Path(scratch).mkdir(mode=0o700)
    build_log = _BuildLog()
    process = await start_process(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        start_new_session=True,
        env=_environment(scratch),
    )
    try:
        deadline = trio.current_time() + settings.build_timeout_s
        while chunk := await _read_stderr(process, deadline, settings.build_timeout_s):
            for line in build_log.feed(chunk):
                yield line
        if await process.wait() != 0:
            reason = build_log.reason or f"exit code {process.returncode}"
            raise ImageError(f"mmdebstrap failed: {reason}{lab_hints.sealed_hint()}")
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            await process.wait()
            await trio.to_thread.run_sync(lambda: shutil.rmtree(scratch, ignore_errors=True))


async def _read_stderr(process: Process, deadline: float, timeout_s: float) -> bytes:
    assert process.stderr is not None, "the process was started with stderr=PIPE"
    with trio.move_on_at(deadline):
        return bytes(await process.stderr.receive_some(4096))
    raise ImageError(f"mmdebstrap timed out after {timeout_s:g} s (images.build_timeout_s).")


class _BuildLog:
    """Splits mmdebstrap's output into a limited number of log lines, and records the first error."""

    def __init__(self) -> None:
        self._rest = b""
        self._count = 0
        self.reason = ""

    def feed(self, chunk: bytes) -> Sequence[str]:
        *lines, rest = (self._rest + chunk).split(b"\n")
        self._rest = rest[:LINE_BYTES_MAX]
        log_lines = [_format_line(line) for line in lines if _LOG_LINE.match(line)]
        for line in log_lines:
            if line.startswith("E: ") and not self.reason:
                self.reason = line.removeprefix("E: ")
        remaining = max(0, LINES_MAX - self._count)
        self._count += len(log_lines)
        return log_lines[:remaining]


def _format_line(line: bytes) -> str:
    return printable(line[:LINE_BYTES_MAX].decode("utf-8", "replace"))


def _command(program: str, request: BuildRequest, target: Path, settings: ImagesSection) -> list[str]:
    command = [program, f"--variant={request.variant}", "--format=tar"]
    if os.geteuid() == 0:
        # APT's download user cannot access the private directory.
        command.append('--aptopt=APT::Sandbox::User "root"')
    if request.include:
        command.append(f"--include={','.join(request.include)}")
    command += [request.suite, str(target), *_sources(request.suite, settings.build_mirror)]
    prlimit = shutil.which("prlimit")
    if not prlimit:
        raise ImageError(
            "Cannot limit the size of the build, because prlimit is not installed on this node. "
            "Install the util-linux package, or build on another node."
        )
    return [prlimit, f"--fsize={settings.disk_bytes_max}", *command]


def _sources(suite: str, mirror: str | None) -> list[str]:
    """Return the package sources: the configured mirror, or else the host's APT sources if they include the suite."""
    if mirror:
        return [mirror]
    suite_outside_comments = re.compile(rf"(?m)^(?!#).*\b{re.escape(suite)}\b")
    for path in HOST_SOURCES:
        with suppress(OSError):
            if suite_outside_comments.search(path.read_text(errors="replace")):
                return [str(path)]
    return []


def _environment(scratch: Path) -> dict[str, str]:
    inherited = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
    return {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8", "TMPDIR": str(scratch), **inherited}
