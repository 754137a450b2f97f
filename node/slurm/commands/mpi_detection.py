"""Find out from a command's files which MPI library it uses, and whether it needs that library's launcher."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

LIBRARIES = (
    (re.compile(rb"\0libmpi(_\w+)?\.so\.40\0"), "pmix"),
    (re.compile(rb"\0libmpi(ch)?(cxx|fort)?\.so\.12\0"), "pmi2"),
)
"""Patterns for the library names of Open MPI, and of MPICH and its derivatives."""
DYNAMIC_CALLS = (b"comm_spawn", b"comm_connect", b"comm_accept", b"publish_name", b"lookup_name", b"session_init")
"""The MPI functions that only a launcher supports, in lower case. srun_mpi_detection.c has the same list."""
DYNAMIC_MPI4PY = re.compile(rb"MPIPoolExecutor|\.Spawn|\.Connect\(|Open_port|Publish_name|Lookup_name|Session\.Init")
OWN_LAUNCHERS = frozenset({"mpirun", "mpiexec", "mpi4py.futures"})
"""A command with one of these words starts its own processes, or uses the step's ranks as workers."""
IMPORT = re.compile(r"^[ \t]*(?:from[ \t]+([\w.]+)[ \t]+)?import[ \t]+(\([^()]*\)|.*)", re.MULTILINE)
COMMENT = re.compile(r"(?:^|\s)#.*")
WORD = re.compile(r"[\w./+-]+")
SCANNED_WORDS = 16
"""The number of a command's words that can name the program behind a wrapper or an interpreter."""
SCANNED_FILES = 200
SCAN_BYTES = 4 << 20
"""The number of bytes at the start of a file that are searched for the names of libraries and functions."""


def detect_mpi(program: str) -> str:
    """Detect a program's `--mpi` type from its libraries. Return "" if it has none."""
    text = _start_of_file(shutil.which(program) or "")
    if not text.startswith(b"\x7fELF"):
        return ""
    return next((kind for library_pattern, kind in LIBRARIES if library_pattern.search(text)), "")


def has_dynamic_call(words: Sequence[str]) -> bool:
    """Return whether a command, a program that its scripts name, or a module that they import needs a launcher."""
    words = words[:1] if detect_mpi(words[0]) else words[:SCANNED_WORDS]
    paths = list(dict.fromkeys(_named_files(words, ".")))
    uses_mpi4py = has_python_call = False
    for path in paths:  # The loop also visits the files that it appends.
        text = _start_of_file(path)
        first_line = text.partition(b"\n")[0]
        interpreter = first_line if first_line.startswith(b"#!") else b""
        directory = os.path.dirname(path)
        found: Iterable[str] = ()
        if text.startswith(b"\x7fELF"):
            names = text.lower() if b"libmpi" in text else b""
            if any(b"\0mpi_" + call in names for call in DYNAMIC_CALLS):
                return True
        elif path.endswith(".py") or b"python" in interpreter:
            uses_mpi4py |= b"mpi4py" in text
            has_python_call |= DYNAMIC_MPI4PY.search(text) is not None
            found = _imported_files(COMMENT.sub("", os.fsdecode(text)), directory)
        elif interpreter or path.endswith(".sh"):
            found = _named_files(WORD.findall(COMMENT.sub("", os.fsdecode(text))), directory)
        for other in found:
            if len(paths) < SCANNED_FILES and other not in paths:
                paths.append(other)
    return uses_mpi4py and has_python_call


def _named_files(words: Sequence[str], directory: str) -> Iterator[str]:
    """Yield the programs and scripts that the words of a command or of a shell script in `directory` can name."""
    parts = [part for word in words for part in (word, *WORD.findall(word))]  # `sh -c` gets a script as one word.
    if not OWN_LAUNCHERS.isdisjoint(map(os.path.basename, parts)):
        return
    for part in dict.fromkeys(parts):
        # A variable such as $HERE hides the start of a path.
        for path in (shutil.which(part) or part, os.path.join(directory, os.path.basename(part))):
            if os.path.isfile(path) and (path.endswith((".py", ".sh")) or os.access(path, os.X_OK)):
                yield os.path.abspath(path)
    for option, module in pairwise(words):
        if option == "-m":
            yield from _module_files(f"{module}.__main__", ".")


def _imported_files(source: str, directory: str) -> Iterator[str]:
    for package, names in dict.fromkeys(IMPORT.findall(source)):
        for name in WORD.findall(names) or [""]:
            yield from _module_files(f"{package}.{name}", directory)


def _module_files(name: str, directory: str) -> Iterator[str]:
    """Yield the files of a module and of its packages, unless they are installed in the interpreter's directories."""
    parts = [part for part in name.split(".") if part]
    if "mpi4py" in parts:  # The library defines all dynamic calls.
        return
    for root in (directory, ".", *os.environ.get("PYTHONPATH", "").split(":")):
        for count in range(len(parts)):
            path = os.path.abspath(os.path.join(root, *parts[: count + 1]))
            yield from filter(os.path.isfile, (f"{path}.py", f"{path}/__init__.py"))


def _start_of_file(path: str) -> bytes:
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return b""
    with open(path, "rb") as file:
        return file.read(SCAN_BYTES)
