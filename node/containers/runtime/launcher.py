"""Builds launch.c, the program that starts a command as a user of this host, and writes its input file.

Owns the form of the file that it reads. May not know: LXC, jobs.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from node.containers.runtime import supervisor
from node.containers.runtime.spec import ContainerSpec, Session

SOURCE = Path(__file__).with_name("launch.c")
JOB_DIRECTORY = "/run/job"
"""The folder inside a container with this program, its input and the job's script."""
AGENT_DIRECTORY = "/run/fofoca"
"""The folder inside a container with the node's socket for users, as on the host."""
PROGRAM, SESSION_FILE, SCRIPT = f"{JOB_DIRECTORY}/launch", f"{JOB_DIRECTORY}/session", f"{JOB_DIRECTORY}/slurm_script"
SCRIPT_ALIAS = "script"
"""Another name of it, in the same folder; scripts look for the first one in `$0`, to see whether they are a job's."""


def build(cache: Path) -> Path | None:
    """Return the program; None if no compiler works. Blocks for about a second the first time."""
    program = supervisor.ensure_compiled(SOURCE, cache)
    if program is not None:
        program.chmod(0o755)  # independent of the agent's umask: the container's root executes it
    return program


def encode_session(spec: ContainerSpec, session: Session) -> bytes:
    """Return the program's input: user, folder, files, environment and command."""
    return b"".join(f"{text}\0".encode("utf-8", "surrogateescape") for text in _session_fields(spec, session))


def encode_command(argv: Sequence[str], env: Mapping[str, str]) -> bytes:
    """Return a command for `keep`, as the number of its words and the words. No other user of the host may see it."""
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
    yield from (f"V{name}={value}" for name, value in spec.env)
    yield from (f"W{argument}" for argument in spec.argv)


def writer_prefix(program: Path, session: Session, join: str) -> Sequence[str]:
    """Return the words before a command whose output goes to the user's files, too; `join`: a control group's list."""
    return [str(program), "write", str(session.uid), str(session.gid), _join_ids(session.groups), join]


def _join_ids(groups: Sequence[int]) -> str:
    return ",".join(map(str, groups))
