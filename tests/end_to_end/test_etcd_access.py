"""Test access to an etcd that requires certificates or passwords, or that has an unavailable member."""

import datetime
import ipaddress
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from node.config.agent import from_tables
from node.host.preflight.checks import Severity
from node.ledger.etcd.check import check_etcd
from node.ledger.etcd.client import EtcdAccess, EtcdClient, EtcdError
from node.ledger.etcd.ledger import EtcdLedger
from node.ledger.factory import make_etcd_client
from node.ledger.protocol import LedgerError
from scheduler.model.actions import Put
from tests.node.ledger.etcd_stores import ETCD, RealEtcd
from tests.waiting import until

pytestmark = pytest.mark.skipif(ETCD is None, reason="no etcd (on Debian: apt-get install etcd-server)")
PREFIX = "/fofoca/test/homes/n1/"


def make_certificates(directory: Path) -> None:
    """Create one self-signed certificate that serves as the CA, server and client certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "fofoca-test")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    (directory / "cert.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    (directory / "key.pem").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


async def test_mutual_tls_is_required_and_verified(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    cert = str(tmp_path / "cert.pem")
    key = str(tmp_path / "key.pem")
    options = ("--cert-file", cert, "--key-file", key, "--trusted-ca-file", cert, "--client-cert-auth")
    etcd = RealEtcd(tmp_path, options)
    try:
        etcd.start()
        files = {"etcd_ca_file": cert, "etcd_cert_file": cert, "etcd_key_file": key}
        settings = {"kind": "etcd", "etcd_urls": [etcd.url], **files}
        good = make_etcd_client(from_tables({"ledger": settings}).ledger)
        ledger = await EtcdLedger.open(good, PREFIX, "n1", tmp_path / "lock")
        await ledger.commit([Put("t", "1", b"sealed")])
        assert await ledger.load() == {"t": {"1": b"sealed"}}
        await ledger.close()
        for omitted in ({"etcd_ca_file"}, {"etcd_cert_file", "etcd_key_file"}):
            less = {name: value for name, value in settings.items() if name not in omitted}
            refused = make_etcd_client(from_tables({"ledger": less}).ledger)
            with pytest.raises(EtcdError):
                await refused.call("/v3/maintenance/status", {})
            await refused.close()
    finally:
        etcd.stop()


async def test_password_is_required_and_expired_session_is_renewed(tmp_path: Path) -> None:
    etcd = RealEtcd(tmp_path)
    try:
        etcd.start()
        await enable_authentication(EtcdClient(EtcdAccess(urls=(etcd.url,))))
        anonymous = EtcdClient(EtcdAccess(urls=(etcd.url,)))
        with pytest.raises(LedgerError, match="user name is empty"):
            await EtcdLedger.open(anonymous, PREFIX, "n1", tmp_path / "lock", timeout_s=0)
        (tmp_path / "password").write_text("wrong\n")
        known = {"kind": "etcd", "etcd_urls": [etcd.url], "etcd_user": "fofoca"}
        settings = from_tables({"ledger": {**known, "etcd_password_file": str(tmp_path / "password")}}).ledger
        with pytest.raises(LedgerError, match="invalid user ID or password"):
            await EtcdLedger.open(make_etcd_client(settings), PREFIX, "n1", tmp_path / "lock", timeout_s=5)
        (tmp_path / "password").write_text("secret\n")
        known_gateway = make_etcd_client(settings)
        ledger = await EtcdLedger.open(known_gateway, PREFIX, "n1", tmp_path / "lock")
        await ledger.commit([Put("t", "1", b"a")])
        known_gateway._token = "of a session that has ended"
        await ledger.commit([Put("t", "1", b"b")])
        assert await ledger.load() == {"t": {"1": b"b"}}
        await ledger.close()
    finally:
        etcd.stop()


async def enable_authentication(etcd: EtcdClient) -> None:
    """Enable authentication, with a user `fofoca` that may access /fofoca."""
    for name, password in (("root", "root"), ("fofoca", "secret")):
        await etcd.call("/v3/auth/user/add", {"name": name, "password": password})
        await etcd.call("/v3/auth/role/add", {"name": name})
        await etcd.call("/v3/auth/user/grant", {"user": name, "role": name})
    below = {"key": "L2ZvZm9jYS8=", "range_end": "L2ZvZm9jYTA="}  # /fofoca/ to /fofoca0
    await etcd.call("/v3/auth/role/grant", {"name": "fofoca", "perm": {"permType": "READWRITE", **below}})
    await etcd.call("/v3/auth/enable", {})
    await etcd.close()


async def test_unreachable_member_is_skipped(tmp_path: Path) -> None:
    etcd = RealEtcd(tmp_path)
    try:
        etcd.start()
        gateway = EtcdClient(EtcdAccess(urls=("http://127.0.0.1:1", etcd.url + "/")))
        ledger = await EtcdLedger.open(gateway, PREFIX, "n1", tmp_path / "lock", timeout_s=0)
        await ledger.commit([Put("t", "1", b"")])
        await ledger.close()
    finally:
        etcd.stop()


async def test_ledger_survives_changes_to_other_etcd_users(tmp_path: Path) -> None:
    etcd = RealEtcd(tmp_path)
    try:
        etcd.start()
        await enable_authentication(EtcdClient(EtcdAccess(urls=(etcd.url,))))
        root = EtcdClient(EtcdAccess(urls=(etcd.url,), user="root", password="root"))
        ours = EtcdClient(EtcdAccess(urls=(etcd.url,), user="fofoca", password="secret"))
        ledger = await EtcdLedger.open(ours, PREFIX, "n1", tmp_path / "lock")
        for number in range(3):
            await root.call("/v3/auth/user/add", {"name": f"guest{number}", "password": "x"})
            await ledger.commit([Put("t", "1", b"%d" % number)])
        findings = {finding.name: finding async for finding in check_etcd(ours, etcd.url, "/fofoca")}
        assert not [finding for finding in findings.values() if finding.severity is Severity.ERROR]
        assert "ms" in findings["etcd round trip"].found
        await root.call("/v3/auth/disable", {})
        await ledger.commit([Put("t", "1", b"open to all")])
        await ledger.close()
        again = EtcdClient(EtcdAccess(urls=(etcd.url,), user="fofoca", password="secret"))
        ledger = await EtcdLedger.open(again, PREFIX, "n1", tmp_path / "lock")
        assert await ledger.load() == {"t": {"1": b"open to all"}}
        await ledger.close()
        await root.close()
    finally:
        etcd.stop()


async def test_full_etcd_is_unavailable_until_write_succeeds(tmp_path: Path) -> None:
    etcd = RealEtcd(tmp_path)
    try:
        etcd.start()
        operator = EtcdClient(EtcdAccess(urls=(etcd.url,)))
        member = (await operator.call("/v3/maintenance/status", {}))["header"]["member_id"]
        alarm = {"memberID": member, "alarm": "NOSPACE"}
        gateway = EtcdClient(EtcdAccess(urls=(etcd.url,)))
        ledger = await EtcdLedger.open(gateway, PREFIX, "n1", tmp_path / "lock", lease_s=2.0)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ledger.run)
                await operator.call("/v3/maintenance/alarm", {"action": "ACTIVATE", **alarm})
                nursery.start_soon(ledger.commit, [Put("t", "1", b"")])
                await until(lambda: ledger.write_error)
                first_expiry_s = ledger.held_until_s

                def has_renewed_for_two_periods() -> bool:
                    assert "space" in ledger.write_error
                    return ledger.held_until_s > max(first_expiry_s + 4.0, trio.current_time())

                await until(has_renewed_for_two_periods)
                await operator.call("/v3/maintenance/alarm", {"action": "DEACTIVATE", **alarm})
                with trio.fail_after(15):
                    await until(lambda: not ledger.write_error)
                    await ledger.commit([Put("t", "2", b"")])
                nursery.cancel_scope.cancel()
            assert await ledger.load() == {"t": {"1": b"", "2": b""}}
        finally:
            await ledger.close()
        await operator.close()
    finally:
        etcd.stop()


class Learner(BaseHTTPRequestHandler):
    """Responds as etcd 3.6 does for a member that does not vote yet."""

    def do_POST(self) -> None:
        response = b'{"code": 9, "message": "etcdserver: rpc not supported for learner"}'
        self.send_response(400)
        self.send_header("content-length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""


async def test_learner_member_is_skipped(tmp_path: Path) -> None:
    etcd = RealEtcd(tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), Learner) as learner:
        threading.Thread(target=learner.serve_forever, daemon=True).start()
        try:
            etcd.start()
            gateway = EtcdClient(EtcdAccess(urls=(f"http://127.0.0.1:{learner.server_port}", etcd.url)))
            ledger = await EtcdLedger.open(gateway, PREFIX, "n1", tmp_path / "lock", timeout_s=0)
            await ledger.close()
        finally:
            learner.shutdown()
            etcd.stop()
