"""The exchange in which an agent proves its cluster's certificate authority to the holder of a token.

A token is `fof1.PAYLOAD.MAC`, and only the MAC is secret. The client requests `PATH` with the payload. The agent
computes the MAC with each cluster key, and responds with the authority's certificates and one proof for each MAC.
A proof does not reveal its MAC. kubeadm's bootstrap tokens sign `cluster-info` in the same way.
"""

import hmac

PATH = "/authority.pem"
PAYLOAD_HEADER = "x-fofoca-token-payload"
PROOFS_HEADER = "x-fofoca-proofs"
"""The response header with the comma-separated proofs."""


def proof_of(certificates: bytes, mac: str) -> str:
    """Return the proof of the certificates for a token whose last part is `mac`."""
    return hmac.digest(mac.encode(), b"fofoca authority\n" + certificates, "sha256").hex()
