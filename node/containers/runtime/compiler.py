"""Compile the C programs in `native/`, once for each version of their sources.

A host may have any compiler, so each program has a list of flag sets, from the most hardened to the most portable. The
first set that produces a working program is used. Warnings are errors only in `programs.py --check`.
"""

import hashlib
import os
import platform
import shutil
import struct
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from node.host.public_programs import is_public

SOURCE_DIRECTORY = Path(__file__).with_name("native")
SHARED_DIRECTORY = SOURCE_DIRECTORY / "shared"
PREBUILT_DIRECTORY = Path(__file__).parent
"""The directory in which packages and `make setup` store the programs, so that agents need no compiler."""
HARDENING = (
    "-U_FORTIFY_SOURCE",
    "-D_FORTIFY_SOURCE=2",
    "-fstack-protector-strong",
    "-fstack-clash-protection",
    "-Wl,-z,relro,-z,now,-z,noexecstack",
)
COMPILE_TIMEOUT_S = 180
USAGE_ERROR = 2
_PT_INTERP = 3


@dataclass(frozen=True)
class Program:
    """A C program. It consists of the files in `native/NAME/`, and the `shared` files from `native/shared/`.

    Programs are linked statically where possible, because some of them run inside users' images.
    """

    name: str
    shared: tuple[str, ...] = ()
    compilers: tuple[str, ...] = ("musl-gcc", "cc", "gcc", "clang", "tcc")
    flag_sets: tuple[tuple[str, ...], ...] = (
        ("-Os", "-s", *HARDENING, "-fPIE", "-static-pie"),
        ("-Os", "-s", *HARDENING, "-static"),
        ("-Os", "-s", "-static"),
        ("-O1",),
        (),
    )

    @property
    def sources(self) -> list[Path]:
        return [*sorted(SOURCE_DIRECTORY.glob(f"{self.name}/*.c")), *(SHARED_DIRECTORY / name for name in self.shared)]

    def file_name(self) -> str:
        """Return the name of the compiled file, which changes with the sources, the flags and the architecture."""
        digest = hashlib.sha256(f"{platform.machine()} {self.flag_sets}".encode())
        for path in (*self.sources, *sorted(SOURCE_DIRECTORY.glob("*/*.h"))):
            digest.update(path.read_bytes())
        return f"{self.name}-{digest.hexdigest()[:16]}"

    def command(self, compiler: str, flags: Sequence[str], output: Path) -> list[str]:
        return [compiler, "-D_GNU_SOURCE", f"-I{SHARED_DIRECTORY}", *flags, "-o", str(output), *map(str, self.sources)]


def ensure_compiled(program: Program, cache: Path, works: Callable[[Path], bool] | None = None) -> Path | None:
    """Return the path of a compiled program, or None if no compiler works.

    A prebuilt program is preferred. `works` tests the result. By default the program is executed.
    """
    works = works or _exits_with_usage_error
    binary = cache / program.file_name()
    prebuilt = PREBUILT_DIRECTORY / binary.name
    if prebuilt.exists() and works(prebuilt):
        if prebuilt == binary or is_public(prebuilt):
            return prebuilt
        return _copy_to_cache(prebuilt, binary)
    if works(binary):
        return binary
    for compiler in filter(shutil.which, program.compilers):
        for flags in program.flag_sets:
            if _compile(program, compiler, flags, binary, works):
                return binary
    return None


def _copy_to_cache(prebuilt: Path, binary: Path) -> Path:
    """Copy a prebuilt program to the cache.

    Container users execute it, and cannot traverse directories such as /root.
    """
    if not binary.exists():
        binary.parent.mkdir(parents=True, exist_ok=True)
        temporary = binary.with_name(f".{binary.name}.{os.getpid()}")
        shutil.copy(prebuilt, temporary)
        temporary.replace(binary)
    return binary


def _compile(
    program: Program, compiler: str, flags: Sequence[str], binary: Path, works: Callable[[Path], bool]
) -> bool:
    binary.parent.mkdir(parents=True, exist_ok=True)
    temporary = binary.with_name(f".{binary.name}.{os.getpid()}")
    command = program.command(compiler, flags, temporary)
    try:
        result = subprocess.run(command, capture_output=True, timeout=COMPILE_TIMEOUT_S, check=False)
        # musl-gcc accepts -static-pie, but its result needs a loader that images do not have.
        if result.returncode != 0 or ("-static-pie" in flags and needs_loader(temporary)) or not works(temporary):
            return False
        temporary.replace(binary)
    except OSError, subprocess.TimeoutExpired:
        return False
    finally:
        temporary.unlink(missing_ok=True)
    return True


def needs_loader(binary: Path) -> bool:
    """Return whether an ELF file for this host names a dynamic loader in its program headers."""
    content = binary.read_bytes()
    is_64_bit = content[4] == 2  # EI_CLASS is ELFCLASS64
    # These are e_phoff, e_phentsize and e_phnum. Each program header begins with its type.
    offset, size, count = struct.unpack_from("=32xQ14xHH" if is_64_bit else "=28xI10xHH", content)
    return any(struct.unpack_from("=I", content, offset + index * size)[0] == _PT_INTERP for index in range(count))


def _exits_with_usage_error(binary: Path) -> bool:
    try:
        return subprocess.run([str(binary)], capture_output=True, timeout=10, check=False).returncode == USAGE_ERROR
    except OSError, subprocess.TimeoutExpired:
        return False
