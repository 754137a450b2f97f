"""Run a release's own end-to-end and Python client tests against the current code.

    python -m tests.upgrade.released_tests [--release COMMIT] [FILE...] [-- PYTEST_OPTION...]

The exit code is 0 if the failures are exactly those in `expected.py`, 1 if they are not, and 2 after a partial run.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.upgrade import released
from tests.upgrade.released_tests import expected, fixtures, results
from tests.upgrade.released_tests.moved_names import MovedNames

DEFAULT_TESTS = ("tests/end_to_end", "tests/fofoca")
RELEASED_PATHS = ("tests", "docs", "examples", "README.md")
"""The tests run the programs of the manual and the examples, so those come from the release too."""
PYTEST_CONFIG = "released.toml"
INCOMPLETE = 2


def release_commit(text: str) -> str:
    for number, commit in enumerate(released.COMMITS, start=1):
        if text == f"0.{number}" or (len(text) >= 7 and commit.startswith(text)):
            return commit
    known = ", ".join(commit[:7] for commit in released.COMMITS)
    raise argparse.ArgumentTypeError(f"{text} is not a release. Use a number such as 0.5, or one of {known}.")


def build_tree(tree: Path, commit: str) -> None:
    """Fill a directory with the release's tests, and with links to everything else in the working tree."""
    present = released.git("ls-tree", "--name-only", commit, *RELEASED_PATHS).decode().split()
    subprocess.run(["tar", "-x", "-C", tree], input=released.git("archive", commit, *present), check=True)
    (tree / PYTEST_CONFIG).write_bytes(released.git("show", f"{commit}:pyproject.toml"))
    for name in (".git", ".venv", *released.git("ls-tree", "--name-only", "HEAD").decode().split()):
        if name not in RELEASED_PATHS:
            (tree / name).symlink_to(released.REPOSITORY / name)
    moved = MovedNames(commit)
    for path in (tree / "tests").rglob("*.py"):
        path.write_text(moved.update(path.read_text()))
    fixtures.adapt(tree, commit)


def run_tests(tree: Path, commit: str, files: list[str], pytest_options: list[str]) -> int:
    report = tree / "results.xml"
    command = [sys.executable, "-m", "pytest", "-c", PYTEST_CONFIG, "--continue-on-collection-errors"]
    command += [f"--junit-xml={report}", "-o", "junit_family=xunit1"]
    if not files:
        files = [name for name in DEFAULT_TESTS if (tree / name).exists()]
        for name, reason in expected.OMITTED.items():
            print(f"Omitted: {name}\n    {reason}", flush=True)
            command.append(f"--ignore={name}")
    # With CI set, the release would compare its skipped tests with the CI machines of its time.
    environment = {name: value for name, value in os.environ.items() if name != "CI"}
    with subprocess.Popen([*command, *files, *pytest_options], cwd=tree, env=environment) as process:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C, pytest needs the tree to remove its labs.
    if process.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED) or not report.exists():
        print(f"The run is incomplete, because pytest exited with code {process.returncode}.", file=sys.stderr)
        return INCOMPLETE
    outcomes = results.read(report)
    if not outcomes:
        print("No test ran. Add `-- -rs` for the reasons of skipped tests.", file=sys.stderr)
        return INCOMPLETE
    return 0 if results.compare(outcomes, expected.differences_from(commit)) else 1


def main(words: list[str]) -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.upgrade.released_tests", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--release", type=release_commit, default=released.PREVIOUS, help="default: the previous one")
    parser.add_argument("files", nargs="*", metavar="FILE", help="a path or a test ID in that release")
    separator = words.index("--") if "--" in words else len(words)
    arguments = parser.parse_args(words[:separator])
    # Containers have their own /tmp, and some tests run their files in containers.
    cache = released.REPOSITORY / ".pytest_cache"
    cache.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="released-", dir=cache) as directory:
        tree = Path(directory)
        tree.chmod(0o755)
        try:
            build_tree(tree, arguments.release)
        except subprocess.CalledProcessError:
            print(f"Cannot export {arguments.release[:7]}. Use a clone with the full history.", file=sys.stderr)
            return INCOMPLETE
        return run_tests(tree, arguments.release, arguments.files, words[separator + 1 :])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
