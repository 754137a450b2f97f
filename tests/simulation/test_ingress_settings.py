"""A mistake in the settings of the ingress is reported, and interrupts no host name."""

import datetime
import time

import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.simulation.cluster import HostSpec, simulated


def issue(cluster, authority):
    """Store a certificate as the issuer's Caddy would, and return a line that identifies it."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=a.example")
    start = datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, start + datetime.timedelta(days=3))
    directory = cluster.hosts["n1"].data_dir / "ingress/state/storage/certificates" / authority / "a.example"
    directory.mkdir(parents=True)
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (directory / "a.example.key").write_bytes(pem)
    (directory / "a.example.crt").write_bytes(builder.sign(key, None).public_bytes(Encoding.PEM))
    return pem.decode().splitlines()[1]


def nodes_serving(cluster, line):
    return [name for name, host in cluster.hosts.items() if line in (host.data_dir / "ingress/caddy.json").read_text()]


async def configure(cluster, **body):
    response = await cluster.request("n1", "PATCH", "/v1/ingress", json=body)
    assert response.is_success, response.text
    await trio.sleep(10)
    return response.json()


@simulated
async def test_former_certificate_is_served_until_the_new_authority_issues_one(cluster):
    await cluster.start([HostSpec()] * 2, ha=False)
    await cluster.request("n1", "PUT", "/v1/host-names/a.example")
    await configure(cluster, nodes=["n1", "n2"])
    former = issue(cluster, "local")
    await trio.sleep(5)
    for url in ("https://typo.example/dir", "https://ca.example/dir"):
        await configure(cluster, acme_url=url)
        assert nodes_serving(cluster, former) == ["n1", "n2"]
    (route,) = (await cluster.request("n2", "GET", "/v1/host-names")).json()
    assert (route["certificate"], route["certificate_error"]) == ("pending", "the ACME server is unreachable")
    assert route["expires_unix_s"] > time.time()
    current = issue(cluster, "ca.example-dir")
    await trio.sleep(10)
    assert nodes_serving(cluster, current) == ["n1", "n2"]
    assert nodes_serving(cluster, former) == []


@simulated
async def test_trusting_every_address_or_a_node_causes_a_warning(cluster):
    await cluster.start([HostSpec()] * 2, ha=False)
    await trio.sleep(10)
    addresses = [host.address for host in cluster.hosts.values()]
    status = await configure(cluster, trusted_proxies=["0.0.0.0/0", "2001:db8::/32", *addresses])
    for warning, subject in zip(status["warnings"], ("every address", "of n1", "of n2"), strict=True):
        assert subject in warning
