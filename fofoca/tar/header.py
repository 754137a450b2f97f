"""Parse the header fields of untrusted tar archives.

The format is specified in POSIX.1-2008 under pax, "ustar Interchange Format" and "pax Extended Header". Base-256
numbers are a GNU extension.
"""

import re

from fofoca.tar.members import TarError, format_name

XATTR = b"SCHILY.xattr."
ACL = b"SCHILY.acl."
CONFIG_RECORD = b"FOFOCA.config"
"""The global record in which an exported image stores its configuration."""
SPARSE_MAP = b"GNU.sparse.map"
SPARSE_MAJOR = b"GNU.sparse.major"
SPARSE_SIZES = (b"GNU.sparse.realsize", b"GNU.sparse.size")
SPARSE_NAME = b"GNU.sparse.name"

# The positions of the fields in a header block.
_NAME = slice(0, 100)
_CHECKSUM = slice(148, 156)
_MAGIC = slice(257, 263)
_PREFIX = slice(345, 500)

# All other records are dropped while reading, so that headers cannot accumulate in memory.
_RECORDS = frozenset(
    (
        *(b"path", b"linkpath", b"uid", b"gid", b"mtime", b"size", CONFIG_RECORD),
        *(SPARSE_MAP, SPARSE_MAJOR, SPARSE_NAME, *SPARSE_SIZES),
    )
)
_SPARSE_PIECE = (b"GNU.sparse.offset", b"GNU.sparse.numbytes")
_RECORD_LENGTH = re.compile(rb"([0-9]{1,8}) ")
_PAX_NUMBER = re.compile(rb"(-?[0-9]{1,20})(?:\.([0-9]*))?")


def checksum_matches(block: bytes) -> bool:
    """Return whether a block has a valid header checksum."""
    try:
        expected = parse_number(block[_CHECKSUM], "checksum")
    except TarError:
        return False
    summed = block[: _CHECKSUM.start] + b" " * 8 + block[_CHECKSUM.stop :]  # The field itself counts as spaces.
    # Some old tools summed signed characters.
    return expected == sum(summed) or expected == sum(summed) - 256 * sum(byte > 127 for byte in summed)


def parse_number(text: bytes, field: str, name: bytes = b"") -> int:
    """Parse a number in octal or base-256 notation."""
    if text[0] == 0x80:  # base 256, positive
        return int.from_bytes(text[1:], "big")
    if text[0] == 0xFF:  # base 256, negative
        return int.from_bytes(text, "big", signed=True)
    digits = text.strip(b" \0").partition(b"\0")[0]
    if digits.strip(b"01234567"):
        prefix = f"{format_name(name)}: " if name else ""
        raise TarError(f"{prefix}The {field} field of a tar header is not a number: {text!r}.")
    return int(digits or b"0", 8)


def numeric_attribute(attributes: dict[bytes, bytes], key: bytes, text: bytes, name: bytes) -> int:
    """Parse an integer from the pax record `key`, or from the header field `text` if there is no such record."""
    return billionths(attributes, key, text, name) // 10**9


def billionths(attributes: dict[bytes, bytes], key: bytes, text: bytes, name: bytes) -> int:
    """Parse a number like `numeric_attribute`, and return it with nine decimal places, multiplied by 10**9."""
    value = attributes.get(key)
    if not value:
        return parse_number(text, key.decode(), name) * 10**9
    match = _PAX_NUMBER.fullmatch(value)
    if match is None:
        raise TarError(
            f"The {key.decode()} record in the extended header of {format_name(name)} is not a number: {value[:40]!r}."
        )
    fraction = match[2] or b""
    truncated = int(match[1] + fraction[:9].ljust(9, b"0"))
    if value.startswith(b"-") and fraction[9:].strip(b"0"):
        return truncated - 1  # Round down, as a file timestamp does.
    return truncated


def name_of(block: bytes) -> bytes:
    name, _, _ = block[_NAME].partition(b"\0")
    prefix, _, _ = block[_PREFIX].partition(b"\0")
    # The GNU format stores timestamps where POSIX stores the prefix.
    if prefix and block[_MAGIC] == b"ustar\0":
        return prefix + b"/" + name
    return name


def pax_records(text: bytes) -> dict[bytes, bytes]:
    """Parse a pax header and return the records that the reader uses."""
    records: dict[bytes, bytes] = {}
    pieces = []
    start = 0
    while start < len(text) and text[start]:
        match = _RECORD_LENGTH.match(text, start)
        if match is None:
            raise TarError("An extended tar header is damaged.")
        end = start + int(match[1])
        key, equals, value = text[match.end() : end - 1].partition(b"=")
        if not equals or end > len(text) or text[end - 1 : end] != b"\n":
            raise TarError("An extended tar header is damaged.")
        if key in _RECORDS or key.startswith(XATTR):
            records[key] = value
        elif key.startswith(ACL):
            records[ACL] = key
        elif key in _SPARSE_PIECE:
            pieces.append(value)
        start = end
    if pieces:
        records[SPARSE_MAP] = b",".join(pieces)
    return records
