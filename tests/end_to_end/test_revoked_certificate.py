"""The ingress replaces a certificate that Pebble has revoked. Pebble listens only inside the lab."""

import base64
import json
import shutil
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.https_lab import CURL, fetch, pebble

PEBBLE = shutil.which("pebble")
HAS_PROGRAMS = shutil.which("caddy") and PEBBLE and b"renewalInfo" in Path(PEBBLE).read_bytes()
pytestmark = [pytest.mark.lxc, pytest.mark.skipif(not HAS_PROGRAMS, reason="needs caddy and Pebble 2.6")]
SERVER = "https://127.0.0.1:14000"


def encode(value) -> str:
    content = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


def revoke(lab: CommandLine, server_pem: Path, certificate: x509.Certificate) -> None:
    """Revoke the lab's certificate with its own key (RFC 8555, section 7.6)."""
    (key_file,) = Path(f"/var/lib/fofoca-lab-{lab.lab}/n1/ingress").rglob("a.example.key")
    key = load_pem_private_key(key_file.read_bytes(), None)
    point = key.public_key().public_numbers()
    jwk = {"kty": "EC", "crv": "P-256", "x": encode(point.x.to_bytes(32)), "y": encode(point.y.to_bytes(32))}
    curl = ("lab", "exec", "n1", "--", *CURL, "--cacert", server_pem)
    nonce = lab.ok(*curl, "--write-out", "%header{replay-nonce}", f"{SERVER}/nonce-plz").out
    url = f"{SERVER}/revoke-cert"
    protected = encode({"alg": "ES256", "jwk": jwk, "nonce": nonce, "url": url})
    payload = encode({"certificate": encode(certificate.public_bytes(Encoding.DER))})
    r, s = utils.decode_dss_signature(key.sign(f"{protected}.{payload}".encode(), ec.ECDSA(hashes.SHA256())))
    body = {"protected": protected, "payload": payload, "signature": encode(r.to_bytes(32) + s.to_bytes(32))}
    lab.ok(*curl, "--header", "Content-Type: application/jose+json", "--data", json.dumps(body), url)


def test_revoked_certificate_is_replaced_once_and_with_a_new_key(lab_name: str, tmp_path: Path) -> None:
    def served() -> x509.Certificate | None:
        response = fetch(lab, "n2", "https://a.example/", root, "--write-out", "%{certs}")
        return None if response.code else x509.load_pem_x509_certificate(response.out.encode())

    lab = CommandLine(lab_name)
    serve = ("--image", "busybox", "--", "sh", "-c", "echo up >/tmp/index.html; exec httpd -f -h /tmp")
    try:
        lab.ok("lab", "up", "--nodes", 2)
        with pebble(lab, tmp_path, validated_node=2, validity_s=90 * 86_400) as root:
            lab.ok("service", "deploy", "web", "--memory", "32M", "--ingress", "a.example:80", *serve)
            first = eventually("a certificate", served)
            revoke(lab, tmp_path / "pebble.pem", first)
            lab.ok("lab", "kill", "n1")  # The next regular check is hours away.
            lab.ok("lab", "start", "n1")
            eventually("a new key", lambda: (served() or first).public_key() != first.public_key())
            assert (tmp_path / "pebble.log").read_text().count("Issued certificate serial") == 2
    finally:
        lab("lab", "down")
