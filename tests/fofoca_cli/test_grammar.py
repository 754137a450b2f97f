"""Every object has the same verbs, other spellings lead to the same commands, and jobs can be named."""

import click
import pytest

from fofoca_cli.command_tree import Noun, find, walk
from fofoca_cli.grammar import ALIASES, ENTRIES, STANDARD_VERBS, VERB_ALIASES
from fofoca_cli.program import program

TOOLS = {"sim", "slurm"}
WITHOUT = {
    "operation": "create rm",  # Other commands start operations, and they expire.
    "ingress": "logs",
    "site": "create",  # A request creates a site.
    "app": "create rm logs",  # Applications are defined in the configuration.
    "image": "logs", "registry": "logs", "volume": "logs", "secret": "logs", "settings": "logs", "token": "logs",
    "file": "create logs",  # A submission uploads files.
    "node": "create logs",  # A host joins by itself, and its agent logs to the journal.
    "cluster": "ls rm logs",
    "user": "create rm logs",  # Users come from tokens and from the hosts' accounts.
    "key": "show logs",  # A key has only its ID.
}  # fmt: skip
NOUNS = [name for name in ENTRIES if isinstance(find(name), Noun) and name not in TOOLS]


@pytest.mark.parametrize("noun", NOUNS)
def test_noun_shows_the_standard_verbs_and_hides_their_aliases(noun):
    shown = find(noun).list_commands(click.Context(program))
    assert [verb for verb in STANDARD_VERBS if verb not in shown] == WITHOUT.get(noun, "").split()
    assert not {"list", "remove", "delete", "status", "inspect", "log"} & set(shown)
    for alias in ("list", "remove", "delete", "status", "inspect"):
        assert find(f"{noun} {alias}") is find(f"{noun} {VERB_ALIASES[alias]}") or (noun, alias) == (
            "cluster",
            "remove",
        )


def test_every_alias_leads_to_a_visible_command():
    visible = {command for _, command in walk(program)}
    assert [alias for alias in ALIASES if not (find(alias) in visible or isinstance(find(alias), Noun))] == []


def test_help_fits_one_screen_and_shows_every_noun(fofoca):
    shown = fofoca("--help").out
    assert len(shown.splitlines()) <= 40
    assert max(map(len, shown.splitlines())) <= 80
    assert [name for name in ENTRIES if f" {name} " not in shown] == []
    assert (fofoca("help").out, fofoca("help", "job", "ls").out) == (shown, fofoca("job", "ls", "--help").out)


def listed(*ids, **fields):
    return [{"id": job_id, "asked": {}, **fields} for job_id in ids]


@pytest.fixture
def named(agent):
    agent.prepare("GET", "/v1/version", {"user": "ana"})
    agent.prepare("DELETE", "/v1/jobs/1002?reruns=1", {"state": "cancelled"})
    return agent


@pytest.mark.parametrize("words", ["job cancel sweep", "cancel sweep", "job rm last", "stop sweep"])
def test_job_is_named(fofoca, named, words):
    named.prepare("GET", "/v1/jobs", listed(1002))
    assert fofoca(*words.split()).code == 0
    assert named.requests[-1][:2] == ("DELETE", "/v1/jobs/1002?reruns=1")


def test_ambiguous_name_cancels_nothing(fofoca, named):
    named.prepare("GET", "/v1/jobs", listed(1002, 1001))
    result = fofoca("job", "cancel", "sweep")
    assert (result.code, "1002, 1001" in result.err) == (2, True)
    assert {request[0] for request in named.requests} == {"GET"}


@pytest.mark.parametrize("words", ["ps -a -o json", "job ls --format json", "jobs --all --format=json"])
def test_dockers_options_for_lists_work(fofoca, agent, words):
    agent.prepare("GET", "/v1/jobs", [])
    assert fofoca(*words.split()).out.strip() == "[]"


def test_service_can_be_created_and_scaled_as_in_docker(fofoca, agent):
    fofoca("service", "create", "--name", "web", "-p", "8080:80", "busybox", "httpd", "-f")
    _, path, body = agent.requests[0]
    assert (path.partition("?")[0], body["image"], body["argv"]) == ("/v1/services/web", "busybox", ["httpd", "-f"])
    fofoca("service", "scale", "web=3")
    assert agent.requests[-1][2] == {"replicas": 3}
