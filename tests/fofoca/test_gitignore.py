"""Generated ignore files select the same paths as in Git."""

import os
import random
import shutil
import subprocess

import pytest

from fofoca import gitignore
from tests.fofoca.test_sync import selected, write

DIRECTORIES = ("", "a/", "a/ab/", "a/ab/a/", "Ab/", "Ab/a/")
FILES = ("b", "ba.c", "aab", "A.c", "a]", "[a", "*", "b b")
PIECES = ("a", "a", "b", "ab", "A", ".c", "*", "*", "?", "[ab]", "[!a]", "[]a]", "[A-a]", r"\*", r"\[", "]", " b")


def random_line(generator: random.Random) -> str:
    def segment() -> str:
        text = "".join(generator.choices(PIECES, k=generator.choice((1, 1, 2, 3))))
        return "**" if "**" in text or generator.random() < 0.15 else text

    path = "/".join(segment() for _ in range(generator.choice((1, 1, 2, 2, 3, 4))))
    return generator.choice(("", "", "", "!", "/", "!/")) + path + generator.choice(("", "", "", "/"))


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_generated_rules_ignore_the_same_files_as_git(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    names = {directory + name for directory in DIRECTORIES for name in FILES}
    root = write(tmp_path / "project", dict.fromkeys(names, ""))
    subprocess.run(["git", "init", "-q"], cwd=root, check=True)
    generator = random.Random(0)
    sources = ("../git/ignore", ".git/info/exclude", ".gitignore", "a/.gitignore", "a/ab/.gitignore")
    for _ in range(40):
        rules = {name: "\n".join(random_line(generator) for _ in range(generator.randrange(8))) for name in sources}
        write(root, rules)
        command = ["git", "check-ignore", "-z", "--stdin"]
        ignored = subprocess.run(command, cwd=root, input="\0".join(names), capture_output=True, text=True, check=False)
        expected = names - set(ignored.stdout.split("\0"))
        assert selected(root) & names == expected, rules
        if any(name.startswith("a/") for name in expected):
            below = {f"a/{name}" for name in selected(root / "a")}
            assert below & names == {name for name in expected if name.startswith("a/")}, rules


@pytest.mark.parametrize(
    ("line", "directories"), [("!a/*/c", ["a", "a/b"]), ("!a/**/x", ["a", "a/b", "a/b/c"]), ("!c", []), ("a/b/c", [])]
)
def test_only_a_negated_path_reaches_into_its_directories(tmp_path, line, directories):
    rules = gitignore.Rules().with_rules(gitignore.parse_rules(tmp_path, line))
    assert [
        name for name in ("a", "a/b", "a/b/c", "b") if rules.below(*name.split("/")).may_include_below()
    ] == directories
