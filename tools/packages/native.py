"""Provide the ready-made programs, and compile Fofoca's own C programs for all supported hosts."""

from pathlib import Path

from node.containers.runtime.lxc.cgroup_joiner import LIBRARY
from node.containers.runtime.programs import EXECUTABLES, PAM_MODULE
from tools.packages import conda, debian, interpreter, pins
from tools.packages.common import PREFIX, cached, copy, run

DEBIAN_PROGRAMS = {"busybox": "busybox-static", **debian.GO_PROGRAMS}
HELPERS = f"{PREFIX}/{interpreter.STANDARD_LIBRARY}/site-packages/node/containers/runtime"
SYS_PIDFD_OPEN = 434
"""The toolchain's kernel headers are older than this system call."""


def programs_layer() -> Path:
    """Return the part of the package's tree with busybox, Caddy, etcd and restic."""
    return cached("programs", [Path(__file__), Path(debian.__file__), pins.FILE], _copy_programs)


def helpers_layer() -> Path:
    """Return the part of the package's tree with Fofoca's C programs."""
    names = [program.file_name() for program in (*EXECUTABLES, LIBRARY, PAM_MODULE)]
    return cached("helpers", [Path(__file__), pins.FILE, names], _compile_helpers)


def _copy_programs(root: Path) -> None:
    directory = root / PREFIX / "libexec"
    for name, package in DEBIAN_PROGRAMS.items():
        copy(debian.unpacked(package) / "usr/bin" / name, directory / name, 0o755)
        _copy_debian_licence(package, root)
    for package in debian.GO_PROGRAMS.values():
        debian.copy_library_notices(package, root)


def _compile_helpers(root: Path) -> None:
    directory = root / HELPERS
    directory.mkdir(parents=True)
    gcc = str(conda.tool("gcc"))
    for program in EXECUTABLES:
        run(*program.command(gcc, (*program.flag_sets[0], *_musl_flags()), directory / program.file_name()))
    _copy_debian_licence("musl", root)
    for program in (LIBRARY, PAM_MODULE):
        output = directory / program.file_name()
        run(*program.command(gcc, (*program.flag_sets[0], f"-DSYS_pidfd_open={SYS_PIDFD_OPEN}"), output))
    # conda-forge's compiler adds its own directory to the library search path.
    run(conda.tool("patchelf"), "--remove-rpath", *directory.iterdir())


def _musl_flags() -> list[str]:
    """Return the flags that replace glibc with musl, whose licence puts no conditions on static linking."""
    musl = debian.unpacked("musl-dev")
    sysroot = run(conda.tool("gcc"), "-print-sysroot").strip()
    compiler_headers = run(conda.tool("gcc"), "-print-file-name=include").strip()
    headers = (f"{musl}/usr/include/x86_64-linux-musl", compiler_headers, f"{sysroot}/usr/include")
    libraries = musl / "usr/lib/x86_64-linux-musl"
    return ["-nostdinc", *(f"-isystem{path}" for path in headers), f"-B{libraries}", f"-L{libraries}"]


def _copy_debian_licence(package: str, root: Path) -> None:
    (pin,) = pins.load(debian.BINARY_GROUP, package)
    debian.copy_licence(pin, debian.unpacked(package) / "usr/share/doc" / package / "copyright", root)
