"""Tests for explaining a refused connection from the kernel's socket tables."""

from pathlib import Path

import pytest

from node.network.listening_ports import unreachable_port_hint

HEAD = "  sl  local_address rem_address   st\n"
LOOPBACK = "0100007F"
EVERYWHERE = "00000000"


@pytest.mark.parametrize(
    ("listens", "said"),
    [
        ([(LOOPBACK, 8080)], "the program listens only on 127.0.0.1 but must listen on 0.0.0.0"),
        ([("0" * 24 + "01000000", 8080)], "the program listens only on 127.0.0.1 but must listen on 0.0.0.0"),
        ([(LOOPBACK, 8080), (EVERYWHERE, 8080)], ""),
        ([(EVERYWHERE, 3000), (LOOPBACK, 9000)], "nothing listens on that port, but a program listens on port 3000"),
        ([], ""),
    ],
)
def test_connection_refused_by_container_port_is_explained(
    tmp_path: Path, listens: list[tuple[str, int]], said: str
) -> None:
    lines = [f"  {at}: {address}:{port:04X} 0:0 0A\n" for at, (address, port) in enumerate(listens)]
    (tmp_path / "tcp").write_text(HEAD + "".join(lines))
    assert unreachable_port_hint(8080, tmp_path) == said
