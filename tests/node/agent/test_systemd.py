"""Tests for the agent's notifications to systemd and for the project's unit files."""

import configparser
import os
import socket
from pathlib import Path

import click
import pytest
import trio

from node.agent.systemd import ServiceManager
from node.peers.joining import host_setup
from tools.generate import command_reference

UNITS = [Path(host_setup.__file__).with_name(name) for name in host_setup.UNITS]


@pytest.fixture
def heard(tmp_path: Path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as listener:
        listener.bind(str(tmp_path / "notify"))
        yield listener


def received_messages(listener: socket.socket) -> list[bytes]:
    messages = []
    try:
        while True:
            messages.append(listener.recv(100))
    except BlockingIOError:
        return messages


async def test_watchdog_is_notified_in_time(heard, autojump_clock) -> None:
    environment = {"NOTIFY_SOCKET": heard.getsockname(), "WATCHDOG_USEC": "60000000", "WATCHDOG_PID": str(os.getpid())}
    manager = ServiceManager(environment)
    manager.notify("READY=1")
    with trio.move_on_after(119):
        await manager.keep_alive()
    assert received_messages(heard) == [b"READY=1"] + [b"WATCHDOG=1"] * 6


async def test_nothing_is_sent_without_watchdog_or_service_manager(heard) -> None:
    for more in ({}, {"WATCHDOG_USEC": "60000000", "WATCHDOG_PID": "1"}):
        await ServiceManager({"NOTIFY_SOCKET": heard.getsockname(), **more}).keep_alive()
    ServiceManager({}).notify("READY=1")
    ServiceManager({"NOTIFY_SOCKET": "/no/such/socket"}).notify("READY=1")
    assert received_messages(heard) == []


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.stem)
def test_units_invoke_existing_commands(path: Path) -> None:
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.optionxform = str
    unit.read(path)
    commands = dict(command_reference.commands())
    called = [value.split() for key, value in unit["Service"].items() if key.startswith("Exec") and "fofoca" in value]
    assert called
    for _, *words in called:
        name = " ".join(word for word in words[: words.index("--config")])
        options = {
            option for param in commands[name].params if isinstance(param, click.Option) for option in param.opts
        }
        assert "--config" in options
