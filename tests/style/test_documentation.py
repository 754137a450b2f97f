"""The documentation matches the programs."""

import re

import click

from fofoca_cli.options.job import groups
from fofoca_cli.program import program
from tests.style.pages import ROOT, anchors
from tools.generate import command_reference

PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.md")]
FRONT = (
    "docs/quickstart.md",
    "docs/concepts.md",
    "docs/guides/batch-jobs.md",
    "docs/operations/install.md",
    "docs/operations/troubleshooting.md",
)


def test_cli_reference_is_up_to_date() -> None:
    """`python -m tools.generate` regenerates docs/reference/cli.md."""
    assert (ROOT / "docs/reference/cli.md").read_text() == command_reference.markdown()


def test_every_command_and_option_is_in_cli_reference() -> None:
    text = command_reference.markdown()
    for path, command in command_reference.commands():
        assert f"### `fofoca {path}`\n" in text
        for parameter in command.params:
            if isinstance(parameter, click.Option) and not parameter.hidden:
                assert f"{parameter.opts[0]}" in text, (path, parameter.opts)


def test_help_of_every_job_option_is_in_a_reference() -> None:
    """The command-line reference omits the help that the tables of job fields have."""
    text = "".join((ROOT / "docs/reference" / page).read_text() for page in ("cli.md", "job-options.md", "http-api.md"))
    text = text.replace(r"\|", "|")
    job_options = {name for names in groups().values() for name in names}
    for option in dict(command_reference.commands())["submit"].params:
        if isinstance(option, click.Option) and option.name in job_options:
            description, _, _ = (option.help or "").partition("[default:")
            assert " ".join(description.split()) in text, option.opts


def test_readme_make_targets_exist() -> None:
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^([a-z]+):", makefile, re.MULTILINE))
    named = set(re.findall(r"^ +make ([a-z]+)\b", (ROOT / "README.md").read_text(), re.MULTILINE))
    assert {"demo", "test"} <= named
    assert named <= targets


def extra_arguments(command: click.Command, typed: list[str]) -> list[str]:
    """Return the arguments beyond those that a command accepts. "..." and bracketed words are placeholders and are
    ignored.
    """
    words = [word for word in typed if "..." not in word and not re.match(r"[\[(]|.*[\])]$", word)]
    try:
        _, left, _ = command.make_parser(click.Context(command)).parse_args(words)
    except click.UsageError:  # prose may omit an option's value; unknown options are reported elsewhere
        return []
    return left if not isinstance(command, click.Group) else []


def test_every_documented_command_exists_with_its_options() -> None:
    problems = []
    for page in PAGES:
        text = page.read_text().replace("\\\n", " ")
        text = re.sub(r"(\[--[a-z-]+) [^][\n]*\]", r"\1]", text)  # The values in a usage line are placeholders.
        for line in re.findall(r"(?:^ *|`|\$ |\$\(|bin/)fofoca ([a-z][^`\n]*)", text, re.MULTILINE):
            words = re.split(r" #|[;|&]| [<>]", re.sub(r"'[^']*'|\"[^\"]*\"", "QUOTED", line))[0].split()
            if words[0] == "job" and re.match(r"[0-9A-Z$]", "".join(words[1:2])):
                words.insert(1, "show")  # its default verb
            command: click.Command = program
            while isinstance(command, click.Group) and words and not words[0].startswith("-"):
                subcommand = command.get_command(click.Context(command), words.pop(0))
                if subcommand is None:
                    problems.append(f"{page.name}: fofoca {line}")
                    break
                command = subcommand
            known = {name for param in command.params for name in (*param.opts, *param.secondary_opts)} | {"--help"}
            typed = words[: words.index("--")] if "--" in words else words
            options = {word.partition("=")[0].strip("[],)") for word in typed if re.match(r"\[?--[a-z]", word)}
            problems += [f"{page.name}: {option} of fofoca {line}" for option in options - known]
            problems += [
                f"{page.name}: {word} is too much in fofoca {line}" for word in extra_arguments(command, typed)
            ]
    assert not problems


def test_ci_runs_readme_test_command() -> None:
    assert "make test" in (ROOT / ".ci" / "run").read_text()


def test_links_between_documents_resolve() -> None:
    problems = []
    for page in PAGES:
        for target in re.findall(r"\]\(([^)#\s]+)[^)]*\)", page.read_text()):
            if "://" not in target and not (page.parent / target).exists():
                problems.append(f"{page.relative_to(ROOT)} -> {target}")
    assert not problems


def test_links_to_headings_resolve() -> None:
    problems = []
    for page in PAGES:
        for target, anchor in re.findall(r"\]\(([^)#\s]*)#([^)\s]+)\)", page.read_text()):
            if "://" not in target and anchor not in anchors(page.parent / target if target else page):
                problems.append(f"{page.relative_to(ROOT)} -> {target}#{anchor}")
    assert not problems


def test_architecture_page_lists_actual_packages() -> None:
    page = (ROOT / "docs/internals/architecture.md").read_text()
    tables = dict(re.findall(r"(?m)^\| `(\w+)/` \| Responsibility \|\n((?:\|.*\n)+)", page))
    assert tables.keys() == {"scheduler", "node", "fofoca_cli", "sim", "fofoca"}
    for package, rows in tables.items():
        listed = set(re.findall(r"(?m)^\| `(\w+)/` \|", rows))
        assert listed == {path.parent.name for path in (ROOT / package).glob("*/__init__.py")}


def test_every_alert_links_to_its_runbook() -> None:
    rules = (ROOT / "packaging" / "prometheus" / "fofoca.rules.yml").read_text()
    alerts = re.findall(r"- alert: (\w+)\n(?:(?!- alert:).*\n)*? +runbook: (\S+)#(\S+)", rules)
    assert {name for name, *_ in alerts} == set(re.findall(r"- alert: (\w+)", rules))
    for name, page, anchor in alerts:
        assert (name.lower(), anchor in anchors(ROOT / page)) == (anchor, True)


def test_exit_codes_are_documented() -> None:
    from fofoca_cli.support import exit_codes

    text = (ROOT / "docs/reference/cli.md").read_text()
    codes = {value for name, value in vars(exit_codes).items() if name.isupper() and isinstance(value, int)}
    assert not [code for code in codes if f"| {code} |" not in text]


def test_every_exit_code_and_api_error_has_troubleshooting_entry() -> None:
    """Each new exit code or API error needs a row in docs/operations/troubleshooting.md."""
    from fofoca_cli.support import exit_codes
    from node.api.framework.problems import _PROBLEM_TYPES

    text = (ROOT / "docs/operations/troubleshooting.md").read_text().partition("\n## Exit codes\n")[2]
    codes = {value for name, value in vars(exit_codes).items() if name.isupper() and isinstance(value, int)}
    assert set(map(int, re.findall(r"(?m)^\| (\d+) \| .+ \|$", text))) == codes - {exit_codes.DONE}
    api_errors = {(name, str(status)) for _, status, name, _ in _PROBLEM_TYPES}
    api_errors |= {("internal", "500")}
    assert set(re.findall(r"(?m)^\| `([a-z-]+)` \| ([^|]+) \| .+ \|$", text)) == api_errors


def test_every_error_code_is_in_api_reference() -> None:
    sources = (
        path.read_text() for package in ("node", "fofoca_cli", "scheduler") for path in (ROOT / package).rglob("*.py")
    )
    codes = {code for text in sources for code in re.findall(r'(?:error_code = |code=)"([a-z-]+)"', text)}
    documented = set(re.findall(r"`([a-z-]+)`", (ROOT / "docs/reference/http-api.md").read_text()))
    assert codes - documented == {"not-confirmed"}, "only the command line raises that one"


def test_commands_on_front_pages_are_in_transcripts() -> None:
    """Transcripts are run by tests (tests/end_to_end/transcript.py). The README's `make` commands are checked above."""
    for page in FRONT:
        assert not re.findall(r"(?m)^    (?:fofoca|apt|journalctl|systemctl) .*", (ROOT / page).read_text()), page
