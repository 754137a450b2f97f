"""Run the manual's transcripts command by command and compare the output with the page.

A transcript consists of `$ COMMAND` lines, each followed by its output. A backslash at the end of a line continues the
command. The real output may have different numbers, wider spacing and additional lines, and `...` matches any text. A
job ID on the page is replaced by the ID that the cluster assigned. The first `$ cat FILE.sh` for a file creates that
file.
"""

import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.end_to_end.command_line import COMMAND_TIMEOUT_S, FOFOCA, TIMEOUT_FACTOR

ROOT = Path(__file__).parents[2]
ID_DIGITS_MIN = 4


def run_transcript(page: str, run: Callable[[str], str], write: Callable[[str, str], object]) -> int:
    """Run a page's commands and return their number. `run` returns a command's output, and `write` creates a file."""
    ids: dict[str, str] = {}
    created: set[str] = set()
    steps = list(_steps(page))
    for command, expected in steps:
        name = command.removeprefix("cat ")
        if name != command and name.endswith(".sh") and name not in created:
            created.add(name)
            write(name, "\n".join(expected) + "\n")
            continue
        typed = "".join(ids.get(word, word) for word in re.split(r"(\d+)", command))
        output = run(typed)
        seen = re.search("".join(f"^{_pattern(line)}[ \t]*\n(?:.*\n)*?" for line in expected), output, re.MULTILINE)
        assert seen, f"{page}: {typed}\n{output}\nis not what stands there:\n" + "\n".join(expected)
        numbers = zip(re.findall(r"\d+", "\n".join(expected)), seen.groups(), strict=True)
        ids |= {written: given for written, given in numbers if len(written) >= ID_DIGITS_MIN}
    return len(steps)


def run_example(name: str, directory: Path, environment: dict[str, str]) -> str:
    """Run the README of an example in a copy of the example in `directory`, and return the output of all commands."""
    shutil.copytree(ROOT / "examples" / name, directory, dirs_exist_ok=True)
    environment = {**environment, "PATH": f"{Path(FOFOCA).parent}:{environment['PATH']}"}
    outputs = []

    def run(line: str) -> str:
        result = subprocess.run(
            ["sh", "-c", line], cwd=directory, env=environment, stdin=subprocess.DEVNULL, capture_output=True,
            text=True, check=False, timeout=COMMAND_TIMEOUT_S * TIMEOUT_FACTOR,
        )  # fmt: skip
        assert result.returncode == 0, (line, result.stderr)
        outputs.append(result.stdout)
        return result.stdout

    run_transcript(f"examples/{name}/README.md", run, lambda file, text: (directory / file).write_text(text))
    return "".join(outputs)


def copy_sweep_example(directory: Path) -> Path:
    """Copy the example that the README and the quick start change to. Their `cd` must then be skipped."""
    shutil.copytree(ROOT / "examples/parameter-sweep", directory, dirs_exist_ok=True, ignore=lambda *_: ["results"])
    return directory


def commands_of(page: str, section: str) -> list[str]:
    """Return the commands in a section that lists commands without their output."""
    text = (ROOT / page).read_text().partition(f"## {section}\n")[2].partition("\n## ")[0]
    lines = "\n".join(line.removeprefix("    ") for line in text.splitlines() if line.startswith("    "))
    return lines.replace("\\\n", "").splitlines()


def _steps(page: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each command of a page with its expected output."""
    blocks = re.findall(r"(?:^    .*\n)+", (ROOT / page).read_text(), re.MULTILINE)
    for block in (block.replace("\n    ", "\n").removeprefix("    ").replace("\\\n", "") for block in blocks):
        for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, *expected = part.rstrip("\n").split("\n")
            yield command, expected


def _pattern(line: str) -> str:
    words = re.escape(" ".join(line.split())).replace(r"\ ", r"[ \t]+").replace(r"\.\.\.", ".*")
    return r"[ \t]*" + re.sub(r"\d+", r"(\\d+)", words)
