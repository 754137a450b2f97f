"""Compile the PMI server of `srun`, and bundle OpenPMIx with the libraries that it needs.

OpenPMIx and libevent come from conda-forge. hwloc is compiled from Debian's source, because conda-forge's build needs
libxml2, ICU and libiconv, which are twenty times its size.
"""

import os
import tempfile
from pathlib import Path

from node.containers.runtime.steps import PMI_SERVER
from tools.packages import conda, debian, interpreter, native, pins
from tools.packages.common import PREFIX, cached, copy, run

OMITTED_FEATURES = ("cairo", "io", "libudev", "libxml2", "plugins")
HWLOC = "lib/libhwloc.so.15"
LIBRARIES = ("lib/libpmix.so.2", "lib/libevent_core-2.1.so.7", "lib/libevent_pthreads-2.1.so.7")


def layer() -> Path:
    """Return the PMI server's part of the package's tree."""
    inputs = [Path(__file__), conda.environment("pmix"), _hwloc(), PMI_SERVER.file_name()]
    return cached("pmix", inputs, _build)


def _build(root: Path) -> None:
    environment = conda.environment("pmix")
    program = root / native.HELPERS / PMI_SERVER.file_name()
    program.parent.mkdir(parents=True)
    paths = (f"-isystem{environment}/include", f"-L{environment}/lib", "-Wl,--allow-shlib-undefined")
    run(*PMI_SERVER.command(str(conda.tool("gcc")), (*paths, *PMI_SERVER.flag_sets[0]), program))
    with tempfile.TemporaryDirectory() as scratch:
        copy(_hwloc() / HWLOC, Path(scratch, HWLOC))
        for name in LIBRARIES:
            copy(environment / name, Path(scratch, name))
        interpreter.bundle_libraries(program, Path(scratch), root / PREFIX)
    # The path is absolute because the agent copies the program next to srun.
    run(conda.tool("patchelf"), "--set-rpath", f"/{PREFIX}/lib", program)
    conda.copy_licences(environment, set(LIBRARIES), root)
    debian.copy_licence(pins.load(debian.SOURCE_GROUP, "hwloc")[0], _hwloc() / "copyright", root)


def _hwloc() -> Path:
    """Return a directory with the compiled library and its copyright file."""
    return cached(
        "hwloc", [OMITTED_FEATURES, pins.load(debian.SOURCE_GROUP, "hwloc"), pins.load("toolchain")], _compile_hwloc
    )


def _compile_hwloc(directory: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, "source")
        debian.unpack_source("hwloc", source)
        options = (f"--disable-{feature}" for feature in OMITTED_FEATURES)
        run(source / "configure", f"CC={conda.tool('gcc')}", "CFLAGS=-O2", *options, cwd=source)
        run("make", f"-j{os.cpu_count()}", "-C", source / "hwloc")
        copy(source / "hwloc/.libs" / Path(HWLOC).name, directory / HWLOC)
        copy(source / "debian/copyright", directory / "copyright")
