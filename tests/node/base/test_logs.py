"""Tests that the agent logs one line per event, whatever the event contains."""

import io
import json
import logging

import pytest

from node.base import logs


@pytest.fixture
def written():
    root = logging.getLogger()
    before = root.handlers[:]
    level = root.level
    streams = []

    def configure(**options: str) -> io.StringIO:
        streams.append(io.StringIO())
        logs.configure(stream=streams[-1], **options)
        return streams[-1]

    yield configure
    root.handlers[:] = before
    root.setLevel(level)
    logging.getLogger("fofoca").setLevel(logging.NOTSET)


def test_json_line_includes_fields(written):
    stream = written(style="json", node="n1")
    logs.get("peers").warning("refused", sender="n2", count=3, why=ValueError("x"))
    event = json.loads(stream.getvalue())
    assert event.pop("time").endswith("Z")
    assert event == {
        "level": "warning", "log": "peers", "node": "n1", "message": "refused", "sender": "n2", "count": 3, "why": "x",
    }  # fmt: skip


@pytest.mark.parametrize("style", ["json", "text"])
def test_untrusted_input_cannot_forge_log_line(written, style):
    stream = written(style=style)
    logs.get("api").info("bad name\nERROR fake", name="x\r\n\x1b[2Jy")
    assert stream.getvalue().count("\n") == 1
    assert "\x1b" not in stream.getvalue()


def test_control_characters_in_a_traceback_are_escaped(written):
    stream = written(style="text")
    try:
        raise ValueError("bad name \x1b[2J\u202e")  # noqa: TRY301
    except ValueError:
        logs.get("api").exception("request failed")
    assert "bad name \\x1b[2J\\u202e" in stream.getvalue()


def test_line_length_is_bounded(written):
    stream = written(style="text")
    logs.get("api").info("x" * 100_000, name="y" * 100_000)
    assert len(stream.getvalue()) < 5_000


def test_messages_below_configured_level_are_dropped(written):
    stream = written(level="warning", style="text")
    logs.get("api").info("quiet")
    logging.getLogger("library").info("quiet")
    logging.getLogger("library").warning("loud")
    assert "quiet" not in stream.getvalue()
    assert "loud" in stream.getvalue()


def test_exception_is_logged_with_traceback(written):
    for style in ("json", "text"):
        stream = written(style=style)
        try:
            {}["boom"]
        except KeyError:
            logs.get("api").exception("a request failed", reference="ab12")
        assert "KeyError: 'boom'" in stream.getvalue()
        assert "ab12" in stream.getvalue()
