"""Warm workers exchange archives only with the workers of the same client, and never in plain text."""

import os
import socket
import ssl
import threading

import pytest

from fofoca.functions.worker import layout, peers
from node.api.tasks.peer_certificates import new_certificate

IDENTITY = new_certificate()
CONTENT = b"plain text " * 100_000


@pytest.fixture
def peer(tmp_path, monkeypatch):
    """The address of a worker that has the archive `name`. The test's thread has another work directory."""
    main = threading.current_thread()
    monkeypatch.setattr(peers, "path_of", lambda name: tmp_path / str(threading.current_thread() is main) / name)
    (tmp_path / "False" / layout.OBJECTS).mkdir(parents=True)
    (tmp_path / "False" / layout.OBJECTS / "name").write_bytes(CONTENT)
    with peers.listen("127.0.0.1") as listener:
        threading.Thread(target=peers.serve, args=(listener, IDENTITY), daemon=True).start()
        yield listener.getsockname()
        listener.shutdown(socket.SHUT_RDWR)


def test_worker_of_the_same_client_receives_an_existing_archive(peer, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # Some of conda's builds lack it.
    assert not peers.fetch("missing", peer, IDENTITY)
    assert peers.fetch("name", peer, IDENTITY)
    assert peers.path_of(f"{layout.OBJECTS}/name").read_bytes() == CONTENT


def test_worker_rejects_the_worker_of_another_client(peer):
    assert not peers.fetch("name", peer, new_certificate())
    assert not os.listdir(peers.path_of(layout.OBJECTS))


def test_worker_sends_nothing_to_a_peer_without_a_certificate(peer):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with context.wrap_socket(socket.create_connection(peer)) as stream, pytest.raises(OSError):  # noqa: PT012
        stream.sendall(b"name")
        stream.recv(1, 0) or stream.sendall(CONTENT * 10)


def test_worker_that_cannot_accept_peers_refuses_them_instead_of_letting_them_wait():
    with peers.listen("127.0.0.1") as listener:
        listener.shutdown(socket.SHUT_RDWR)
        peers.serve(listener, IDENTITY)
        assert listener.fileno() == -1
