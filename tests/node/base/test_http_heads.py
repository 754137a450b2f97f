"""Tests that the shared HTTP header parser is strict and stays fast on any input."""

import random
import time

import h11
import pytest
import trio

from node.base.http.heads import HeadTooLarge, Malformed, next_head, parse_content_length, parse_head, parse_raw_head

HEAD = b"GET / HTTP/1.1\r\nHost: x\r\nEmpty:\r\nBlanks: \t a  b\t \r\nLast:\xe9"


def test_header_names_keep_their_case_and_values_are_trimmed() -> None:
    fields = [("Host", "x"), ("Empty", ""), ("Blanks", "a  b"), ("Last", "\xe9")]
    assert parse_head(HEAD) == ("GET / HTTP/1.1", fields)
    raw = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in fields]
    assert parse_raw_head(HEAD) == (b"GET / HTTP/1.1", raw)
    assert parse_head(b"GET / HTTP/1.1") == ("GET / HTTP/1.1", [])


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b"A: b\nC: d", "does not end in CR LF"),
        (b"A: b\rC: d", "does not end in CR LF"),
        (b"A: b\0", "control character"),
        (b"A: b\x7f", "control character"),
        (b"A: b\r\n folded", "folded"),
        (b"A: b\r\n\tfolded", "folded"),
        (b"A : b", "field name is empty or has an invalid character"),
        (b": b", "field name is empty or has an invalid character"),
        (b"A", "field name is empty or has an invalid character"),
        (b"", "field name is empty or has an invalid character"),
        (b"A\xe9: b", "field name is empty or has an invalid character"),
        (b"A: b\r\n", "field name is empty or has an invalid character"),
        (b"A" * 257 + b": b", "field name is empty or has an invalid character"),
    ],
)
def test_ambiguous_header_line_is_rejected(line: bytes, why: str) -> None:
    for head in (HEAD + b"\r\n" + line, b"GET / HTTP/1.1\r\n" + line + b"\r\nHost: x"):
        for read in (parse_head, parse_raw_head):
            with pytest.raises(Malformed, match=why):
                read(head)


@pytest.mark.parametrize("text", [b"", b"+1", b"-1", b"1 ", b"1, 1", b"0x1", b"1" * 16, "²", "٣"])
def test_content_length_must_be_single_integer(text: bytes | str) -> None:
    assert parse_content_length(b"012") == parse_content_length("12") == 12
    assert parse_content_length(text) is None


async def test_fragmented_http_headers_are_reassembled_and_malformed_ones_fail_early() -> None:
    async def next_of(sent: bytes, piece: int, bytes_max: int = 100) -> tuple[bytes | None, bytes]:
        buffer = bytearray()
        pieces = iter([sent[at : at + piece] for at in range(0, len(sent), piece)])

        async def more() -> bool:
            await trio.lowlevel.checkpoint()
            chunk = next(pieces, b"")
            buffer.extend(chunk)
            return bool(chunk)

        return await next_head(buffer, more, bytes_max), bytes(buffer)

    for piece in (1, 2, 3, 1_000):
        head, rest = await next_of(HEAD + b"\r\n\r\nbody", piece)
        assert (head, b"body".startswith(rest)) == (HEAD, True)
        assert await next_of(HEAD, piece) == (None, HEAD)
        with pytest.raises(Malformed, match="CR LF"):
            await next_of(b"GET / HTTP/1.1\nHost", piece)
        with pytest.raises(HeadTooLarge, match="larger than 10 bytes"):
            await next_of(HEAD + b"\r\n\r\n", piece, 10)


@pytest.mark.parametrize("piece", [b" ", b"a ", b"a", b"a:", b"a:\r\n", b"a: \t", b"\r\n", b"\xff"])
def test_pathological_http_headers_are_parsed_quickly(piece: bytes) -> None:
    head = b"GET / HTTP/1.1\r\nA:" + piece * (64 * 1024 // len(piece)) + b"\0"
    start_s = time.process_time()
    with pytest.raises(Malformed):
        parse_head(head)
    assert time.process_time() - start_s < 0.5


def test_accepted_http_headers_parse_identically_in_h11() -> None:
    rng = random.Random(3)
    same = 0
    pieces = (b"\r\n", b"\n", b"\r", b" ", b"\t", b":", b"\0", b"\x7f", b"\xe9", b"\x85", b"\xa0", b"\x0b", b"", b",")
    for _ in range(4_000):
        head = bytearray(HEAD)
        for _ in range(rng.randrange(1, 4)):
            at = rng.randrange(len(head))
            head[at : at + rng.randrange(3)] = rng.choice(pieces)
        other = h11.Connection(h11.SERVER)
        other.receive_data(bytes(head) + b"\r\n\r\n")
        try:
            line, fields = parse_raw_head(bytes(head))
            request = other.next_event()
        except Malformed, h11.RemoteProtocolError:
            continue
        assert isinstance(request, h11.Request)
        assert line == b"%b %b HTTP/%b" % (request.method, request.target, request.http_version)
        assert [(name.lower(), value) for name, value in fields] == list(request.headers), head
        same += 1
    assert same > 100
