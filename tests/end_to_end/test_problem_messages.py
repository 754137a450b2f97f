"""Real agents report an expiring API certificate, and call a real webhook."""

import json
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import eventually


def write_expiring_certificate(path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=n2")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(85), now + timedelta(5))
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem) + private)


def test_certificate_of_another_node_is_listed_and_a_test_message_arrives(tmp_path: Path) -> None:
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(204)
            self.end_headers()

    agents = Agents(tmp_path, 2)
    n1, n2 = agents["n1"], agents["n2"]
    write_expiring_certificate(pem := tmp_path / "api.pem")
    n1.config.write_text(n1.config.read_text() + '[notify]\nurl_networks = ["127.0.0.1/32"]\n')
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            agents.start()
            n1.post("/v1/cluster/receivers", {"webhook": f"http://127.0.0.1:{server.server_port}/hook"})
            assert [receiver["error"] for receiver in n1.post("/v1/cluster/receivers/test")] == [""]
            assert any("test message" in message["text"] for message in received)

            n2.kill()
            n2.config.write_text(
                n2.config.read_text().replace("[api]", f'[api]\ntls_cert = "{pem}"\ntls_key = "{pem}"')
            )
            n2.start()
            text = "The API's certificate on n2 expires within 5 days."
            eventually("n1 lists it", lambda: text in [problem["text"] for problem in n1.get("/v1/cluster/problems")])
        finally:
            agents.end()
            server.shutdown()
