"""Parsers, readers and messages handle empty, padded and unusual values."""

import io
import lzma

import pytest

from fofoca.errors import InvalidArgument
from fofoca.job_syntax import parse_counts
from fofoca.value_syntax import parse_http_check, parse_statuses, parse_volume
from fofoca_cli.compose.service import _published
from node.gateway.proxy.catalogue import App, problems
from node.images.archive.decompress import _INPUT_CHUNK_BYTES, _ConcatenatedStreams
from node.volumes import archive_worker


@pytest.mark.parametrize(
    ("parse", "arguments"),
    [
        (parse_volume, ["ro"]),
        (parse_counts, [("a:²",), "extra"]),
        (parse_http_check, ["²", "check"]),
        (parse_statuses, ["200-²", "status"]),
    ],
)
def test_malformed_value_is_an_invalid_argument(parse, arguments):
    with pytest.raises(InvalidArgument):
        parse(*arguments)


def test_xz_padding_can_span_chunks():
    compressed = lzma.compress(b"a") + bytes(2 * _INPUT_CHUNK_BYTES) + lzma.compress(b"b") + bytes(4)
    assert _ConcatenatedStreams(io.BytesIO(compressed), lzma.LZMADecompressor).read(9) == b"ab"


def test_catalogue_option_without_values_is_reported():
    app = App(image="web", port="{port}", options={"port": []})
    assert "options.port" in [field for field, _, _ in problems("web", app)]


def test_compose_port_needs_no_published_port_with_an_address():
    assert list(_published({"host_ip": "127.0.0.1", "target": 80})) == list(_published("127.0.0.1::80"))


def test_archive_error_without_text_is_named(monkeypatch, capsys, tmp_path):
    def exhaust_memory(_directory):
        raise MemoryError

    monkeypatch.setattr(archive_worker, "confine", exhaust_memory)
    monkeypatch.setattr("os.umask", lambda mask: mask)
    assert archive_worker.main("unpack", str(tmp_path)) == 1
    assert "(MemoryError)" in capsys.readouterr().err
