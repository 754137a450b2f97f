"""Compiling the C programs: the choice of compiler, prebuilt programs, and hardening."""

import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from node.containers.runtime import compiler, programs, supervisor
from node.containers.runtime.errors import UnavailableError
from node.containers.runtime.supervisor import SUPERVISOR

WITHOUT_COMPILER = replace(SUPERVISOR, compilers=("no-such-compiler",))


@pytest.fixture
def prebuilt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Hide the programs that a checkout's setup has built, and return the empty directory that replaces theirs."""
    monkeypatch.setattr(compiler, "PREBUILT_DIRECTORY", tmp_path / "prebuilt")
    (tmp_path / "prebuilt").mkdir()
    return tmp_path / "prebuilt"


@pytest.mark.usefixtures("prebuilt")
@pytest.mark.parametrize("name", ["gcc", "tcc", "clang", "musl-gcc"])
def test_supervisor_builds_with_any_compiler(name: str, tmp_path: Path) -> None:
    if shutil.which(name) is None:
        pytest.skip(f"no {name}")
    binary = compiler.ensure_compiled(replace(SUPERVISOR, compilers=(name,)), tmp_path)
    assert binary.parent == tmp_path
    assert name == "tcc" or not compiler.needs_loader(binary)
    assert compiler.ensure_compiled(WITHOUT_COMPILER, tmp_path) == binary, "compiled once"


def test_prebuilt_binary_is_copied_out_of_private_directory(
    program: tuple[str, ...], prebuilt: Path, tmp_path: Path
) -> None:
    shutil.copy(program[0], prebuilt)
    assert tmp_path.stat().st_mode & 0o077 == 0
    assert compiler.ensure_compiled(WITHOUT_COMPILER, tmp_path / "cache").parent == tmp_path / "cache"


@pytest.mark.usefixtures("prebuilt")
def test_missing_compiler_error_names_package_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "SUPERVISOR", WITHOUT_COMPILER)
    with pytest.raises(UnavailableError, match="Install gcc"):
        supervisor.build(tmp_path)


@pytest.mark.skipif(shutil.which("cc") is None, reason="no compiler")
def test_warning_fails_the_check_but_not_the_build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "careless").mkdir()
    (tmp_path / "careless/careless.c").write_text("int main(void) { int unused; return 2; }\n")
    for name in ("join", "pam_fofoca"):
        (tmp_path / name).mkdir()
        (tmp_path / name / f"{name}.c").write_text(f"int {name}_variable;\n")
    careless = compiler.Program("careless")
    monkeypatch.setattr(compiler, "SOURCE_DIRECTORY", tmp_path)
    monkeypatch.setattr(programs, "EXECUTABLES", (careless,))
    monkeypatch.setattr(programs.steps, "PMI_SERVER", careless)
    assert programs.check() == 1
    assert compiler.ensure_compiled(careless, tmp_path / "cache") is not None
    (tmp_path / "careless/careless.c").write_text("int main(void) { return 2; }\n")
    assert programs.check() == 0


@pytest.mark.skipif(shutil.which("readelf") is None or bool(shutil.which("musl-gcc")), reason="needs gcc and binutils")
def test_supervisor_is_static_position_independent_and_has_no_executable_stack(program: tuple[str, ...]) -> None:
    headers = subprocess.run(["readelf", "-lW", program[0]], capture_output=True, text=True, check=True).stdout
    (stack,) = (line for line in headers.splitlines() if "GNU_STACK" in line)
    assert ("DYN (" in headers, "GNU_RELRO" in headers, "INTERP" in headers, "RWE" in stack) == (
        True,
        True,
        False,
        False,
    )
    assert compiler.needs_loader(Path(shutil.which("readelf")))
