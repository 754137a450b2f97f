"""Parses queries and builds responses for the containers' DNS resolver (RFC 1035, RFC 2782), with dnspython.

A response that does not fit into its transport has the TC flag, so the client retries over TCP. It also has the
records that fit, for clients without TCP.

dnspython is imported on first use. It would slow down the start of every agent, and many never receive a query.
"""

import struct
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from ipaddress import ip_address

import msgspec
lazy from dns import exception, flags, opcode, rdata, rdataclass, rdatatype, renderer, reversename, rrset
lazy from dns.message import BadEDNS, Message, from_wire
lazy from dns.name import Name, from_text
lazy from dns.rdata import Rdata
lazy from dns.rrset import RRset

A = 1
AAAA = 28
PTR = 12
SRV = 33
ANY = 255
QUERY = 0
NO_ERROR = 0
FORMAT_ERROR = 1
SERVER_FAILED = 2
NO_NAME = 3
NOT_IMPLEMENTED = 4
REFUSED = 5
TTL_S = 5
DATAGRAM_BYTES_MAX = 512
EDNS_BYTES_MAX = 1232
"""The largest datagram for clients with EDNS (RFC 6891). It is not fragmented at IPv6's smallest MTU."""
OPT_RECORD_BYTES = 11
BAD_VERSION = 16
HEADER_BYTES = 12
PARSED_RECORDS_MAX = 4
"""The records of a query are ignored if it has more, because parsing thousands would block the agent."""
RECORD_BYTES_MIN = 16
"""The size of an A record with a compressed name."""
CACHED_ADDRESSES = 8192


class Question(msgspec.Struct, frozen=True):
    """A parsed query with exactly one question."""

    name: str
    """In lower case, without the final dot."""
    kind: int
    """The record type."""
    query: "Message"
    error_code: int = NO_ERROR
    """The response code for a query that the resolver neither answers nor forwards."""


class SrvTarget(msgspec.Struct, frozen=True):
    """The host name, port and addresses of one service instance in an SRV response."""

    name: str
    port: int
    addresses: tuple[str, ...]


def load_library() -> None:
    """Import now the modules that are otherwise imported on first use."""
    for name in ("dns.message", "dns.renderer", "dns.reversename", "dns.rdtypes.ANY.OPT", "dns.rdtypes.IN.SRV"):
        import_module(name)


def parse(message: bytes) -> Question | None:
    """Parse a query. Return None unless it is well-formed and has one question."""
    question_count = message[4:6]
    if question_count != b"\0\1":  # Checked first, because parsing thousands of questions would block the agent.
        return None
    try:
        query = from_wire(message, question_only=True)
    except exception.DNSException:
        return None
    error_code = NO_ERROR
    if 0 < sum(struct.unpack_from("!3H", message, 6)) <= PARSED_RECORDS_MAX:
        with suppress(exception.DNSException):  # Other records, such as signatures, are for the upstream server.
            try:
                query = from_wire(message)
            except BadEDNS:
                error_code = FORMAT_ERROR  # RFC 6891 requires it for a second or misplaced OPT record.
                query.use_edns()  # An OPT record in the response shows that the server supports EDNS.
    (question,) = query.question
    if query.flags & flags.QR:
        return None
    if question.rdclass != rdataclass.IN:
        error_code = REFUSED
    name = b".".join(question.name.labels[:-1]).decode("ascii", "replace").lower()
    return Question(name, question.rdtype, query, error_code)


def reverse_address(question: Question) -> str:
    """Return the address whose name a PTR query requests, or "" for any other query."""
    if question.kind != PTR:
        return ""
    try:
        return reversename.to_address(question.query.question[0].name)
    except exception.DNSException, ValueError:
        return ""


def build_ptr_response(question: Question, host: str) -> bytes:
    record = rdata.GenericRdata(rdataclass.IN, rdatatype.PTR, from_text(host).to_wire() or b"")
    answer = rrset.from_rdata(question.query.question[0].name, TTL_S, record)
    return _render(question, NO_ERROR, DATAGRAM_BYTES_MAX, [answer])


def is_server_failure(response: bytes) -> bool:
    """Return whether another server should be tried after this response, as glibc and musl would."""
    if len(response) < HEADER_BYTES:
        return True
    response_code = response[3] & 0xF
    return response_code in (SERVER_FAILED, NOT_IMPLEMENTED, REFUSED)


def build_response(
    question: Question,
    code: int,
    addresses: Sequence[str] = (),
    bytes_max: int = DATAGRAM_BYTES_MAX,
    ttl_s: int = TTL_S,
) -> bytes:
    """Build a response with the addresses of the requested record type, in the given order."""
    wanted = [address for address in addresses if question.kind in (ANY, AAAA if ":" in address else A)]
    del wanted[max(bytes_max, EDNS_BYTES_MAX) // RECORD_BYTES_MIN :]  # The rest still overflows the response.
    return _render(question, code, bytes_max, _address_sets(question.query.question[0].name, wanted, ttl_s))


def build_srv_response(
    question: Question, targets: Sequence[SrvTarget], bytes_max: int = DATAGRAM_BYTES_MAX, ttl_s: int = TTL_S
) -> bytes:
    """Build an SRV response with targets of equal weight, and with as many of their addresses as fit."""
    from dns.rdtypes.IN.SRV import SRV

    records = rrset.RRset(question.query.question[0].name, rdataclass.IN, rdatatype.SRV)
    additional: list[RRset] = []
    for target in targets:
        try:
            host = Name([*target.name.encode().split(b"."), b""])
        except exception.DNSException:  # The owner's user name is not a valid part of a DNS name.
            return _render(question, SERVER_FAILED, bytes_max)
        # The generic form prevents compression of the target, which RFC 2782 forbids and older Go programs reject.
        records.add(SRV(rdataclass.IN, rdatatype.SRV, 0, 1, target.port, host).to_generic(), ttl_s)
        additional += _address_sets(host, target.addresses, ttl_s)
    answers = [records] if targets else []
    return _render(question, NO_ERROR, bytes_max, answers, additional)


def _address_sets(name: Name, addresses: Sequence[str], ttl_s: int) -> list[RRset]:
    ipv4_records = [_address_record(address) for address in addresses if ":" not in address]
    ipv6_records = [_address_record(address) for address in addresses if ":" in address]
    return [rrset.from_rdata_list(name, ttl_s, records) for records in (ipv4_records, ipv6_records) if records]


@lru_cache(CACHED_ADDRESSES)
def _address_record(address: str) -> Rdata:
    # The generic form holds packed bytes. dnspython's A and AAAA classes parse the text again for every response.
    kind = rdatatype.AAAA if ":" in address else rdatatype.A
    return rdata.GenericRdata(rdataclass.IN, kind, ip_address(address).packed)


def _render(
    question: Question, code: int, bytes_max: int, answers: Sequence[RRset] = (), additional: Sequence[RRset] = ()
) -> bytes:
    query = question.query
    requested = query.question[0]
    has_edns = query.edns >= 0
    if query.edns > 0:
        code, answers, additional = BAD_VERSION, (), ()
    if has_edns:
        bytes_max = max(bytes_max, min(query.payload, EDNS_BYTES_MAX)) - OPT_RECORD_BYTES
    query_flags = query.flags & flags.RD | opcode.to_flags(query.opcode())
    header = flags.QR | flags.AA | flags.RA | query_flags
    response = renderer.Renderer(query.id, int(header) | code & 0xF, bytes_max)
    response.add_question(requested.name, requested.rdtype, requested.rdclass)
    for records in answers:
        try:
            response.add_rrset(renderer.ANSWER, records, want_shuffle=False)
        except exception.TooBig:
            response.flags |= flags.TC
            with suppress(exception.TooBig):
                for record in records:
                    response.add_rrset(renderer.ANSWER, rrset.from_rdata(records.name, records.ttl, record))
    with suppress(exception.TooBig):  # Additional records are optional.
        for records in additional:
            response.add_rrset(renderer.ADDITIONAL, records, want_shuffle=False)
    if has_edns:
        response.max_size += OPT_RECORD_BYTES
        upper_code_bits = code >> 4 << 24
        dnssec_ok = query.ednsflags & flags.DO  # RFC 3225 requires a copy of this bit.
        response.add_edns(0, upper_code_bits | dnssec_ok, EDNS_BYTES_MAX)
    response.write_header()
    return bytes(response.get_wire())
