"""A task runs the user's modules as the client has loaded them. The tests run the worker without a cluster."""

import importlib
import itertools
import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import fofoca
from fofoca.archives import extract, pack_bytes
from fofoca.functions import payload, pickling
from fofoca.functions.local_modules import LocalModules
from fofoca.functions.module_changes import ModuleChanges
from fofoca.functions.worker import layout


class Project:
    """A directory of modules, which tasks can also read."""

    def __init__(self, directory):
        self.root = directory / "src"
        self.modules = LocalModules()
        self.changes = ModuleChanges()
        self._numbers = itertools.count(1)

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        os.utime(path, (next(self._numbers),) * 2)  # Python's bytecode cache compares whole seconds.
        importlib.invalidate_caches()

    def code(self):
        return self.changes.add_state(self.modules.current(["own"]), self.modules.sources, throttle=False)

    def reported(self, task):
        self.result(task)
        notices = pickle.loads((task / layout.RESULT).read_bytes())[5]
        return [notice.partition(" differ")[0] for notice in notices]

    def submit(self, function):
        task = self.root.parent / f"task{next(self._numbers)}"
        call = payload.calls_archive([(pickling.dumps((function, (), {})), [])])
        for archive in (payload.runtime_archive(), call, pack_bytes(self.code().files)):
            extract(archive.chunks(), task)
        return task

    def result(self, task):
        command = [sys.executable, payload.WORKER, payload.PYTHON_VERSION, self.root]
        subprocess.run(command, cwd=task, check=True)
        (outcome,), _ = payload.decode_results((task / layout.RESULT).read_bytes())
        return outcome.values[0]

    def run(self, function):
        return self.result(self.submit(function))


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path / "src")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield Project(tmp_path)
    for name in [name for name in sys.modules if name.partition(".")[0] in ("own", "own_other")]:
        del sys.modules[name]


def test_each_call_runs_the_version_that_was_loaded_at_its_submission(project):
    project.write("own/__init__.py", "from . import part\ndef value(): return part.NUMBER")
    project.write("own/part.py", "NUMBER = int('0')")
    own = importlib.import_module("own")
    tasks = [project.submit(own.value)]
    for number in (1, 2):
        project.write("own/part.py", f"NUMBER = int('{number}')")
        tasks.append(project.submit(own.value))
        importlib.reload(own.part)
        tasks.append(project.submit(own.value))
    assert [project.result(task) for task in tasks] == [0, 0, 1, 1, 2]


@pytest.mark.parametrize("has_bytecode", [False, True])
@pytest.mark.parametrize(
    "template",
    [
        "import functools\n@functools.cache\ndef value(): return %s",
        "SETTINGS = {'rate': %s}\ndef value(): return SETTINGS['rate']",
        "def value(number=%s): return number",
        "import dataclasses\n@dataclasses.dataclass\nclass Model:\n size: int = %s\ndef value(): return Model().size",
    ],
)
def test_edit_before_the_first_call_is_not_run(project, monkeypatch, template, has_bytecode):
    monkeypatch.setattr(sys, "dont_write_bytecode", not has_bytecode)
    project.write("own.py", template % 1)
    own = importlib.import_module("own")
    project.write("own.py", template % 2)
    assert project.run(own.value) == 1


def test_module_that_is_patched_in_place_is_sent_again(project):
    project.write("own.py", "def value(): return 1")
    own = importlib.import_module("own")
    project.submit(own.value)
    project.write("own.py", "def value(): return 2")
    project.submit(own.value)
    exec("def value(): return 2", patched := {})
    own.value.__code__ = patched["value"].__code__
    assert project.run(own.value) == 2


def test_loaded_version_that_cannot_be_sent_causes_a_warning(project):
    project.write("own.py", "import threading\nLOCK = threading.Lock()\ndef value(): return 1")
    own = importlib.import_module("own")
    project.write("own.py", "def value(): return 2")
    with pytest.warns(fofoca.ClusterWarning, match=r"importlib.reload\(own\)"):
        project.submit(own.value)


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_package_finds_its_data_files(project, is_uploaded):
    project.write("own/__init__.py", "import pkgutil\ndef value(): return pkgutil.get_data('own', 'table.csv')")
    project.write("own/table.csv", "a,b")
    task = project.submit(importlib.import_module("own").value)
    if is_uploaded:
        project.root.rename(task / "src")
    assert project.result(task) == b"a,b"


def test_spawned_process_runs_the_sent_module_and_main_script(project):
    project.write("own.py", "def value(): return 1")
    source = """
import multiprocessing, own
from concurrent.futures import ProcessPoolExecutor
def child(): return own.value()
def main():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(child).result()
"""
    exec(source, script := {"__name__": "__main__"})
    task = project.submit(script["main"])
    project.write("own.py", "def value(): return 2")
    assert project.result(task) == 1


def test_sent_modules_take_precedence_over_the_agents_packages(project, monkeypatch):
    project.write("own.py", "def value():\n import sim.util\n return sim.util.OWNER")
    project.write("sim/__init__.py", "")
    project.write("sim/util.py", "OWNER = 'user'")
    monkeypatch.delitem(sys.modules, "sim", raising=False)
    task = project.submit(importlib.import_module("own").value)
    Path(project.root).rename(project.root.with_name("hidden"))
    assert project.result(task) == "user"


@pytest.mark.parametrize("name", ["own.py", "own/__init__.py"])
def test_loaded_module_runs_after_its_file_was_removed(project, name):
    project.write(name, "def value(): return 1")
    own = importlib.import_module("own")
    project.root.rename(project.root.with_name("hidden"))
    assert project.run(own.value) == 1


STATEFUL = """
import dataclasses, enum, logging, os, threading, time
from .part import helper, PLUGINS, PID
PLUGINS.append("own")
STARTED = time.time()
LABEL = f"{PID}-{STARTED}"
LOG, LOCK = logging.getLogger("own"), threading.Lock()
WORDS = {"a", "b", "c", "d"}
RATE, TABLE, ITEMS, _cache = 1, {}, [], {}
Color = enum.Enum("Color", "RED GREEN")
@dataclasses.dataclass(slots=True)
class Model:
    rate: int = 1
    def fit(self): pass
model = Model()
def value(number=1): pass
def set_rate(rate):
    global RATE
    RATE = rate
"""


@pytest.fixture
def own(project):
    project.write("own/part.py", "import os\nPID = os.getpid()\nPLUGINS = []\ndef helper(): return 1")
    project.write("own/__init__.py", STATEFUL)
    return importlib.import_module("own")


@pytest.mark.parametrize(
    ("change", "reported"),
    [
        ("own._cache[1] = 2; own.LOCK.acquire()", []),
        ("own.RATE = 2; own.TABLE['a'] = 1; own.ITEMS.append(own.ITEMS)", ["own.ITEMS, own.RATE, own.TABLE"]),
        ("own.model.rate = 2; own.value.__defaults__ = (2,)", ["own.model, own.value"]),
        ("own.Model.fit = own.set_rate = lambda self: 77", ["own.Model.fit, own.set_rate"]),
        ("import unittest.mock; own.os = unittest.mock.Mock()", ["own.os"]),
        ("project.write('own/part.py', edited); importlib.reload(own.part)", ["own.helper"]),
    ],
)
def test_difference_from_a_fresh_import_causes_a_warning(project, own, change, reported):
    project.code()
    edited = (project.root / "own/part.py").read_text().replace("return 1", "return 2")
    exec(change, {"__name__": "__main__", "own": own, "project": project, "importlib": importlib, "edited": edited})
    assert project.reported(project.submit(own.value)) == reported


def test_change_before_the_first_call_is_reported_unless_the_initializer_sets_the_variable(project, own):
    own.RATE = own.model.rate = 2
    task = project.submit(own.value)
    (task / layout.INITIALIZER).write_bytes(pickling.dumps((own.set_rate, (3,), {})))
    assert project.reported(task) == ["own.model"]


def test_counter_does_not_cause_an_upload_for_every_call(project, own):
    versions = set()
    for number in range(20):
        own.set_rate(number)
        versions.add(project.code())
    assert 2 <= len(versions) <= 4


def test_registry_has_the_entries_of_the_modules_that_the_client_has_imported(project, monkeypatch):
    project.write("own/__init__.py", "MODELS = {}\ndef names(): return sorted(MODELS)")
    for path in ("own/linear.py", "own/unused.py", "own_plugin.py"):
        project.write(path, "import own\nown.MODELS[__name__] = 1")
    monkeypatch.setitem(sys.modules, "own_plugin", None)  # The fixture then removes it.
    del sys.modules["own_plugin"]
    importlib.import_module("own_plugin")
    importlib.import_module("own.linear")
    task = project.submit(sys.modules["own"].names)
    assert (project.result(task), project.reported(task)) == (["own.linear", "own_plugin"], [])


NEW_SYNTAX = {
    "lazy module": "lazy import own\ndef call(): return own.value()",
    "lazy name": "lazy from own_other import NUMBER\ndef call(): return NUMBER",
    "lazy submodule": "lazy import wsgiref.headers\ndef call(): return wsgiref.headers.Headers([('a', 'b')])['A']",
    "undefined annotation": "def call() -> OnlyForTypeCheckers: return 1",
    "class annotation": "import typing\nclass Row:\n size: int\ndef call(): return typing.get_type_hints(Row)",
    "forward reference": (
        "import dataclasses, threading\nlock = threading.Lock()\n"
        "@dataclasses.dataclass\nclass Tree:\n left: Tree | None\ndef call(): return dataclasses.astuple(Tree(None))"
    ),
    "partly undefined annotations": (
        "import annotationlib\nclass Row:\n size: int\n price: OnlyForTypeCheckers\n"
        "def call(): return annotationlib.get_annotations(Row, format=annotationlib.Format.FORWARDREF)['size']"
    ),
    "recursive alias": "type Tree = list[Tree] | int\ndef call(_: Tree = 0): return Tree, str(Tree.__value__)",
    "generic alias": "type Pair[T] = tuple[T, T]\ndef call(): return Pair.__value__[int], len(Pair.__type_params__)",
    "undefined alias": "type Price = OnlyForTypeCheckers\ndef call() -> Price: return 1",
    "alias in a class": "class Options:\n type Sizes = list[int]\ndef call(): return Options.Sizes.__value__",
    "annotation of a local class": (
        "import dataclasses\nfrom typing import ClassVar\ndef call():\n @dataclasses.dataclass\n"
        " class Row:\n  size: int = 1\n  count: ClassVar[int] = 3\n return dataclasses.asdict(Row())"
    ),
    "body of a local class": (
        "import threading\nfrom math import pow\nsize = threading.Lock()\n"
        "def call():\n class Row:\n  size = 2\n  volume = pow(size, 3)\n return repr(Row.volume)"
    ),
    "subclass of a TypedDict": (
        "import annotationlib, typing\nclass Base(typing.TypedDict):\n size: int\ndef call():\n"
        " class Row(Base):\n  name: str\n"
        " return typing.get_type_hints(Row), annotationlib.get_annotations(Base, format=annotationlib.Format.STRING)"
    ),
    "sentinel": "UNSET = sentinel('UNSET')\ndef call(value=UNSET): return value is UNSET, value",
}


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
@pytest.mark.parametrize("source", NEW_SYNTAX.values(), ids=NEW_SYNTAX)
def test_script_with_deferred_names_gives_the_local_result(project, monkeypatch, source):
    project.write("own/__init__.py", "lazy from own_other import NUMBER\ndef value(): return NUMBER")
    project.write("own_other.py", "NUMBER = 7")
    monkeypatch.setitem(sys.modules, "__main__", script := type(sys)("__main__"))
    exec(source, vars(script))
    annotate = script.call.__annotate__
    task = project.submit(script.call)
    local_result = script.call()
    (project.root / "own_other.py").unlink()  # The task must have its own copy.
    assert project.result(task) == local_result
    assert script.call.__annotate__ is annotate


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
@pytest.mark.parametrize(
    ("in_client", "reported"), [("pass", []), ("own.value()", []), ("own.NUMBER = 8", ["own.NUMBER"])]
)
def test_lazy_import_differs_only_if_the_client_has_replaced_it(project, in_client, reported):
    source = "lazy import own_other\nlazy from own_other import NUMBER\ndef value(): return NUMBER\n"
    project.write("own.py", source + "def other(): return own_other.NUMBER")
    project.write("own_other.py", "NUMBER = 7")
    own = importlib.import_module("own")
    exec(in_client, {"own": own})
    assert project.reported(project.submit(own.other)) == reported


def test_fork_server_does_not_keep_the_globals_of_an_earlier_pool(project):
    project.write("own.py", "")
    source = """
import multiprocessing
def child(): return FACTOR
def main():
    global FACTOR
    values = []
    for FACTOR in (2, 3):
        with multiprocessing.get_context("forkserver").Pool(1) as pool:
            values.append(pool.apply(child))
    return values
"""
    exec(source, script := {"__name__": "__main__"})
    assert project.run(script["main"]) == [2, 3]


def test_call_sees_the_class_attribute_that_the_initializer_has_set(project):
    project.write("own.py", "")
    source = "class State: model = None\ndef setup(): State.model = 1\ndef call(): return State.model"
    exec(source, script := {"__name__": "__main__"})
    task = project.submit(script["call"])
    (task / layout.INITIALIZER).write_bytes(pickling.dumps((script["setup"], (), {})))
    assert project.result(task) == 1


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
def test_process_pool_of_a_call_has_the_scripts_aliases_and_sentinels(project, monkeypatch):
    project.write("own.py", "")
    source = """
from concurrent.futures import ProcessPoolExecutor
type Sizes = list[int]
UNSET = sentinel("UNSET")
def child(sizes: Sizes): return sizes is UNSET
def main():
    with ProcessPoolExecutor(1) as pool:
        return list(pool.map(child, [[1], UNSET]))
"""
    monkeypatch.setitem(sys.modules, "__main__", script := type(sys)("__main__"))
    exec(source, vars(script))
    assert project.run(script.main) == [False, True]
