"""Create the key and the self-signed certificate with which the warm workers of this process authenticate each other.

The client has no cryptographic package, and the standard library cannot create certificates. This module only derives
the Ed25519 public key and signs once (RFC 8032). OpenSSL does the rest in `worker/peers.py`.
"""

from __future__ import annotations

import hashlib
import os
import ssl
import threading
from functools import cache

_PRIME = 2**255 - 19
_ORDER = 2**252 + 27742317777372353535851937790883648493
_D = -121665 * pow(121666, -1, _PRIME)
_BASE = (15112221349535400772501151409588531511454012693041857206046113283949847762202, 4 * pow(5, -1, _PRIME))
_ED25519 = bytes.fromhex("300506032b6570")
_lock = threading.Lock()


def _add(first: tuple[int, int], second: tuple[int, int]) -> tuple[int, int]:
    (x1, y1), (x2, y2) = first, second
    product = _D * x1 * x2 * y1 * y2 % _PRIME
    inverse = pow(1 - product * product, -1, _PRIME)
    return (x1 * y2 + x2 * y1) * (1 - product) * inverse % _PRIME, (y1 * y2 + x1 * x2) * (
        1 + product
    ) * inverse % _PRIME


def _multiple_of_base(scalar: int) -> bytes:
    point = (0, 1)
    for bit in f"{scalar:b}":
        point = _add(_add(point, point), _BASE) if bit == "1" else _add(point, point)
    return (point[1] | (point[0] & 1) << 255).to_bytes(32, "little")


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.sha512(data).digest(), "little")


def _der(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    return bytes([tag, len(content)] if len(content) < 128 else [tag, 0x81, len(content)]) + content


@cache
def _create() -> str:
    seed = os.urandom(32)
    scalar = _hash(seed) & (2**254 - 8) | 2**254
    public_key = _multiple_of_base(scalar)
    name = _der(0x30, _der(0x31, _der(0x30, bytes.fromhex("0603550403"), _der(0x0C, b"fofoca-worker"))))
    validity = _der(0x30, _der(0x17, b"700101000000Z"), _der(0x18, b"99991231235959Z"))
    key_info = _der(0x30, _ED25519, _der(3, b"\0", public_key))
    signed = _der(0x30, _der(2, b"\1"), _ED25519, name, validity, name, key_info)
    nonce = _hash(hashlib.sha512(seed).digest()[32:] + signed) % _ORDER
    commitment = _multiple_of_base(nonce)
    proof = (nonce + _hash(commitment + public_key + signed) * scalar) % _ORDER
    certificate = _der(0x30, signed, _ED25519, _der(3, b"\0", commitment, proof.to_bytes(32, "little")))
    key = _der(0x30, _der(2, b"\0"), _ED25519, _der(4, _der(4, seed)))
    return ssl.DER_cert_to_PEM_cert(certificate) + ssl.DER_cert_to_PEM_cert(key).replace("CERTIFICATE", "PRIVATE KEY")


def identity() -> str:
    """Return this process's certificate and private key as PEM. They are sent only through the workers' sessions."""
    with _lock:
        return _create()
