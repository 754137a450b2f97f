"""Build launch.c, the program that starts a command as a host user, and encode its input."""

import struct
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from node.containers.runtime import compiler
from node.containers.runtime.spec import ContainerSpec, Session
from scheduler.model.placeholders import HOLD, PLACEHOLDER_SCRIPT, SLEEP_SCRIPT

LAUNCHER = compiler.Program(
    "launch", shared=("kept_output.c", "launch_report.c", "result_file.c", "sockets.c", "ulimits.c", "writer.c")
)
JOB_DIRECTORY = "/run/job"
"""The directory in a container that holds the launcher, its input file and the job's script."""
AGENT_DIRECTORY = "/run/fofoca"
"""The directory in a container that holds the node's socket for users. The path is the same as on the host."""
PROGRAM = f"{JOB_DIRECTORY}/launch"
SESSION_FILE = f"{JOB_DIRECTORY}/session"
SCRIPT = f"{JOB_DIRECTORY}/slurm_script"
SCRIPT_ALIAS = "script"
"""A second name for the script, in the same directory.

The first name is needed because scripts check `$0` for it to detect that they run as a job.
"""
COMMAND_BYTES_MAX = 120_000
"""The size of the arguments and variables that safely fits into the buffers of workers and warm containers."""


def build(cache: Path) -> Path | None:
    """Return the launcher's path, or None if no compiler works. The first call blocks for about a second."""
    program = compiler.ensure_compiled(LAUNCHER, cache)
    if program is not None:
        program.chmod(0o755)  # override the umask: containers' root users execute it
    return program


def encode_session(spec: ContainerSpec, session: Session) -> bytes:
    """Encode the launcher's input file: user, working directory, standard streams, environment and command."""
    return b"".join(f"{text}\0".encode("utf-8", "surrogateescape") for text in _session_fields(spec, session))


def exceeds_buffers(spec: ContainerSpec) -> bool:
    """Return whether a command is too large for workers and warm containers. A host user's is passed in a file."""
    return spec.session is None and len(encode_command(spec.argv, dict(spec.env))) > COMMAND_BYTES_MAX


def encode_command(argv: Sequence[str], env: Mapping[str, str]) -> bytes:
    """Encode a command for the launcher's `keep` mode, as the counts followed by the arguments and the environment.

    The result must not be visible to other users of the host.
    """
    texts = (*argv, *(f"{name}={value}" for name, value in env.items()))
    content = b"".join(f"{text}\0".encode("utf-8", "surrogateescape") for text in texts)
    return struct.pack("3i", len(argv), len(env), len(content)) + content


def _session_fields(spec: ContainerSpec, session: Session) -> Iterator[str]:
    yield f"u{session.uid}"
    yield f"g{session.gid}"
    yield f"G{_join_ids(session.groups)}"
    yield f"m{session.umask:o}"
    yield f"d{spec.workdir}"
    yield f"i{session.stdin}"
    yield f"o{session.stdout}"
    yield f"e{session.stderr}"
    if session.append:
        yield "a"
    if session.writes_directly:
        yield "D"
    if session.may_omit_output:
        yield "O"
    if spec.login is not None:
        yield "L"
    if spec.script in (HOLD, SLEEP_SCRIPT) or PLACEHOLDER_SCRIPT in spec.argv:
        yield "P"
    if spec.reuse_owner and spec.within:
        yield f"S{spec.files.shm_bytes or spec.memory_bytes}"
    yield from (f"V{name}={value}" for name, value in spec.env)
    yield from (f"W{argument}" for argument in spec.argv)


def writer_prefix(program: Path, session: Session, join: str) -> Sequence[str]:
    """Return the command prefix that also writes a command's output to the user's files.

    `join` is the process list of a cgroup for the writer to join.
    """
    return [str(program), "write", str(session.uid), str(session.gid), _join_ids(session.groups), join]


def _join_ids(groups: Sequence[int]) -> str:
    return ",".join(map(str, groups))
