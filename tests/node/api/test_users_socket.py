"""Tests that a second agent on a host neither replaces nor removes the first agent's users' socket."""

import socket
from functools import partial
from pathlib import Path

import trio

from node.api.framework.server import ListenConfig, serve
from tests.node.api.conftest import listen_config


async def _nothing(*_: object) -> None:
    pass


def listening(directory: Path, name: str) -> ListenConfig:
    return listen_config(
        directory / name / "api.sock",
        users_socket=directory / "users" / "api.sock",
    )


def is_served(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(path)) == 0


async def test_second_agent_does_not_replace_socket_for_local_users(tmp_path: Path) -> None:
    first, second = (listening(tmp_path, name) for name in ("first", "second"))
    start = partial(serve, _nothing, _nothing)
    async with trio.open_nursery() as nursery:
        await nursery.start(start, first)
        inode = first.users_socket.stat().st_ino
        async with trio.open_nursery() as other:
            await other.start(start, second)
            assert is_served(second.socket_path)
            assert first.users_socket.stat().st_ino == inode
            other.cancel_scope.cancel()
        assert is_served(first.users_socket)
        assert not second.socket_path.exists()
        nursery.cancel_scope.cancel()
    assert not first.users_socket.exists()


async def test_stale_socket_for_local_users_is_replaced(tmp_path: Path) -> None:
    where = listening(tmp_path, "first")
    where.users_socket.parent.mkdir()
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(where.users_socket))
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve, _nothing, _nothing), where)
        assert is_served(where.users_socket)
        nursery.cancel_scope.cancel()
