"""A task runs the user's modules as the client has loaded them. The tests run the worker without a cluster."""

import builtins
import importlib
import itertools
import os
import pickle
import py_compile
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType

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
        self.modules._foreign |= {"cluster", "fofoca_cli", "node", "scheduler", "tests"}  # Reading them takes long.
        self.changes = ModuleChanges()
        self.environment = dict(os.environ)
        self._numbers = itertools.count(1)

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        os.utime(path, (next(self._numbers),) * 2)  # Python's bytecode cache compares whole seconds.
        importlib.invalidate_caches()

    def code(self, throttle=False):
        return self.changes.add_state(self.modules.current(["own"]), self.modules.sources, throttle=throttle)

    def submit(self, function):
        task = self.root.parent / f"task{next(self._numbers)}"
        code = self.code()
        context = layout.CONTEXT + pickle.dumps(((), self.changes.changes, []))
        call = payload.calls_archive([(context + pickling.dumps((function, (), {})), [])])
        for archive in (payload.runtime_archive(), call, pack_bytes(code.files)):
            extract(archive.chunks(), task)
        return task

    def result(self, task):
        """Return the call's value, or the start of the message with which it was refused."""
        command = [sys.executable, payload.WORKER, payload.PYTHON_VERSION, self.root]
        subprocess.run(command, cwd=task, check=False, env=self.environment)
        (outcome,), _ = payload.decode_results((task / layout.RESULT).read_bytes())
        if isinstance(outcome.error, fofoca.UnsafeCall):
            return f"refused: {str(outcome.error).partition(' has another')[0]}"
        assert outcome.error is None, outcome.error.__cause__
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


def test_loaded_version_that_cannot_be_sent_is_refused(project):
    project.write("own.py", "import threading\nLOCK = threading.Lock()\ndef value(): return 1")
    own = importlib.import_module("own")
    project.write("own.py", "def value(): return 2")
    for _ in range(2):
        with pytest.raises(fofoca.UnsafeCall, match=r"importlib.reload\(own\)"):
            project.modules.current(["own"], throttle=True)
    assert project.run(importlib.reload(own).value) == 2


def test_module_that_cannot_be_sent_is_refused_unless_the_user_accepts_that(project, monkeypatch):
    project.write("own.py", "def value(): return 1")
    monkeypatch.setattr("fofoca.functions.local_modules.BYTES_MAX", 1)
    for _ in range(2):
        with pytest.raises(fofoca.UnsafeCall, match="unsent-modules"):
            project.code()
    assert not LocalModules(may_omit=True).current(["own"]).files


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
def fibonacci(n, memo={}):
    if n not in memo:
        memo[n] = n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)
    return memo[n]
_connection = HANDLE = None
def connection():
    global _connection
    if _connection is None:
        _connection = threading.Lock()
    return _connection
def guarded():
    try:
        return HANDLE.locked()
    except Exception:
        return "hidden"
def set_rate(rate):
    global RATE
    RATE = rate
"""


@pytest.fixture
def own(project):
    project.write("own/part.py", "import os\nPID = os.getpid()\nPLUGINS = []\ndef helper(): return 1")
    project.write("own/__init__.py", STATEFUL)
    return importlib.import_module("own")


@pytest.mark.parametrize("is_first_call", [True, False])
@pytest.mark.parametrize(
    ("change", "expression", "expected"),
    [
        (
            "own._cache[1] = 2; own.connection(); own.fibonacci(9); own.HANDLE = own.LOCK",
            "own._cache, own.connection().locked(), own.fibonacci(3), own.PID == os.getpid()",
            ({1: 2}, False, 2, True),
        ),
        (
            "own.RATE = 2; own.TABLE['a'] = own.Color.RED; own.model.rate = 3; own.ITEMS.append(own.ITEMS)",
            "own.RATE, own.TABLE['a'].name, own.model.rate, own.ITEMS[0] is own.ITEMS",
            (2, "RED", 3, True),
        ),
        ("own.HANDLE = own.LOCK", "own.guarded()", "refused: own.HANDLE"),
        ("own.ITEMS += map(str, range(99_999))", "len(own.ITEMS)", "refused: own.ITEMS"),
        ("own.value.scale = 2", "own.value()", "refused: own.value"),
        ("own.Model.fit = lambda self: 77", "own.model.fit()", "refused: own.Model.fit"),
        ("import unittest.mock; own.os = unittest.mock.Mock()", "own.os.getpid()", "refused: own.os"),
        ("project.write('own/part.py', edited); importlib.reload(own.part)", "own.helper()", "refused: own.helper"),
    ],
)
def test_call_has_the_clients_module_variables_or_fails(project, own, is_first_call, change, expression, expected):
    if not is_first_call:
        project.code()
    edited = (project.root / "own/part.py").read_text().replace("return 1", "return 2")
    script = {
        "__name__": "__main__",
        "own": own,
        "os": os,
        "project": project,
        "importlib": importlib,
        "edited": edited,
    }
    exec(f"{change}\ndef call(): return {expression}", script)
    assert project.run(script["call"]) == expected


def test_module_that_a_call_imports_has_the_clients_variables_unless_the_user_declines(project, own):
    own.RATE = 2
    task = project.submit(lambda: __import__("own").RATE)
    assert project.result(task) == 2
    project.environment[layout.ACCEPTED_RISKS] = "module-variables"
    assert project.result(task) == 1


def test_initializer_takes_precedence_over_the_client(project, own):
    own.RATE = own.LOCK
    own.model.rate = 2
    task = project.submit(lambda: (own.RATE, own.model.rate))
    (task / layout.INITIALIZER).write_bytes(pickling.dumps((own.set_rate, (3,), {})))
    assert project.result(task) == (3, 2)


@pytest.mark.parametrize("source", ["KEY = os.getenv('OWN_KEY')", "KEY = None\nKEY = str(os.getenv('OWN_KEY'))"])
def test_value_from_the_environment_is_not_sent(project, monkeypatch, source):
    monkeypatch.setenv("OWN_KEY", "secret")
    project.write("own.py", f"import os\n{source}\ndef key(): return KEY.upper()\ndef other(): return 1")
    own = importlib.import_module("own")
    assert b"secret" not in b"".join(project.code().files.values())
    assert (project.run(own.other), project.run(own.key)) == (1, "refused: own.KEY")
    project.environment["OWN_KEY"] = "task"
    assert project.run(own.key) == "TASK"


def test_quick_scan_is_repeated_for_each_call_outside_a_loop(project, own, monkeypatch):
    monkeypatch.setattr("fofoca.functions.module_changes.CHECK_TIME_FRACTION_MAX", 1e-9)
    monkeypatch.setattr("fofoca.functions.module_changes.QUICK_SCAN_S", 999)
    own.RATE = bytearray()  # Only a scan finds a change of its content.
    for _ in range(4):
        project.code()
        own.RATE.append(1)
    assert len(pickle.loads(project.changes.changes["own"]["RATE"][2])) == 3


def test_each_call_of_a_loop_carries_its_change_without_an_upload(project, own, monkeypatch):
    monkeypatch.setattr("fofoca.functions.module_changes.CHECK_TIME_FRACTION_MAX", 1e-9)
    code = project.code()
    for name, change in (("RATE", own.set_rate), ("TABLE", own.TABLE.setdefault), ("model", own.model.__init__)):
        change(7)
        assert project.code(throttle=True) is code
        assert pickle.loads(project.changes.changes["own"][name][2]) == getattr(own, name)


@pytest.mark.parametrize(
    ("setup", "call", "is_refused"),
    [
        ("rng = random.Random(1)", "rng.random()", True),
        ("samplers = {'a': [random.Random(1)]}", "samplers['a'][0].random()", True),
        ("random.seed(1)", "random.random()", True),
        ("rng = random.Random(); random.random()", "rng.random(), random.random()", False),
        ("rng = random.Random(1); TABLE = [rng.random()]", "TABLE", False),
        ("rng = random.Random(1); random.seed(1)", "rng.seed(2), rng.random(), random.seed(2), random.random()", False),
    ],
)
def test_call_cannot_draw_from_a_generator_that_an_import_has_seeded(project, setup, call, is_refused):
    project.write("own.py", f"import random\n{setup}\ndef call(): return {call}")
    state = random.getstate()
    result = project.run(importlib.import_module("own").call)
    random.setstate(state)
    assert str(result).startswith("refused: Calls would repeat random numbers") == is_refused


def test_registry_has_the_entries_of_the_modules_that_the_client_has_imported(project, monkeypatch):
    project.write("own/__init__.py", "MODELS = {}\ndef names(): return sorted(MODELS)")
    for path in ("own/linear.py", "own/unused.py", "own_plugin.py"):
        project.write(path, "import own\nown.MODELS[__name__] = 1")
    monkeypatch.setitem(sys.modules, "own_plugin", None)  # The fixture then removes it.
    del sys.modules["own_plugin"]
    importlib.import_module("own_plugin")
    importlib.import_module("own.linear")
    task = project.submit(sys.modules["own"].names)
    assert project.result(task) == ["own.linear", "own_plugin"]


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


@pytest.mark.parametrize(("in_client", "expected"), [("pass", 7), ("own.value()", 7), ("own.NUMBER = 8", 8)])
def test_lazy_import_differs_only_if_the_client_has_replaced_it(project, in_client, expected):
    source = "lazy import own_other\nlazy from own_other import NUMBER\ndef value(): return NUMBER\n"
    project.write("own.py", source + "def other(): return own_other.NUMBER")
    project.write("own_other.py", "NUMBER = 7")
    own = importlib.import_module("own")
    project.code()
    exec(in_client, {"own": own})
    assert project.run(own.value) == expected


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


def sent_text(project, name="own.py"):
    return next(data for path, data in project.code().files.items() if path.endswith(f"/{name}")).decode()


@pytest.mark.parametrize(
    "source",
    [
        "ITEMS = []\nITEMS.append(1)",
        "SIZE = int('1')",
        "import dataclasses\n@dataclasses.dataclass\nclass Model:\n size: int",
        "def join(path='.'): pass\nfrom os.path import join",
        "class Proxy:\n __class__ = property(lambda self: 1 / 0)\nproxy = Proxy()",
    ],
    ids=["filled", "computed", "generated", "replaced", "proxy"],
)
def test_unedited_module_is_sent_as_its_text(project, source):
    project.write("own.py", source)
    importlib.import_module("own")
    assert sent_text(project) == source


def test_file_with_a_syntax_error_does_not_replace_the_loaded_module(project, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    project.write("own.py", "def value(): return 1")
    importlib.import_module("own")
    project.write("own.py", "def value(")
    exec(sent_text(project), module := {})
    assert module["value"]() == 1


def test_outdated_bytecode_that_the_import_could_not_replace_is_not_sent(project, monkeypatch):
    project.write("own.py", "SIZE = int('1')")
    py_compile.compile(project.root / "own.py")
    project.write("own.py", "SIZE = int('2')")
    importlib.import_module("own")
    assert sent_text(project) == "SIZE = int('2')"


def test_all_edited_modules_are_sent_again(project):
    for text in ("", "NEW = 1"):
        for name in ("own/__init__.py", "own/part.py"):
            project.write(name, text)
        assert sent_text(project, "__init__.py") == sent_text(project, "part.py") == text


def test_module_that_the_user_creates_after_the_first_call_is_sent(project):
    project.write("own.py", "def value():\n import own_other")
    project.code()
    project.write("own_other.py", "NEW = 1")
    importlib.import_module("own_other")
    assert sent_text(project, "own_other.py") == "NEW = 1"


@pytest.mark.parametrize("source", ["def value(): import own_other", "import os; from own_other import NEW"])
def test_module_whose_import_does_not_begin_a_line_is_sent(project, source):
    project.write("own.py", source)
    project.write("own_other.py", "NEW = 1")
    assert sent_text(project, "own_other.py") == "NEW = 1"


def test_directory_with_the_name_of_an_optional_import_is_not_sent(project):
    project.write("own.py", "def value():\n import own_other")
    project.write("own_other/private.py", "")
    assert not [path for path in project.code().files if "private" in path]


def test_loaded_modules_without_a_file_or_a_spec_do_not_prevent_a_call(project, monkeypatch):
    project.write("own.py", source := "def value():\n import own_without_spec")
    project.write("own_other.py", "")
    importlib.import_module("own_other")
    (project.root / "own_other.py").unlink()
    monkeypatch.setitem(sys.modules, "own_without_spec", ModuleType("own_without_spec"))
    assert sent_text(project) == source


def test_state_of_modules_is_sent_in_the_order_of_their_imports_once_these_have_finished(project, monkeypatch):
    def modules_with_state():
        return list(pickle.loads(project.code().files[layout.MODULE_STATE]))

    monkeypatch.setattr(builtins, "modules_with_state", modules_with_state, raising=False)
    project.write("own/__init__.py", "from . import b")
    project.write("own/b.py", "")
    project.write("own/a.py", "DURING_IMPORT = modules_with_state()")
    assert importlib.import_module("own.a").DURING_IMPORT == ["own.b", "own"]
    assert modules_with_state() == ["own.b", "own", "own.a"]


def test_traceback_shows_the_sent_source_and_not_the_edited_file(project):
    project.write("own.py", "import inspect\ndef value(): return inspect.getsource(value)")
    task = project.submit(importlib.import_module("own").value)
    project.write("own.py", "import inspect\ndef value(): return 'edited'")
    assert project.result(task) == "def value(): return inspect.getsource(value)\n"


def test_import_may_draw_from_a_generator_that_another_import_has_seeded(project):
    project.write("own/__init__.py", "import random\nrng = random.Random(1)\ndef call():\n import own.part")
    project.write("own/part.py", "from own import rng\nTABLE = [rng.random()]")
    assert project.run(importlib.import_module("own").call) is None


def test_module_that_autoreload_has_patched_is_sent_as_its_current_text(project, monkeypatch):
    monkeypatch.setitem(sys.modules, "IPython.extensions.autoreload", ModuleType("autoreload"))
    project.write("own.py", "SIZE = int('1')")
    importlib.import_module("own")
    project.code()
    project.write("own.py", "SIZE = int('2')")
    assert sent_text(project) == "SIZE = int('2')"


def test_module_of_a_loader_that_transforms_its_code_is_sent_as_its_file_and_without_state(project):
    project.write("own.py", source := "import threading\nLOCK = threading.Lock()\ndef value(): return 1")
    own = importlib.import_module("own")
    own.__loader__ = own.__spec__.loader = object()
    exec("def value(): return 2", vars(own))
    assert sent_text(project) == source
    assert not pickle.loads(project.code().files[layout.MODULE_STATE])


def test_later_change_of_a_variable_does_not_reach_a_call_that_is_being_pickled(project, own):
    project.code()
    earlier = project.changes.changes
    own.RATE = 2
    project.code()
    assert (earlier, project.changes.changes.keys()) == ({}, {"own"})


def test_module_without_a_file_is_sent_again_if_it_is_patched_in_place(project):
    project.write("own.py", "def value(): return 1")
    own = importlib.import_module("own")
    project.code()
    (project.root / "own.py").unlink()
    project.code()
    exec("def value(): return 2", patched := {})
    own.value.__code__ = patched["value"].__code__
    assert project.run(own.value) == 2


def test_lazy_import_that_only_the_client_can_perform_fails_only_the_calls_that_use_it(project, monkeypatch):
    monkeypatch.setitem(sys.modules, "only_in_client", module := ModuleType("only_in_client"))
    module.NUMBER = 7
    project.write("own.py", "lazy from only_in_client import NUMBER\ndef value(): return NUMBER")
    own = importlib.import_module("own")
    assert own.value() == 7
    assert (project.run(lambda: own.__name__), project.run(own.value)) == ("own", "refused: own.NUMBER")


def test_variable_that_another_import_fills_is_available_although_it_cannot_be_sent(project):
    project.write("own/__init__.py", "from .part import LOCKS\nimport threading\nLOCKS['a'] = threading.Lock()")
    project.write("own/part.py", "LOCKS = {}\ndef names(): return list(LOCKS)")
    assert project.run(importlib.import_module("own.part").names) == ["a"]


def test_initializer_can_fill_a_variable_that_cannot_be_sent(project):
    project.write("own.py", "import threading\nLOCKS = []\ndef set_up(count): LOCKS.extend([threading.Lock()] * count)")
    own = importlib.import_module("own")
    own.set_up(1)
    task = project.submit(lambda: len(own.LOCKS))
    (task / layout.INITIALIZER).write_bytes(pickling.dumps((own.set_up, (2,), {})))
    assert project.result(task) == 2


def test_object_whose_constructor_reads_the_process_id_belongs_to_the_task(project):
    project.write("own.py", "import os\nclass Run:\n def __init__(self): self.pid = os.getpid()\nRUN = Run()")
    own = importlib.import_module("own")
    assert project.run(lambda: own.RUN.pid - os.getpid()) == 0


def test_module_that_a_sent_variable_imports_has_the_clients_variables(project):
    project.write("own/__init__.py", "MODEL = None\ndef value(): return MODEL.rate()")
    project.write("own/part.py", "RATE = int('1')\nclass Model:\n def rate(self): return RATE")
    own, part = map(importlib.import_module, ("own", "own.part"))
    project.code()
    own.MODEL, part.RATE = part.Model(), 2
    assert project.run(lambda: __import__("own").value()) == 2


@pytest.mark.parametrize("is_agent", [False, True])
def test_package_has_the_data_files_of_its_installed_copy_but_not_those_of_the_agent(project, is_agent):
    project.write("own/__init__.py", "import os\ndef value(): return os.path.exists(f'{__path__[0]}/table.csv')")
    task = project.submit(importlib.import_module("own").value)
    project.write("own/table.csv", "")
    if is_agent:
        project.write("_fofoca_main.py", "")
    project.environment["PYTHONPATH"] = str(project.root.rename(project.root.with_name("packages")))
    assert project.result(task) != is_agent


@pytest.mark.slow
def test_executor_in_a_task_passes_on_the_modules_and_the_runtime_that_it_has_received(project):
    def sent_files():
        names = extract(payload.runtime_archive().chunks(), tempfile.mkdtemp(dir=project_directory))
        return LocalModules().current(["own"]).files | dict.fromkeys(names)

    project_directory = project.root.parent
    project.write("own.py", "SENT = 1")
    task = project.submit(sent_files)
    project.write("own.py", "EDITED = 1")
    files = {os.path.basename(path): content for path, content in project.result(task).items()}
    assert (files["own.py"], "cloudpickle.pyc" in files) == (b"SENT = 1", True)
