"""Copy the running Python installation so that it runs without the original, which may be private to root."""

import os
import shutil
import stat
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

OMITTED = ("site-packages", "test", "idlelib", "config-3*")
RELATIVE_LIBRARY_PATH = b"$ORIGIN/../lib\0"


def copy_interpreter(target: Path) -> None:
    """Create `target` with bin/python3, the standard library, shared libraries and headers. Raises OSError."""
    prefix = Path(sys.base_prefix)
    for directory in (Path(os.__file__).parent, Path(sysconfig.get_path("include"))):
        if directory.is_dir():
            ignore = shutil.ignore_patterns(*OMITTED)
            shutil.copytree(
                directory, target / directory.relative_to(prefix), ignore=ignore, copy_function=link_or_copy
            )
    for library in prefix.glob("lib/*.so*"):
        if library.is_symlink() and "/" not in os.readlink(library):
            library.copy_into(target / "lib", follow_symlinks=False)
        elif library.is_file():
            link_or_copy(library, target / "lib" / library.name)
    program = target / "bin/python3"
    program.parent.mkdir()
    program.write_bytes(_relocated(Path(sys.executable).read_bytes(), prefix))
    program.chmod(0o755)


def _relocated(program: bytes, prefix: Path) -> bytes:
    """Make a program load libpython from its copy. Builds from source, such as pyenv's, contain the absolute path."""
    absolute = b"\0" + os.fsencode(prefix / "lib") + b"\0"
    if not sysconfig.get_config_var("Py_ENABLE_SHARED") or len(absolute) <= len(RELATIVE_LIBRARY_PATH):
        return program
    # The rest of the string stays, because the linker may have stored a symbol's name as its suffix.
    return program.replace(absolute, b"\0" + RELATIVE_LIBRARY_PATH + absolute[1 + len(RELATIVE_LIBRARY_PATH) :])


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Make a file readable at `target`. A hard link saves space, but it shares the owner and the mode."""
    status = os.lstat(source)
    is_readable = stat.S_IMODE(status.st_mode) in (0o644, 0o755)
    if stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and is_readable:
        with suppress(OSError):  # for example, the target is on another file system
            os.link(source, target)
            return
    shutil.copy2(source, target)
    os.chmod(target, 0o644)
