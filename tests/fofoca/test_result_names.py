"""Results keep their content on systems that forbid some names or treat different ones as equal."""

import json
import unicodedata

import pytest

from fofoca import local_system
from fofoca.archives import ArchiveError, extract, pack_bytes
from fofoca.result_names import Original, ResultNames, translate
from fofoca.sync_cache import SyncCache
from fofoca.sync_manifest import MANIFEST, fingerprint
from fofoca.sync_results import merge_results

COMPOSED = "é.txt"
DECOMPOSED = unicodedata.normalize("NFD", COMPOSED)


@pytest.fixture(params=["macos", "windows"])
def system(request, monkeypatch):
    """The file systems here distinguish all names. tests/end_to_end/test_other_systems.py has one that does not."""
    monkeypatch.setattr(local_system, "IS_LINUX", False)
    monkeypatch.setattr(local_system, "IS_WINDOWS", request.param == "windows")
    monkeypatch.setattr(ResultNames, "_are_equal", lambda *_: True)
    return request.param


def download(directory, *names):
    local_names = ResultNames(directory)
    archive = pack_bytes({name: name.encode("utf-8", "surrogateescape") for name in names})
    return extract(archive.chunks(), directory, local_names=local_names), local_names.warnings()


def test_names_stay_unchanged_where_the_file_system_has_room_for_them(tmp_path):
    names = sorted(["a", "A", "b:c", "nul", "d\\e", COMPOSED, DECOMPOSED, "\udcff"])
    assert download(tmp_path / "new", *names) == (names, [])


@pytest.mark.parametrize("names", [("A.txt", "a.txt"), (DECOMPOSED, COMPOSED), ("D/x", "d/x"), ("SS", "ß")])
def test_names_that_differ_in_case_or_form_are_both_kept(system, tmp_path, names):
    (first, second), (warning,) = download(tmp_path, *names)
    assert first == names[0]
    assert "~" in second
    assert second.partition("/")[0] in warning
    assert [(tmp_path / name).read_text() for name in (first, second)] == list(names)
    assert download(tmp_path, *names) == ([first, second], [warning])


def test_local_file_keeps_its_spelling_although_the_other_comes_first(system, tmp_path):
    (tmp_path / "data.txt").write_text("mine")
    (renamed, kept), _ = download(tmp_path, "Data.txt", "data.txt")
    assert (renamed[:5], renamed[-4:], kept) == ("Data~", ".txt", "data.txt")


@pytest.mark.parametrize("name", ["a:b", "a?", "NUL", "com1.txt", "end.", "end ", "..\\up", "C:\\x", "a\tb", "\udcff"])
def test_forbidden_name_is_replaced(system, tmp_path, name):
    (local,), warnings = download(tmp_path, name)
    is_forbidden = system == "windows" or name == "\udcff"
    assert (local != name, bool(warnings)) == (is_forbidden, is_forbidden)
    assert [path.name for path in tmp_path.iterdir()] == [local]


def test_result_with_the_replacement_name_of_another_is_kept(system, tmp_path):
    replacement = ResultNames(tmp_path).local("\udcff")
    names = ResultNames(tmp_path)
    assert names.local("\udcff") == replacement != names.local(replacement)


def test_result_keeps_an_earlier_version_that_was_sent_under_its_local_name(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    for top in ("local", "staged"):
        (tmp_path / top / "d").mkdir(parents=True)
        (tmp_path / top / "d/log").write_text(top)
    (tmp_path / "staged" / MANIFEST).write_text(json.dumps({"d/log": fingerprint(tmp_path / "local/d/log")}))
    merge_results(
        {"": tmp_path / "staged"},
        tmp_path / "local",
        7,
        SyncCache(tmp_path),
        print,
        originals={"d/log": Original("d/LOG")},
    )
    assert [(tmp_path / "local" / name).read_text() for name in ("d/log", "fofoca-7-old/d/log")] == ["staged", "local"]


def test_earlier_result_keeps_its_local_name_when_the_other_file_is_gone(system, tmp_path):
    names = ResultNames(tmp_path)
    names.remember({"D~1": Original("D")})
    assert [names.local(name) for name in ("d/x", "D/x", "D~1")][:2] == ["d/x", "D~1/x"]
    assert translate("D~1/y", {local: original.path for local, original in names.originals.items()}) == "D/y"


def test_only_windows_stores_a_link_as_a_file(system, tmp_path):
    assert ResultNames(tmp_path).local("d/last", is_link=True) == ("d/last.link" if system == "windows" else "d/last")


@pytest.mark.parametrize("name", ["../up", "/top", "a/../../up"])
def test_path_outside_the_directory_is_refused(system, tmp_path, name):
    with pytest.raises(ArchiveError, match="outside"):
        download(tmp_path / "work", name)


def test_warning_counts_the_names_that_it_omits(system, tmp_path):
    _, (warning,) = download(tmp_path, *(f"{number}\udcff" for number in range(11)))
    assert warning.endswith(" and 3 more")
