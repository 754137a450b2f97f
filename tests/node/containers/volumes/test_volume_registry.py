"""Which node a user's own volume lies on is remembered, and settled the same way on all nodes."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path

import msgspec
import pytest

from node.base.errors import Busy
from node.containers.volumes.quotas import RoomEntry, Rooms, VolumeRoom, why_full
from node.containers.volumes.registry import OWNERS_MAX, TOMBSTONES_MAX, VOLUMES_MAX, OwnVolume, VolumeBook
from scheduler.model.job import Constraint
from scheduler.model.settings import Account, User

FIRST, SECOND = OwnVolume("ana", "data", "n1", 5), OwnVolume("ana", "data", "n2", 5)
GONE = OwnVolume("ana", "old", "", 9)
OLDER = OwnVolume("ana", "old", "n3", 8)


def test_all_nodes_come_to_the_same_whatever_they_hear_first(tmp_path: Path) -> None:
    for heard in permutations((FIRST, SECOND, GONE, OLDER)):
        book = VolumeBook(tmp_path / "none")
        for entry in heard:
            book.merge([entry])
        assert (book.node_of("ana", "data"), book.node_of("ana", "old")) == ("n2", "")
        assert [each.name for each in book.of("ana")] == ["data"]


async def test_it_is_known_after_a_restart_also_that_one_was_removed(tmp_path: Path) -> None:
    book = VolumeBook(tmp_path / "book")
    book.merge([FIRST, GONE])
    await book.keep()
    again = VolumeBook(tmp_path / "book")
    assert not again.merge([OLDER])
    assert again.node_of("ana", "data") == "n1"


def test_one_user_has_no_more_than_his_share_and_old_ones_can_still_be_removed(tmp_path: Path) -> None:
    book = VolumeBook(tmp_path / "none")
    book.merge(OwnVolume("ana", f"v{number}", "n1", 1) for number in range(OWNERS_MAX))
    with pytest.raises(Busy, match="ana has 200 volumes"):
        book.next("ana", "more", "n1", 0.0)
    assert book.next("bo", "more", "n1", 0.0).node == "n1"
    assert book.next("ana", "v1", "", 0.0).version == 2


def test_deleted_volumes_do_not_count_and_only_the_newest_are_remembered(tmp_path: Path) -> None:
    book = VolumeBook(tmp_path / "none")
    book.merge([FIRST, *(OwnVolume("eve", f"v{number}", "", number) for number in range(VOLUMES_MAX))])
    assert book.next("bo", "new", "n1", 0.0).node == "n1"
    assert len(book.entries()) == TOMBSTONES_MAX + 1
    assert book.is_superseded("eve", f"v{VOLUMES_MAX - 1}", "n1")
    book.merge(OwnVolume(f"user{number}", "data", "n1", 1) for number in range(VOLUMES_MAX - 2))
    book.check_limits("bo", 1)
    with pytest.raises(Busy, match="the limit is 50,000"):
        book.check_limits("bo", 2)


def test_created_flag_survives_released_nodes_and_never_undoes_a_deletion(tmp_path: Path) -> None:
    class Released(msgspec.Struct, array_like=True):
        owner: str
        name: str
        node: str
        version: int
        was: str = ""

    created = msgspec.structs.replace(FIRST, created=True)
    relayed = msgspec.msgpack.encode(msgspec.msgpack.decode(msgspec.msgpack.encode([created]), type=list[Released]))
    book = VolumeBook(tmp_path / "none")
    book.merge([FIRST, created, *book.decode(relayed)])
    assert book.get("ana", "data") == created
    book.merge([OwnVolume("ana", "data", "", FIRST.version + 1), created])
    assert book.get("ana", "data") is None


def test_files_that_are_not_the_volume_of_their_name_get_one_that_is_free(tmp_path: Path) -> None:
    book = VolumeBook(tmp_path / "none")
    book.merge([FIRST, SECOND, GONE, OwnVolume("ana", "data-on-n1", "n3", 1)])
    asked = (("data", "n1"), ("data", "n2"), ("old", "n3"), ("unheard-of", "n1"))
    assert [book.is_superseded("ana", name, node) for name, node in asked] == [True, False, True, False]
    aside = book.aside("ana", "data", "n1", ["data", "data-on-n1-2"], 0.0)
    assert (aside.name, aside.node, aside.was) == ("data-on-n1-3", "n1", "data")
    book.merge([aside])
    assert book.aside("ana", "data", "n1", ["data", "data-on-n1-2"], 0.0).name == aside.name, "after a crash"


def test_a_room_is_for_its_nodes_and_its_accounts_and_ends(tmp_path: Path) -> None:
    rooms = Rooms(tmp_path / "none")
    room = VolumeRoom(size_bytes_max=100 << 20, constraints=(Constraint("ssd"),), accounts=("physics",))
    rooms.merge([RoomEntry("fast", room, 1)])
    assert (rooms.on({"ssd": ""}), rooms.on({"node": "n2"})) == ([room], [])
    settings = {"account/physics": Account(users=("ana", "bo")), "user/cleo": User(account="physics")}

    def why(owner: str, **taken_mib: int) -> str:
        return why_full([room], owner, {user: size << 20 for user, size in taken_mib.items()}, settings)

    assert why("ana", ana=49, eve=500) == why("cleo") == ""
    assert "allow eve no volumes" in why("eve")
    assert why("ana", ana=50) == "the volumes of ana there take 50 MiB of 50"
    assert why("ana", bo=50, cleo=50) == "the volumes of all users there take 100 MiB of 100"
