"""Random writers, whose operations `Saves` receives in batches. Each file's content is the number of its save."""

import random
from collections.abc import Iterator

import pytest

from scheduler.executor.saves import SERIES_S, Mode, Received, Saves

QUIET_S = 5.0
POLL_S = 0.02
STYLES = ("atomic", "staged", "in place", "directory", "numbered")


class Task:
    """Performs operations on a model of a directory, and records each state that an observer could store."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.style = rng.choice(STYLES)
        self.names = ["model", "optimizer", "ema"][: 1 if self.style == "numbered" else rng.randint(1, 3)]
        self.pause_s = rng.choice((0.2, 1, 8))
        self.write_s = 0 if self.pause_s < QUIET_S else rng.choice((0, 0.5, 7))
        self.log = rng.choice((None, Mode.APPEND, Mode.STDERR, Mode.STDOUT, Mode.WRITE_ONLY, "reopened"))
        self.saves = Saves(QUIET_S, 0.0, lambda _: True)
        self.files: dict[str, int | None] = {}
        self.states: dict[int, dict[str, int | None]] = {}
        self.saves.wanted = self.states
        self.finished = 0

    def wait(self, duration_s: float) -> None:
        for step_s in (POLL_S, duration_s, POLL_S):
            if (omitted := self.saves.omitted()) is not None:
                self.states[self.saves.state] = {name: save for name, save in self.files.items() if name not in omitted}
            self.saves.advance(self.saves.now_s + step_s)
            if (save := self.saves.complete()) is not None:
                self.number_of(self.states[save.state])

    def number_of(self, files: dict[str, int | None]) -> int:
        """Return the save from which a program would resume, and fail if it is incomplete."""
        assert None not in files.values(), files
        newest = max((save for save in files.values() if save), default=0)
        assert not newest or sum(save == newest for save in files.values()) == len(self.names), files
        return newest

    def write(self, name: str, save: int) -> Iterator[None]:
        if name not in self.files:
            self.saves.create(name)
        self.saves.write(name, 0, None if name in self.files else 0)
        self.files[name] = None
        self.saves.set_mode(name, Mode.WRITE_ONLY)
        self.wait(self.write_s)
        yield
        self.saves.write(name, 100, 100)
        self.saves.close(name)
        self.files[name] = save
        yield

    def rename(self, source: str, target: str) -> Iterator[None]:
        self.saves.rename(source, target)
        for name in [name for name in self.files if f"{name}/".startswith(f"{source}/")]:
            self.files[target + name.removeprefix(source)] = self.files.pop(name)
        yield

    def save(self, number: int) -> Iterator[None]:
        if self.style == "directory":
            self.saves.create("new", is_directory=True)
        for name in self.names:
            yield from self.write({"in place": name, "directory": f"new/{name}"}.get(self.style, f"new-{name}"), number)
            if self.style in ("atomic", "numbered"):
                yield from self.rename(f"new-{name}", name if self.style == "atomic" else f"{name}-{number}")
        for name in self.names if self.style == "staged" else ():
            yield from self.rename(f"new-{name}", name)
        if self.style == "directory":
            yield from self.rename("new", f"step-{number}")

    def run(self) -> Iterator[None]:
        if self.log:
            self.saves.create("log")
            self.saves.close("log") if self.log == "reopened" else self.saves.set_mode("log", self.log)
        self.wait(2)
        while self.saves.now_s < 40 or self.finished < 5:
            if self.log:
                self.saves.write("log", self.finished, 1)
                self.saves.close("log" if self.log == "reopened" else "")
            yield from self.save(self.finished + 1)
            self.finished += 1
            self.wait(self.pause_s)
            yield


@pytest.mark.parametrize("first_seed", [0, 1000])
def test_only_whole_saves_are_complete_and_the_newest_is_recent(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 150):
        print("seed", seed)
        task = Task(seed)
        for _ in task.run():
            pass
        save = task.saves.complete()
        assert save is not None
        assert task.number_of(task.states[save.state]) >= task.finished - 1


def test_task_that_is_killed_at_any_point_leaves_only_a_whole_save() -> None:
    accepted = 0
    for seed in range(600):
        print("seed", seed)
        task = Task(seed)
        for _ in zip(range(task.rng.randrange(1, 10 ** task.rng.randint(1, 3))), task.run(), strict=False):
            pass
        killed_s = task.saves.now_s + POLL_S
        task.saves.advance(killed_s, is_paused=True)
        for name in task.saves.open_names:
            task.saves.close(name)
        if task.saves.complete_at_exit(killed_s, has_chosen=False, declared=task.names):
            task.number_of(task.files)
            accepted += 1
    assert accepted > 50


def replace(saves: Saves, name: str, pause_s: float) -> int:
    """Replace a file atomically, pause, and return the state."""
    saves.rename("", name)
    for step_s in (POLL_S, pause_s, POLL_S):
        saves.advance(saves.now_s + step_s)
    return saves.state


@pytest.mark.parametrize(
    ("first", "cycle"),
    [
        (["optimizer"], [("model", 0), ("optimizer", 1)]),
        ([], [("status", 0.2), ("model", 0.2), ("status", 0.2), ("optimizer", 0.2), *[("status", 1)] * 7]),
    ],
)
def test_other_writes_do_not_move_the_end_of_a_save(first: list[str], cycle: list[tuple[str, float]]) -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, wanted=range(10**6))
    mixed, is_mixed = set(), False
    for name, pause_s in [*((name, 1) for name in first), *cycle * 20]:
        is_mixed = {"model": True, "optimizer": False}.get(name, is_mixed)
        state = replace(saves, name, pause_s)
        mixed |= {state} if is_mixed else set()
        assert (save := saves.complete()) is None or save.state not in mixed


def test_slow_save_is_no_log_although_a_status_file_changes_meanwhile() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True)
    replace(saves, "status", 1)
    saves.create("model")
    saves.set_mode("model", Mode.WRITE_ONLY)
    for _ in range(20):
        replace(saves, "status", 1)
    assert saves.obstacle() == ("model", "is open for writing")


@pytest.mark.parametrize("is_aligned", [False, True])
def test_one_long_pause_does_not_show_the_order_after_missed_operations(is_aligned: bool) -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, wanted=range(10**6))
    saves.lose_order()
    if not is_aligned:
        saves.rename("", "optimizer")
    for number in range(200):
        saves.rename("", "model")
        saves.advance(saves.now_s + (0.3 if number == 5 else 0))
        saves.advance(saves.now_s)
        saves.rename("", "optimizer")
        for _ in range(3):
            saves.advance(saves.now_s + 0.01)
    assert (saves.complete() is not None) == is_aligned


def put(saves: Saves, name: str, size_bytes: int, *, is_atomic: bool = False) -> None:
    """Write a file at once."""
    path = "staged" if is_atomic else name
    if is_atomic or name not in saves.received:
        saves.create(path)
    saves.write(path, size_bytes, None)
    saves.close(path)
    if is_atomic:
        saves.rename(path, name)


def counts_after_failure(saves: Saves, *declared: str, has_chosen: bool = True) -> bool:
    saves.advance(saves.now_s + POLL_S)
    doubtful_s = saves.now_s - (QUIET_S if has_chosen else 0)
    return saves.complete_at_exit(doubtful_s, has_chosen=has_chosen, declared=declared) is not None


@pytest.mark.parametrize(
    ("former_bytes", "size_bytes", "counts"),
    [(0, 2, True), (2, 3, True), (10**6, 10**6, True), (3, 2, False), (0, 400, False), (10**5, 10**6, False)],
)
def test_write_in_place_before_a_failure_needs_its_former_size(former_bytes: int, size_bytes: int, counts: bool):
    saves = Saves(QUIET_S, 0.0, lambda _: True, {"model": Received(former_bytes, 0)} if former_bytes else {})
    put(saves, "model", size_bytes)
    assert counts_after_failure(saves, "model") == counts


@pytest.mark.parametrize("has_config", [False, True])
@pytest.mark.parametrize(
    ("size_bytes", "declared", "has_chosen", "counts"),
    [
        (10**6, ["model", "optimizer"], True, False),
        (10**6, ["*"], True, False),
        (10**6, ["model", "log"], True, True),
        (2, ["model", "optimizer"], True, False),
        (2, ["*"], False, False),
    ],
)
def test_first_save_before_a_failure_needs_all_declared_files(
    has_config: bool, size_bytes: int, declared: list[str], has_chosen: bool, counts: bool
) -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, logs={"log"})
    if has_config:
        replace(saves, "config", 60)
    put(saves, "model", size_bytes, is_atomic=True)
    assert counts_after_failure(saves, *declared, has_chosen=has_chosen) == counts


@pytest.mark.parametrize(("size_bytes", "counts"), [(2, True), (200, False)])
def test_first_save_of_a_few_bytes_in_place_may_lack_a_declared_file(size_bytes: int, counts: bool) -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True)
    for name in ("step", "best"):
        put(saves, name, size_bytes)
    assert counts_after_failure(saves, "step", "best", "result") == counts


def test_two_writes_in_one_batch_do_not_hide_that_a_file_has_shrunk() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, {"model": Received(100, 0)})
    for _ in range(2):  # The observer sees only the final size.
        put(saves, "model", 50)
    assert not counts_after_failure(saves, "model")


def test_new_file_does_not_stand_in_for_one_that_the_second_save_lacks() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True)
    for name, pause_s in (("model", 0), ("optimizer", 60), ("model", 0)):
        replace(saves, name, pause_s)
    put(saves, "optimizer.new", 0)
    assert not counts_after_failure(saves, "*")


def test_appended_file_that_was_rewritten_is_no_log_again() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True)
    saves.create("model")
    for is_log in (True, False):
        for part in range(30):
            saves.write("model", part + 1, 1 if part else None)
            saves.close("model")
            saves.advance(saves.now_s + 1)
        assert ("model" in saves.logs) == is_log


@pytest.mark.parametrize(("is_truncated", "log_s"), [(False, QUIET_S), (True, SERIES_S)])
def test_appends_are_one_save_for_longer_if_they_began_with_a_truncation(is_truncated: bool, log_s: float) -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, {"model": Received(100, 0)})
    saves.write("model", 1, None if is_truncated else 1)
    while "model" not in saves.logs:
        saves.close("model")
        saves.advance(saves.now_s + 1)
        saves.write("model", 1, 1)
    assert saves.now_s == log_s + 1


def test_slow_temporary_file_beside_the_artifacts_is_no_pause_before_its_rename() -> None:
    saves = Saves(QUIET_S, 0.0, lambda name: name != "staged", wanted=range(10**6))
    for name, pause_s in (("model", 0), ("optimizer", 60), ("model", 0)):
        mixed = replace(saves, name, pause_s)
    saves.create("staged")
    saves.advance(saves.now_s + 2 * QUIET_S)
    saves.close("staged")
    assert (save := saves.complete()) is None or save.state != mixed


def test_name_that_was_renamed_away_is_temporary_again_in_the_next_save() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, {"staged": Received(100, 0)})
    put(saves, "staged", 100)
    saves.rename("staged", "model")
    saves.received = {}
    saves.create("staged")
    assert saves.omitted() == {"staged"}


def test_rename_of_the_old_version_to_a_backup_belongs_to_the_save_that_replaces_it() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, wanted=range(10**6))
    whole = []
    for number in range(5):
        put(saves, "staged", 100)
        if number:
            saves.rename("model", "backup")
        saves.rename("staged", "model")
        whole.append(saves.state)
        for step_s in (POLL_S, 1, POLL_S):
            saves.advance(saves.now_s + step_s)
    assert (save := saves.complete()) is not None
    assert save.state in whole


@pytest.mark.parametrize(("blind_s", "counts"), [(0.01, True), (0.2, False)])
def test_first_save_of_unknown_order_counts_if_the_pause_after_it_is_much_longer(blind_s: float, counts: bool) -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, wanted=range(10**6))
    saves.advance(blind_s)
    saves.rename("", "model")
    saves.rename("", "optimizer")
    saves.lose_order(has_missed=False)
    for _ in range(2):
        for step_s in (POLL_S, 0.2, POLL_S):
            saves.advance(saves.now_s + step_s)
        saves.rename("", "model")
        saves.rename("", "optimizer")
    assert (saves.complete() is not None) == counts


def test_one_long_pause_after_missed_operations_is_no_proof_of_the_order() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, wanted=range(10**6))
    saves.lose_order()
    for pause_s in (0, 3, 0):
        saves.rename("", "model")
        replace(saves, "optimizer", pause_s)
    assert saves.complete() is None


def test_extra_write_between_equally_paced_saves_does_not_mix_them() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, wanted=range(10**6))
    replace(saves, "model", 0.2)
    whole = {replace(saves, "optimizer", 0.2), replace(saves, "optimizer", 0.2)}
    for _ in range(5):
        replace(saves, "model", 0.2)
        whole.add(replace(saves, "optimizer", 0.2))
        assert (save := saves.complete()) is None or save.state in whole


def test_save_that_first_renames_the_old_file_away_ends_before_the_new_file_begins() -> None:
    saves = Saves(QUIET_S, 0.0, lambda _: True, wanted=range(10**6))
    replace(saves, "model", 0.2)
    for _ in range(2):
        before = saves.state
        put(saves, "model.new", 100)
        saves.rename("model", "model.old")
        saves.rename("model.new", "model")
        saves.remove("model.old")
        for step_s in (POLL_S, 0.2, POLL_S):
            saves.advance(saves.now_s + step_s)
    assert (save := saves.complete()) is not None
    assert save.state == before
