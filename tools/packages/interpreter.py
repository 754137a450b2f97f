"""Extract a private Python from conda-forge's environment.

The agent loads the host's NSS modules and libnftables. The dynamic loader would give them any loaded library that has
the name they need, such as libssl.so.3. Each bundled library therefore gets a name that no host uses.
"""

import shutil
from pathlib import Path

from tools.packages import conda
from tools.packages.common import PREFIX, cached, copy, run

NAME = f"python{conda.PYTHON_VERSION}"
STANDARD_LIBRARY = f"lib/{NAME}"
OMITTED = (
    *("__pycache__", "config-3*", "site-packages", "test", "_test*", "xx*"),
    *("idlelib", "tkinter", "_tkinter*", "turtle*", "curses", "_curses*", "readline.*.so"),
)
HOST_LIBRARY = "libgcc_s.so.1"
"""glibc loads the host's copy to unwind threads, and a process must not have two."""
HOST_DATA = {
    # OpenSSL reads both paths, and ignores a missing one. The first exists on EL, and the second on Debian and Ubuntu.
    "ssl/cert.pem": "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "ssl/certs": "/etc/ssl/certs",
    "share/zoneinfo": "/usr/share/zoneinfo",
}


def layer() -> Path:
    """Return the interpreter's part of the package's tree."""
    return cached("interpreter", [Path(__file__), conda.environment("python")], _build)


def _build(root: Path) -> None:
    source = conda.environment("python")
    prefix = root / PREFIX
    shutil.copytree(source / STANDARD_LIBRARY, prefix / STANDARD_LIBRARY, ignore=shutil.ignore_patterns(*OMITTED))
    program = copy(source / "bin" / NAME, prefix / "bin" / NAME, 0o755)
    program.with_name("python3").symlink_to(NAME)
    used_files = {f"bin/{NAME}"}
    for binary in (program, *prefix.rglob("*.so")):
        used_files |= bundle_libraries(binary, source, prefix)
    conda.copy_licences(source, used_files, root)
    run(program, "-I", "-B", "-m", "compileall", "-q", "-s", root, "-p", "/", prefix / STANDARD_LIBRARY)
    for name, target in HOST_DATA.items():
        (prefix / name).parent.mkdir(exist_ok=True)
        (prefix / name).symlink_to(target)


def bundle_libraries(binary: Path, source: Path, prefix: Path) -> set[str]:
    """Link a binary to private copies of the libraries from `source` that it needs, and return their original paths."""
    patchelf = conda.tool("patchelf")
    run(conda.tool("strip"), "--strip-unneeded", binary)
    run(patchelf, "--remove-rpath", binary)
    linked = run(patchelf, "--print-needed", binary).split()
    needed = [name for name in linked if name != HOST_LIBRARY and (source / "lib" / name).exists()]
    originals = {f"lib/{name}" for name in needed}
    for name in needed:
        private = prefix / "lib" / name.replace("lib", "libfofoca-", 1)
        if not private.exists():
            copy(source / "lib" / name, private)
            originals |= bundle_libraries(private, source, prefix)
            run(patchelf, "--set-soname", private.name, private)
        run(patchelf, "--replace-needed", name, private.name, binary)
    if needed:
        depth = len(binary.parent.relative_to(prefix).parts)
        run(patchelf, "--set-rpath", f"$ORIGIN/{'../' * depth}lib", binary)
    return originals
