"""Tests for the selection of the files of --sync, and for merging its results."""

import errno
import json
import os
import random
import resource
import shutil
import signal
import sqlite3
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from fofoca import sync_cache, sync_results, sync_selection
from fofoca.command_words import named_paths, programs
from fofoca.result_names import Original
from fofoca.sync import Snapshot
from fofoca.sync_cache import TICK_NS, SyncCache, version_of
from fofoca.sync_differences import unreachable_paths, unused_environment
from fofoca.sync_manifest import MANIFEST, REPORT, REPOSITORIES, fingerprint, walk
from fofoca.sync_results import Runs, merge_results, retire_results
from fofoca.sync_selection import BYTES_MAX, DirectoryTooLarge, Selection, add_rules
from node.containers.allocations.directory_copies import changed_files, inherit
from tests.waiting import next_clock_tick

PATTERNS = r"""*.log !keep.log /a a/ a/b **/b a/** a/**/x !a !b/ b/* !*/ ? [ax] [^a] \#x #x x\  *.[[:alpha:]]og ** /*"""
NAMES = ("x", "keep.log", "y.log", "#x", "x ")


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def select(root: Path, results=()) -> Selection:
    selection = Selection(root, results)
    selection.add_directory(())
    return selection


def merge(staged: dict[str, Path], project: Path, warn=pytest.fail) -> list[str]:
    """Merge the results of job 7, and return the differences from a local run."""
    with SyncCache.locked(project) as known:
        return [danger.text for danger in merge_results(staged, project, 7, known, warn)[1]]


def selected(root: Path, results=()) -> set[str]:
    return {name for name in select(root, results).entries if not (root / name).is_dir()}


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_selection_equals_gits(tmp_path):
    root = write(tmp_path, {f"{parent}{name}": "" for parent in ("", "a/", "a/b/", "b/", "b/a/") for name in NAMES})
    git = ["git", "-c", "core.excludesFile=/dev/null"]
    subprocess.run([*git, "init", "-q"], cwd=root, check=True)
    patterns = [pattern.replace("x\\", "x\\ ") for pattern in PATTERNS.split()]
    generator = random.Random(0)
    for _ in range(60):
        rules = {name: "\n".join(generator.sample(patterns, 3)) for name in (".gitignore", "a/.gitignore")}
        write(root, rules)
        listing = subprocess.check_output([*git, "ls-files", "-zo", "--exclude-standard"], cwd=root, text=True)
        assert selected(root) == set(listing.split("\0")[:-1]), rules
        before, patterns_to_decide = selected(root), select(root).undecided()
        write(root, {".fofocaignore": "\n".join(patterns_to_decide)})
        assert (selected(root) - {".fofocaignore"}, select(root).undecided()) == (before, {}), rules
        write(root, {".fofocaignore": "\n".join(f"!{pattern}" for pattern in patterns_to_decide)})
        assert selected(root) >= {name for name, _ in walk(root) if (root / name).is_file()} - {".fofocaignore"}, rules
        (root / ".fofocaignore").unlink()


def test_tracked_files_are_sent_and_globally_ignored_ones_need_a_decision(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(write(tmp_path / "config", {"git/ignore": ".env\n*.csv"})))
    root = write(tmp_path / "p", {".gitignore": "data/", ".env": "", "data/a/small.csv": "", "data/large": ""})
    subprocess.run("git init -q && git add -f data/a", shell=True, cwd=root, check=True)
    assert selected(root) == {".gitignore", "data/a/small.csv"}
    assert select(root).undecided() == {".env": [".env"], "/data/large": ["data/large"]}


def test_advised_line_does_not_reverse_an_earlier_decision(tmp_path):
    root = write(tmp_path, {".gitignore": "*.csv", "a.csv": "", "secret.csv": ""})
    assert select(root).undecided() == {"*.csv": ["a.csv", "secret.csv"]}
    (root / ".fofocaignore").write_bytes("secret.csv".encode("utf-16"))
    add_rules(root, [f"!{pattern}" for pattern in select(root).undecided()])
    assert selected(root) == {".gitignore", ".fofocaignore", "a.csv"}


def test_project_rules_override_git_and_add_earlier_results(tmp_path):
    files = ("data/a", "data/b", "all/x.o", "all/no", "nohup.out", "old.o", "env/pyvenv.cfg", "fofoca-7/.gitignore")
    root = write(tmp_path, dict.fromkeys(files, "") | {".gitignore": "data/\n*.o\nall"})
    assert selected(root, ["old.o"]) == {".gitignore", "nohup.out", "old.o"}
    write(root, {".fofocaignore": "!data/a\r\n!all/\r\nall/no\r\nnohup.out\r\n.*ignore"})
    assert selected(root, ["old.o"]) == {"data/a", "all/x.o", "old.o"}
    assert select(root, ["old.o"]).undecided() == {"/env/": ["env/"], "/data/b": ["data/b"]}


@pytest.mark.parametrize(("rule", "is_sent"), [("!*", False), ("!fofoca-7/", True)])
def test_results_that_were_set_aside_are_sent_only_if_a_rule_names_them(tmp_path, rule, is_sent):
    root = write(tmp_path, {".fofocaignore": rule, "fofoca-7/.gitignore": "*", "fofoca-7/out": ""})
    assert ("fofoca-7/out" in selected(root)) == is_sent


def test_only_a_link_is_removed_to_make_room_for_an_upload(tmp_path):
    root = write(tmp_path, {"data/file": ""})
    (root / "link").symlink_to("data")
    selection = select(root)
    for name in ("data", "link", "absent"):
        selection.remove_link(name)
    assert selection.entries.keys() == {"data", "data/file"}


def test_parallel_transfers_lose_no_record(tmp_path):
    def submit(manifest: str) -> None:
        for _ in range(20):
            with SyncCache.locked(tmp_path) as known:
                known.expect(manifest)

    threads = [threading.Thread(target=submit, args=[manifest]) for manifest in "abcde"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert SyncCache(tmp_path).awaited == dict.fromkeys("abcde", 20)


def test_each_submission_awaits_the_results_of_one_job(tmp_path):
    known = SyncCache(tmp_path)
    known.expect("a")
    assert (known.awaits(1, "a"), known.awaits(1, "b")) == (True, False)
    known.settle(1, "a")
    assert not known.awaits(2, "a")


def test_hash_is_reused_only_for_an_unchanged_file_that_was_not_fresh(tmp_path, monkeypatch):
    def hash_at(now_ns: int, computed: str) -> str:
        monkeypatch.setattr(time, "time_ns", lambda: now_ns)
        known = SyncCache(tmp_path)
        value = known.hash_of("a", [path.lstat()], lambda: computed)
        known.save()
        return value

    path = write(tmp_path, {"a": "1"}) / "a"
    status = path.lstat()
    later_ns = status.st_ctime_ns + 100 * TICK_NS
    assert not version_of([status], status.st_ctime_ns + 1)
    assert [hash_at(status.st_ctime_ns, "1"), hash_at(later_ns, "2"), hash_at(later_ns, "3")] == ["1", "2", "2"]
    next_clock_tick()
    path.write_text("2")
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert hash_at(2 * later_ns, "4") == "4"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_subdirectory_inherits_ignore_file_from_windows(tmp_path, encoding):
    write(tmp_path, {".git/HEAD": "", "p/secret": "", "p/code.py": "", "p/x.log": "", "p/env/pyvenv.cfg": ""})
    (tmp_path / ".gitignore").write_bytes("/p/secret\r\n*.log  \r\n".encode(encoding))
    assert selected(tmp_path / "p") == {"code.py"}


@pytest.mark.parametrize(
    "name",
    ["alnum", "alpha", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper", "xdigit"],
)
def test_character_classes_match_as_in_git(tmp_path, name):
    write(tmp_path, {f"x{chr(code)}x": "" for code in range(1, 127) if chr(code) != "/"})
    (tmp_path / ".gitignore").write_text(f"x[[:{name}:]]x\n")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    listed = subprocess.check_output(["git", "ls-files", "-z", "--others", "--exclude-standard"], cwd=tmp_path)
    assert selected(tmp_path) == set(listed.decode().split("\0")[:-1])


def test_oversized_directory_is_refused(tmp_path):
    root = write(tmp_path / "p", {"code.py": "", "other": "", "data/huge": ""})
    os.truncate(root / "data/huge", BYTES_MAX + 1)
    with pytest.raises(DirectoryTooLarge, match=r"limit of 1 GiB\. Its largest entries are data"):
        select(root).check_size()


def task_results(project: Path, directory: Path, written: dict[str, str], deleted: Sequence[str] = ()) -> Path:
    """Return the files that a task returns if it starts in a copy of the project, and writes and deletes some."""
    shutil.copytree(project, directory, symlinks=True)
    manifest = {name: fingerprint(project / name) for name, _ in walk(project)}
    (directory / MANIFEST).write_text(json.dumps({**manifest, REPORT: ""}))
    write(directory, written)
    for name in deleted:
        shutil.rmtree(directory / name) if (directory / name).is_dir() else (directory / name).unlink()
    changed, report = changed_files(directory, directory, "", 1 << 20)
    assert [name for name in changed if (directory / name).is_file()] == sorted(written)
    for name, _ in list(walk(directory)):
        if name not in changed and not (directory / name).is_dir():
            (directory / name).unlink()
    if deleted:
        (directory / REPORT).write_bytes(report)
    return directory


def test_results_replace_neither_local_changes_nor_each_other(tmp_path):
    project = write(tmp_path / "p", {"edited": "old", "private": "old", "input": "old"})
    common = {"edited": "job", "private": "job", "created": "job", "linked/file": "job"}
    staged = {
        label: task_results(project, tmp_path / label, common | {"clash": label, f"out/{label}": label})
        for label in "01"
    }
    write(project, {"edited": "mine", "created": "mine"})
    (project / "private").chmod(0o600)
    (project / "linked").symlink_to(write(tmp_path / "elsewhere", {"other": ""}))
    warnings = merge(staged, project)
    files = {name: (project / name).read_text() for name, _ in walk(project) if (project / name).is_file()}
    aside = {f"fofoca-7/{label}/{name}": "job" for label in "01" for name in ("edited", "created", "linked/file")}
    assert files == aside | {
        "edited": "mine", "created": "mine", "input": "old", "private": "job", "out/0": "0", "out/1": "1",
        "fofoca-7/0/clash": "0", "fofoca-7/1/clash": "1", "fofoca-7/.gitignore": "*\n",
    }  # fmt: skip
    assert (project / "private").stat().st_mode & 0o777 == 0o600
    assert os.listdir(tmp_path / "elsewhere") == ["other"]
    assert len(warnings) == 6
    assert warnings[-1].endswith("only one was kept: private.")
    assert any(text.endswith("have changed here: edited.") for text in warnings)


@pytest.mark.parametrize("damage", [lambda _: None, os.mkfifo, lambda path: path.write_text("[" * 10**5)])
def test_damaged_manifest_makes_every_file_a_result(tmp_path, damage):
    damage(write(tmp_path, {"file": ""}) / MANIFEST)
    assert changed_files(tmp_path, tmp_path, "", 1 << 20) == (["file"], b"")


@pytest.mark.parametrize(
    ("command", "started", "paths"),
    [
        (["env", "A=1", "python3", "--in=./data.csv"], ["python3"], ["data.csv"]),
        (["sh", "-c", "cd /; echo 'a; b' | timeout 5 sort <data.csv\nR"], ["sh", "echo", "sort", "R"], ["data.csv"]),
        (["sh", "run.sh", "..", "/etc"], ["sh", "./run.sh"], []),
    ],
)
def test_programs_and_paths_of_a_command(tmp_path, command, started, paths):
    write(tmp_path, {"data.csv": ""})
    assert (programs(command), named_paths(command, tmp_path)) == (started, paths)


def test_result_arrives_in_a_read_only_directory(tmp_path, monkeypatch):
    def replace_as_a_user(source, target):
        assert Path(target).parent.stat().st_mode & 0o200
        replace(source, target)

    project = write(tmp_path / "p", {"locked/file": "old"})
    (project / "locked").chmod(0o555)
    staged = task_results(project, tmp_path / "0", {"locked/file": "new"})
    (staged / "locked").chmod(0o755)
    replace = os.replace
    monkeypatch.setattr(os, "replace", replace_as_a_user)  # Root can write to any directory.
    assert not merge({"": staged}, project)
    assert (project / "locked/file").read_text() == "new"
    assert (project / "locked").stat().st_mode & 0o777 == 0o555


def test_local_writer_continues_in_the_result_and_a_reader_keeps_its_file(tmp_path):
    project = write(tmp_path / "p", {"log": "before\n", "library": "old"})
    staged = task_results(project, tmp_path / "0", {"log": "before\njob\n", "library": "new"})
    with (project / "log").open("a") as log, (project / "library").open() as library:
        assert not merge({"": staged}, project)
        log.write("after\n")
        assert library.read() == "old"
    assert (project / "log").read_text() == "before\njob\nafter\n"
    assert (project / "library").read_text() == "new"


@pytest.mark.parametrize("old_bytes", [10, 30_000])
def test_full_disk_leaves_the_old_or_the_new_content_of_an_open_file(tmp_path, old_bytes):
    """The limit on a file's size makes a write fail halfway, as a full disk does."""
    old, new = "o" * old_bytes, "n" * 20_000
    project = write(tmp_path / "p", {"log": old})
    staged = task_results(project, tmp_path / "0", {"log": new})
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    assert signal.getsignal(signal.SIGXFSZ) == signal.SIG_IGN
    with (project / "log").open("a"):
        resource.setrlimit(resource.RLIMIT_FSIZE, (10_000, limits[1]))
        try:
            (outcome,) = merge({"": staged}, project)
        except OSError as error:
            outcome = error.filename
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert "log" in outcome
    assert (project / "log").read_text() == (old if old_bytes < len(new) else new)


@pytest.mark.parametrize("state", ["idle", "reader", "transaction", "wal"])
def test_open_database_gets_the_result_unless_that_would_corrupt_it(tmp_path, state):
    def rows(path):
        with closing(sqlite3.connect(path)) as connection:
            return [value for (value,) in connection.execute("select * from t")]

    project = write(tmp_path / "p", {"other": ""})
    with closing(sqlite3.connect(project / "db")) as first:
        first.executescript(f"pragma journal_mode={'wal' if state == 'wal' else 'delete'}; create table t(v)")
    uri = f"file:{project}/db?mode={'ro' if state == 'reader' else 'rw'}"
    with closing(sqlite3.connect(uri, uri=True)) as local:
        assert not local.execute("select * from t").fetchall()
        staged = tmp_path / "0"
        # A subprocess reads the files, because closing them here would release the connection's locks.
        subprocess.run(["cp", "-a", project, staged], check=True)
        (staged / MANIFEST).write_text(json.dumps({name: fingerprint(staged / name) for name, _ in walk(staged)}))
        with closing(sqlite3.connect(staged / "db")) as remote:
            remote.executescript("insert into t values ('job')")
        if state == "transaction":
            local.execute("insert into t values ('during')")
        warnings = merge({"": staged}, project)
        local.commit()
        seen = [value for (value,) in local.execute("select * from t")]
    assert seen == rows(project / "db") == {"transaction": ["during"], "wal": []}.get(state, ["job"])
    assert len(warnings) == (seen != ["job"])
    assert seen == ["job"] or rows(project / "fofoca-7/db") == ["job"]


@pytest.mark.parametrize(
    ("written", "changed"), [(".git/index", []), (".git/refs/main", [".git"]), ("clone/.git/HEAD", ["clone/.git"])]
)
def test_changed_git_repository_is_reported(tmp_path, written, changed):
    write(tmp_path, {".git/index": "", ".git/refs/main": ""})
    manifest = {str(path.relative_to(tmp_path)): fingerprint(path) for path in tmp_path.rglob("*")}
    next_clock_tick()
    write(tmp_path, {MANIFEST: json.dumps({**manifest, REPORT: ""}), written: "new"})
    _, report = changed_files(tmp_path, tmp_path, "", 1 << 20)
    assert json.loads(report)[REPOSITORIES] == "".join(changed)


def test_only_a_changed_directory_is_a_result(tmp_path):
    write(tmp_path, {"same/file": "", "private/file": ""})
    write(
        tmp_path,
        {MANIFEST: json.dumps({name: fingerprint(tmp_path / name) for name, _ in walk(tmp_path)} | {REPORT: ""})},
    )
    (tmp_path / "private").chmod(0o700)
    assert changed_files(tmp_path, tmp_path, "", 1 << 20)[0] == ["private"]


@pytest.mark.root
def test_dependent_copy_gets_a_replaced_file_and_hides_a_deleted_one_of_its_layers(tmp_path):
    layer = write(tmp_path / "layer", {"deleted": "", "replaced": ""})
    manifest = {name: fingerprint(layer / name) for name, _ in walk(layer)} | {REPORT: ""}
    staged = write(tmp_path / "staged", {MANIFEST: json.dumps(manifest), "replaced/file": "new"})
    (staged / REPORT).write_bytes(changed_files(staged, staged, "", 1 << 20)[1])
    os.chown(staged / "replaced", 4321, 4322)
    upper = write(tmp_path / "upper", {"replaced": ""})
    assert inherit(staged, upper, manifest, [layer])
    assert (upper / "replaced/file").read_text() == "new"
    assert (upper / "replaced").stat()[4:6] == (4321, 4322)
    assert (upper / "deleted").is_char_device()


def test_new_input_and_returned_environment_are_named(tmp_path):
    project = write(tmp_path / "p", {"Makefile": "", "data/a": ""})
    staged = task_results(project, tmp_path / "0", {"sum": "", "env/pyvenv.cfg": ""})
    os.utime(write(project, {"data/b": ""}) / "data/b", (5, 5))
    warnings = []
    with (project / "redirected").open("w"):
        assert not merge({"": staged}, project, warnings.append)
    assert [text.rpartition(" ")[2] for text in warnings] == ["env", "data/b"]
    assert (project / "data/b").stat().st_mtime_ns > (project / "sum").stat().st_mtime_ns


@pytest.mark.parametrize(
    ("directory", "command", "expected"),
    [
        ("", "ls data {root}-other", ""),
        ("", "ls --out={root}/results", "cannot reach {root}/results."),
        ("", "python3 fit.py", "image's python3"),
        ("", "env/bin/python3 fit.py", ""),
        ("analysis", "ls", "only this subdirectory"),
        ("silent", "ls", ""),
    ],
)
def test_paths_that_do_not_lead_into_the_copy_are_named(tmp_path, monkeypatch, directory, command, expected):
    write(tmp_path, {".git/HEAD": "", "env/bin/python3": "", "analysis/fit.py": "", "silent/.fofocaignore": ""})
    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path / "env"))
    job = {"image": "python", "argv": command.format(root=tmp_path).split()}
    warnings = [danger.text for danger in unreachable_paths([job], tmp_path / directory)]
    warnings += unused_environment([job], tmp_path / directory)
    assert [expected.format(root=tmp_path) in text for text in warnings] == [True] * bool(expected)


def test_second_old_copy_of_a_file_does_not_overwrite_the_first(tmp_path):
    project, warnings = tmp_path / "p", []
    for version in ("first", "second"):
        write(project, {"data": version})
        assert not merge({"": task_results(project, tmp_path / version, {}, ["data"])}, project, warnings.append)
    assert [(project / "fofoca-7-old" / name).read_text() for name in ("data", "data.2")] == ["first", "second"]
    assert warnings == ["job 7: the job deleted or renamed these paths. Their old content is in fofoca-7-old: data"] * 2


def test_deleted_directory_is_removed_after_its_content(tmp_path):
    project = write(tmp_path / "p", {"a/b/file": "", "other": ""})
    assert not merge({"": task_results(project, tmp_path / "0", {}, ["a"])}, project, [].append)
    assert sorted(os.listdir(project)) == ["fofoca-7-old", "other"]


def test_retired_result_leaves_a_directory_that_has_other_files(tmp_path):
    project = write(tmp_path / "p", {"code": ""})
    staged = task_results(project, tmp_path / "0", {"alone/out": "", "shared/out": ""})
    with SyncCache.locked(project) as known:
        merge_results({"0": staged}, project, 7, known, pytest.fail, runs=Runs("run"))
        write(project, {"shared/notes": ""})
        retire_results(project, 8, known, [].append, {"run": ()})
    assert selected(project) == {"code", "shared/notes"}
    assert not (project / "alone").exists()


def test_renamed_result_of_a_task_that_did_not_read_it_keeps_the_old_content(tmp_path):
    project = write(tmp_path / "p", {"a_b": "old"})
    staged = task_results(project, tmp_path / "0", {"a_b": "new"})
    with SyncCache.locked(project) as known:
        merge_results({"": staged}, project, 7, known, [].append, {"a_b": Original("a:b")})
    assert [(project / name).read_text() for name in ("a_b", "fofoca-7-old/a_b")] == ["new", "old"]


def test_result_arrives_from_another_file_system(tmp_path, monkeypatch):
    def rename_within_project(source, target, rename=os.rename):
        if not Path(source).is_relative_to(project):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        rename(source, target)

    project = write(tmp_path / "p", {"out": "old"})
    staged = task_results(project, tmp_path / "0", {"out": "new"})
    for name in ("rename", "replace"):
        monkeypatch.setattr(os, name, rename_within_project)
    assert not merge({"": staged}, project)
    assert (project / "out").read_text() == "new"


def test_new_result_follows_the_local_umask(tmp_path, monkeypatch):
    project = write(tmp_path / "p", {"code": ""})
    staged = task_results(project, tmp_path / "0", {"out": ""})
    (staged / "out").chmod(0o644)
    monkeypatch.setattr(sync_results, "current_umask", lambda: 0o077)
    assert not merge({"": staged}, project)
    assert (project / "out").stat().st_mode & 0o777 == 0o600


def test_new_hidden_file_is_not_named_as_an_edited_source(tmp_path):
    project = write(tmp_path / "p", {"Makefile": ""})
    staged = task_results(project, tmp_path / "0", {"out": ""})
    assert not merge({"": staged}, write(project, {".Makefile.swp": ""}))


def test_results_arrive_although_the_directory_has_grown_beyond_the_limit(tmp_path, monkeypatch):
    project = write(tmp_path / "p", {"Makefile": ""})
    staged = task_results(project, tmp_path / "0", {"a": "", "b": ""})
    monkeypatch.setattr(sync_selection, "FILES_MAX", 1)
    with pytest.raises(DirectoryTooLarge):
        select(staged)
    assert not merge({"": staged}, project)
    assert sorted(os.listdir(project)) == ["Makefile", "a", "b"]


def test_results_arrive_if_the_cache_cannot_be_written(tmp_path):
    project = write(tmp_path / "p", {"code": ""})
    write(tmp_path, {"cache": "a file"})
    assert not merge({"": task_results(project, tmp_path / "0", {"out": "new"})}, project)
    assert (project / "out").read_text() == "new"


def test_job_of_a_new_cluster_is_awaited_although_an_earlier_one_had_its_id(tmp_path):
    known = SyncCache(tmp_path)
    known.expect("a")
    known.settle(1, "a")
    known.expect("b")
    assert known.awaits(1, "b")


def test_lock_is_not_sent_and_its_next_holder_uses_the_same_staging_directory(tmp_path):
    names = set()
    for _ in range(2):
        with SyncCache.locked(tmp_path) as known:
            names.add(known.staging_name)
    assert len(names) == 1
    assert not [name for name in selected(tmp_path) if "lock" in name]


def test_windows_reuses_no_hash(tmp_path, monkeypatch):
    status = (write(tmp_path, {"a": ""}) / "a").lstat()
    monkeypatch.setattr(time, "time_ns", lambda: status.st_ctime_ns + 100 * TICK_NS)
    monkeypatch.setattr(sync_cache, "IS_WINDOWS", True)
    for content in "12":
        with SyncCache.locked(tmp_path) as known:
            assert known.hash_of("a", [status], content.lower) == content


def test_watch_of_a_missing_upload_leaves_the_error_to_the_upload(tmp_path):
    assert not Snapshot(tmp_path, ["missing"]).is_current()
