"""Each limit on input files in docs/reference/limits.md accepts its value and refuses the next one."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from scheduler.text_encoding import BadText, parse_json, parse_toml
from sim.json_tables import as_table
from tests.fofoca_cli.service_responses import service

Files = dict[str, str]
WEB = "services: {web: {image: x}}\n"
WEB_VALUES = 7
WEB_CHARACTERS = len("serviceswebimagex")


def web(fields: str) -> str:
    return f"services: {{web: {{image: x, {fields}}}}}\n"


def nested(depth: int, inside: str = "") -> str:
    return "[" * depth + inside + "]" * depth


def aliased_values(count: int) -> Files:
    lists, rest = divmod(count - WEB_VALUES - 2, 1000)
    items = [f"&a [{'a,' * 999}]", *["*a"] * (lists - 1), *["a"] * rest]
    return {"a.yaml": f"{WEB}x-a: [{','.join(items)}]"}


def aliased_text(count: int) -> Files:
    copies, rest = divmod(count - WEB_CHARACTERS - len("x-a"), 10_000)
    return {"a.yaml": f"{WEB}x-a: [&a {'a' * 10_000}, {'*a,' * (copies - 1)} '{'a' * rest}']"}


def extends_chain(steps: int) -> Files:
    bases = "".join(f"  s{step}: {{extends: s{step + 1}}}\n" for step in range(1, steps))
    return {"a.yaml": f"services:\n  web: {{extends: s1}}\n{bases}  s{steps}: {{image: x}}"}


def include_chain(steps: int) -> Files:
    files = {f"a{step or ''}.yaml": f"include: [a{step + 1}.yaml]" for step in range(steps)}
    return files | {f"a{steps}.yaml": WEB}


def included_files(count: int) -> Files:
    others = {f"a{number}.yaml": "volumes: {}" for number in range(1, count)}
    return {"a.yaml": f"{WEB}include: [{','.join(others)}]", **others}


def inserted_text(count: int) -> Files:
    copies, rest = divmod(count, 1024)
    return {"a.yaml": web(f"labels: ['{'$LONG' * copies}{'$ONE' * rest}']"), ".env": f"LONG={'a' * 1024}\nONE=a"}


def expanded_env_file(count: int) -> Files:
    copies, rest = divmod(count, 1024)
    return {"a.yaml": WEB, ".env": f"LONG={'a' * 1024}\nMORE={'$LONG' * (copies - 1)}\nREST={'a' * rest}"}


LIMITS: dict[str, tuple[int, str, Callable[[int], Files]]] = {
    "YAML size": (1 << 20, "1 MiB", lambda n: {"a.yaml": WEB.ljust(n, "#")}),
    "TOML size": (1 << 20, "1 MiB", lambda n: {"a.toml": "image = 'x'".ljust(n, "#")}),
    "env size": (1 << 20, "1 MiB", lambda n: {"a.yaml": WEB, ".env": "#" * n}),
    "YAML depth": (64, "64 levels", lambda n: {"a.yaml": f"{WEB}x-a: {nested(n - 1)}"}),
    "alias depth": (64, "64 levels", lambda n: {"a.yaml": f"{WEB}x-a: &a {nested(30)}\nx-b: {nested(n - 31, '*a')}"}),
    "TOML number": (100, "100 digits", lambda n: {"a.toml": f"image = 'x'\nenv.A = {'9' * n}"}),
    "values": (100_000, "100,000 values", aliased_values),
    "text": (4 << 20, "4,194,304 characters", aliased_text),
    "extends": (32, "32 steps", extends_chain),
    "include": (32, "32 steps", include_chain),
    "files": (100, "100 Compose files", included_files),
    "services": (1000, "1,000", lambda n: {"a.yaml": "services:\n web: {image: x}\n" + "".join(
        f" s{number}: {{}}\n" for number in range(1, n))}),
    "env files": (100, "100", lambda n: {"a.yaml": web(f"env_file: [{'e,' * n}]"), "e": ""}),
    "variable depth": (64, "64 levels", lambda n: {"a.yaml": web(f"user: '{'${NOT_SET:-' * n}1{'}' * n}'")}),
    "inserted text": (1 << 20, "1,048,576 characters", inserted_text),
    "env expansion": (1 << 20, "1,048,576 characters", expanded_env_file),
}  # fmt: skip


@pytest.fixture
def deploy(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> Callable[[Files], Any]:
    def run(files: Files) -> Any:
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        agent.prepare("PUT", "/v1/services/web", service())
        return fofoca("service", "deploy", "web", "--file", str(tmp_path / next(iter(files))))

    return run


@pytest.mark.parametrize("name", LIMITS)
def test_a_file_is_read_at_the_limit_and_refused_past_it(deploy: Any, tmp_path: Path, name: str) -> None:
    limit, message, files = LIMITS[name]
    accepted = deploy(files(limit))
    refused = deploy(files(limit + 1))
    assert accepted.code == 0, accepted.err
    assert (refused.code, message in refused.err, str(tmp_path) in refused.err) == (2, True, True), refused.err


@pytest.mark.parametrize(
    "files",
    [
        {
            "a.yaml": WEB
            + "x-0: &a0 {a: b}\n"
            + "".join(f"x-{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(40))
        },
        {"a.yaml": WEB + "x-a: &a [*a]"},
        {"a.yaml": web(f"command: {nested(5000)}")},
        {"a.yaml": web("command: !!set {a}")},
        {"a.yaml": web("scale: !!int many")},
        {"a.yaml": WEB + "\0"},
        {"a.yaml": WEB + 'include: ["a\\0"]'},
        {
            "a.yaml": web("extends: {file: b.yaml, service: b}"),
            "b.yaml": "services: {b: {extends: {file: a.yaml, service: web}}}",
        },
        {
            "a.yaml": f"services:\n b: {{dns: [{'a,' * 1000}]}}\n"
            + "".join(f" s{n}: {{extends: b}}\n" for n in range(200))
        },
        {"a.yaml": WEB, ".env": "A=${NOT_CLOSED"},
        {"a.toml": f"image = 'x'\nenv.A = {'9' * 5000}"},
        {"a.toml": f"image = 'x'\nenv.A = 0x{'f' * 5000}"},
        {"a.toml": "a." * 30_000 + "a = 1"},
        {"a.toml": f"command = {nested(5000)}"},
        {"a.toml": 'command = "echo \'open"'},
        {"a.toml": "image = 'x'\nat_once = 1\nat-once = 2"},
    ],
)
def test_a_malformed_or_expanding_file_is_refused(deploy: Any, files: Files) -> None:
    result = deploy(files)
    assert result.code == 2, result.err


@pytest.mark.parametrize(
    ("parse", "document"),
    [
        (parse_toml, lambda n: f"a = {nested(n - 1)}"),
        (parse_toml, lambda n: "a." * (n - 1) + "a = 1"),
        (parse_toml, lambda n: f"[{'a.' * 30}a]\nb = {nested(n - 32)}"),
        (parse_json, lambda n: nested(n, json.dumps(']"\\') + ',"["')),
        (as_table, nested),
    ],
)
def test_toml_and_json_nest_64_levels(parse: Callable[[str], object], document: Callable[[int], str]) -> None:
    parse(document(64))
    with pytest.raises(BadText, match="64 levels"):
        parse(document(65))


def test_strings_and_comments_do_not_count_towards_the_limits() -> None:
    text = "[{." * 100 + "9" * 200
    strings = [f"'{text}' # {text}", f'"\\"{text}"', f"'''\n'{text}''''", f'"""\n"{text}"""', f"[{'1.5,' * 99}]"]
    toml = "\n".join(f"key{number} = {value}" for number, value in enumerate(strings))
    assert len(parse_toml(toml)) == 5
    assert parse_json(json.dumps(["\\", '"' + text, ""])) == ["\\", '"' + text, ""]


def test_a_settings_file_has_at_most_16_mib(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    for size, code in ((16 << 20, 0), ((16 << 20) + 1, 2)):
        (tmp_path / "settings.json").write_text("[]".ljust(size))
        assert fofoca("settings", "load", str(tmp_path / "settings.json")).code == code
