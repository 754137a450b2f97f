"""Compile lxc-execute and lxc-attach from Debian's source.

LXC is linked dynamically, because Fofoca preloads join.c into it. It uses the host's libcap, libseccomp and libselinux,
which systemd needs too.
"""

import os
import re
import tempfile
from pathlib import Path

from tools.packages import conda, debian, pins
from tools.packages.common import PREFIX, BuildError, cached, copy, run, write

PROGRAMS = ("src/lxc/tools/lxc-execute", "src/lxc/tools/lxc-attach")
LIBRARY_DIRECTORY = f"{PREFIX}/lib/lxc"
REQUIRED_FEATURES = ("APPARMOR", "LIBCAP", "SECCOMP", "SELINUX")
OPTIONS = (
    f"--prefix=/{PREFIX}",
    f"--sysconfdir=/{PREFIX}/etc",
    "--libdir=lib",
    "--localstatedir=/var",
    "-Db_lto=false",
    "-Ddebug=false",
    "-Doptimization=2",
    "-Dcommands=false",
    "-Ddbus=false",
    "-Ddistrosysconfdir=default",
    "-Dexamples=false",
    "-Dinit-script=[]",
    "-Dinstall-init-files=false",
    "-Dman=false",
    "-Dopenssl=false",
    "-Dspecfile=false",
)


def layer() -> Path:
    """Return LXC's part of the package's tree."""
    inputs = [pins.load(debian.SOURCE_GROUP, "lxc"), pins.load("toolchain"), debian.unpacked("libselinux1-dev")]
    return cached("lxc", [Path(__file__), *inputs], _build)


def _build(root: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, "source")
        output = Path(scratch, "output")
        debian.unpack_source("lxc", source)
        debian.copy_licence(pins.load(debian.SOURCE_GROUP, "lxc")[0], source / "debian/copyright", root)
        _compile(source, output)
        files = [copy(output / name, root / PREFIX / "libexec" / Path(name).name, 0o755) for name in PROGRAMS]
        files.append(copy(output / "liblxc.so.1", root / LIBRARY_DIRECTORY / "liblxc.so.1"))
    run(conda.tool("strip"), *files)
    run(conda.tool("patchelf"), "--remove-rpath", *files)
    # The path is absolute because lxc-attach executes a copy of itself in memory, for which $ORIGIN has no meaning.
    run(conda.tool("patchelf"), "--set-rpath", f"/{LIBRARY_DIRECTORY}", *files)
    write(root / LIBRARY_DIRECTORY / "rootfs/README", "LXC mounts a container's root here while it starts.\n")


def _compile(source: Path, output: Path) -> None:
    descriptions = source.parent / "pkgconfig"
    _describe_libraries(descriptions)
    variables = {
        "PATH": f"{conda.tool('meson').parent}:{os.defpath}",
        "CC": str(conda.tool("gcc")),
        "CFLAGS": "-D_FORTIFY_SOURCE=2",
        "LDFLAGS": "-Wl,--allow-shlib-undefined",
        "PKG_CONFIG_LIBDIR": str(descriptions),
        "PKG_CONFIG_PATH": str(descriptions),
    }
    run(conda.tool("meson"), "setup", output, source, *OPTIONS, variables=variables)
    # LXC omits a feature without an error if its library is missing.
    enabled = re.findall(r"#define HAVE_(\w+) 1", (output / "config.h").read_text())
    if missing := [feature for feature in REQUIRED_FEATURES if feature not in enabled]:
        raise BuildError(f"LXC was configured without {', '.join(missing)}. Update the libraries in {__file__}.")
    run(conda.tool("ninja"), "-C", output, f"-j{os.cpu_count()}", *PROGRAMS, variables=variables)


def _describe_libraries(directory: Path) -> None:
    """Write pkg-config files with the oldest versions that the supported hosts have."""
    toolchain = conda.environment("toolchain")
    selinux_headers = debian.unpacked("libselinux1-dev") / "usr/include"
    selinux = debian.unpacked("libselinux1") / "usr/lib/x86_64-linux-gnu/libselinux.so.1"
    libraries = (
        ("libapparmor", "3.0", "", ""),  # LXC tests for this library, but then uses /proc.
        ("libcap", "2.44", f"-I{toolchain}/include", toolchain / "lib/libcap.so"),
        ("libseccomp", "2.5.2", f"-I{toolchain}/include", toolchain / "lib/libseccomp.so"),
        ("libselinux", "3.3", f"-I{selinux_headers}", selinux),
    )
    for name, version, flags, library in libraries:
        text = f"Name: {name}\nDescription: {name}\nVersion: {version}\nCflags: {flags}\nLibs: {library}\n"
        write(directory / f"{name}.pc", text)
