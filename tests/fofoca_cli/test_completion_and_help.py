"""Tests for shell completion, suggestions for misspellings, and the order of options in help."""

import re

import click
import pytest
from click.shell_completion import ShellComplete, get_completion_class

from fofoca_cli import completion
from fofoca_cli.command_tree import walk
from fofoca_cli.options.job import FULL_HELP
from fofoca_cli.program import program
from fofoca_cli.support import connect
from fofoca_cli.typed_options import find_command
from node.base.errors import AgentUnreachable


def completed(*words):
    *before, incomplete = words
    items = ShellComplete(program, {}, "fofoca", "_FOFOCA_COMPLETE").get_completions(list(before), incomplete)
    return [item.value for item in items]


@pytest.mark.parametrize(
    ("path", "answer", "words", "completions"),
    [
        ("/v1/jobs", [{"id": 1001, "name": "a", "state": "running"}, {"id": 2001, "name": "b", "state": "pending"}],
         ("cancel", "1"), ["1001"]),
        ("/v1/nodes", [{"name": "n1", "state": "alive"}, {"name": "m1", "state": "lost"}], ("drain", "n"), ["n1"]),
        ("/v1/images", [{"name": "busybox", "tag": "latest"}], ("submit", "--image", "b"), ["busybox:latest"]),
        ("/v1/settings", [{"kind": "user", "name": "ana"}], ("settings", "remove", "us"), ["user/ana"]),
        ("/v1/services", [{"name": "web", "state": "healthy"}], ("service", "show", ""), ["web"]),
        ("/v1/services", [{"name": "web", "state": "healthy"}], ("service", "deploy", ""), ["web"]),
        ("/v1/keys", {"nodes": [{"ids": ["ab", "cd"]}, {"ids": ["cd", "ce"]}]}, ("key", "use", "c"), ["cd", "ce"]),
    ],
)  # fmt: skip
def test_completion_offers_cluster_objects(agent, path, answer, words, completions):
    agent.prepare("GET", path, answer)
    assert completed(*words) == completions


@pytest.mark.parametrize(
    ("shell", "words", "at", "answer"),
    [
        ("bash", "submit --image = bu", 4, "plain,busybox:latest"),
        ("bash", "submit --image =", 3, "plain,busybox:latest"),
        ("bash", "submit --env A = 1 --image = bu", 8, "plain,busybox:latest"),
        ("bash", "submit --env A = --image bu", 6, "plain,busybox:latest"),
        ("bash", "submit --image=bu", 2, "plain,--image=busybox:latest"),  # COMP_WORDBREAKS without "="
        ("bash", "submit --image = busybox --image", 6, "plain,busybox:latest"),
        ("zsh", "submit --image=bu", 2, "plain\n--image=busybox:latest\n_"),
        ("fish", "submit --image=bu", "--image=bu", "plain,--image=busybox:latest"),
    ],
)
def test_option_value_is_completed_after_equals_sign(agent, monkeypatch, shell, words, at, answer):
    agent.prepare("GET", "/v1/images", [{"name": "busybox", "tag": "latest"}])
    monkeypatch.setenv("COMP_WORDS", "\n".join(["fofoca", *words.split()]))
    monkeypatch.setenv("COMP_CWORD", str(at))
    completion.register()
    assert get_completion_class(shell)(program, {}, "fofoca", "_FOFOCA_COMPLETE").complete() == answer


@pytest.mark.parametrize("words", ["submit an", "run python3 an", "submit --upload an", "sim run an"])
def test_file_names_are_completed(monkeypatch, words):
    monkeypatch.setenv("COMP_WORDS", f"fofoca {words}")
    monkeypatch.setenv("COMP_CWORD", str(len(words.split())))
    completion.register()
    assert get_completion_class("bash")(program, {}, "fofoca", "_FOFOCA_COMPLETE").complete() == "file,an"


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("run --privileged true", "Use --cap-add"),
        ("run --test-only true", "Use `fofoca submit --test-only`"),
        ("run --wiht true", "--wiht. See"),
        ("node add n4", "run `fofoca cluster invite`"),
        ("lab scale", "`fofoca lab add-node`"),
    ],
)
def test_guessed_command_gets_a_true_hint_or_none(fofoca, words, hint):
    answer = fofoca(*words.split())
    assert answer.code == 2
    assert hint in answer.err


def test_completion_without_agent_is_empty_and_silent(monkeypatch, capsys):
    def no_agent(_node_api=None):
        raise AgentUnreachable("http://127.0.0.1:8642", "refused")

    monkeypatch.setattr(connect, "agents", no_agent)
    assert completed("cancel", "1") == []
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (["sumbit"], "`fofoca submit`? See `fofoca --help`"),
        (["service", "dploy"], "`fofoca service deploy`? See `fofoca service --help`"),
        (["submit", "--netwrk", "host", "true"], "--network? See `fofoca submit --help-all`"),
    ],
)
def test_misspelt_command_or_option_suggests_nearest(fofoca, words, meant):
    answer = fofoca(*words)
    assert (answer.code, answer.out) == (2, "")
    assert answer.err.endswith(f". Did you mean {meant}.\n")


@pytest.mark.parametrize("name", ["submit", "run"])
def test_full_help_shows_common_options_first_and_each_option_once(name):
    context = click.Context(program)
    command = program.get_command(context, name)
    context = click.Context(command, info_name=name, terminal_width=80)
    context.meta[FULL_HELP] = True
    text = command.get_help(context)
    assert text.index("--image") < text.index("--json" if name == "submit" else "--node-api") < text.index("--swap")
    options = [option for param in command.params if isinstance(param, click.Option) for option in param.opts]
    lines = [line.split()[0].rstrip(",") for line in text.splitlines() if line.startswith("  -")]
    assert len(lines) == len(set(lines)) >= len(options) / 2
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize("command", ["submit", "run", "service deploy"])
def test_help_is_short_and_help_all_has_the_other_options(fofoca, command):
    short, full = (fofoca(*command.split(), option).out for option in ("--help", "--help-all"))
    assert 10 <= sum(line.startswith("  -") for line in short.splitlines()) <= 24
    assert "--help-all" in short
    assert f"\n  fofoca {command} " in short, "the help has examples"
    assert ("--swap" in short, "--swap" in full) == (False, True)
    if command == "submit":
        assert ("--dependency" in short, "--checkpoint-every" in short, "--volume" in short) == (True, True, False)


def test_help_of_submit_begins_with_the_most_used_options(fofoca):
    names = re.findall(r"(?m)^  (?:-\w, )*--([\w-]+)", fofoca("submit", "--help").out)
    assert (names[:5], names[-2:]) == (["cpu", "memory", "gpus", "time", "wait"], ["help", "help-all"])


def test_help_of_schedule_create_has_no_options_of_reruns(fofoca):
    assert not re.findall(r"--(?:rerun|no-resume|from) ", fofoca("schedule", "create", "--help-all").out)


WITHOUT_JSON = """
service.diff service.export
compose.down compose.exec compose.logs compose.run compose.start compose.stop compose.up
run logs exec port-forward cp top history lab.exec lab.console lab.log lab.demo image.export completion version
file.rm cancel hold release requeue pause unpause schedule.pause schedule.resume schedule.run schedule.rm
service.rm site.rm site.sleep site.wake image.rm cordon uncordon drain reserve
settings.set settings.load settings.remove registry.allow registry.login registry.rm
    secret.create secret.rm token.create token.revoke cluster.uninvite
key.create key.add key.use key.remove agent app.check app.load app.dump
node.restore node.repair node.shutdown slurm.install
slurm.import node.sleep node.wake node.reboot
ingress.create ingress.rm ingress.certificate.create ingress.certificate.rm ingress.certificate.show
volume.restore volume.backup.rm volume.backup.storage
volume.backup.verify cluster.certificate
node.rm site.restart volume.rm volume.export volume.import volume.move
container.create container.start container.stop container.attach container.move container.snapshot
container.restore container.rm container.copy compose.build compose.rollback operation.cancel operation.logs
console login logout
image.restore compose.restart container.restart schedule.logs service.start service.stop volume.create
lab.up lab.add-node lab.down lab.start lab.kill lab.cut lab.heal sim.world sim.snapshot
sim.model.lublin sim.model.services
"""
"""The commands that need no `--json`. They relay output, print a single word or file, or only confirm an action."""


def test_every_command_with_results_has_json_option():
    without = {command for _, command in walk(program) if not any("--json" in option.opts for option in command.params)}
    assert without == {find_command(program, name.split(".")) for name in WITHOUT_JSON.split()}
