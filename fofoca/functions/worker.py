"""The program that runs a batch of function calls in a task. Only this process and the client unpickle anything.

The executor uploads this file, so the task needs nothing but Python. It imports nothing from Fofoca, and its syntax
must be valid in old versions of Python, so that it can report a version mismatch.

The arguments are the client's Python version and additional module directories. These files are in `.fofoca/`:

- `lib/`: the client's version of cloudpickle, and own_modules.py.
- `packages/`: the environment of `pip=`.
- `modules/`: the user's own modules.
- `objects/`: large arguments and the values of `put`, each named after its content.
- `initializer`: the pickled function that runs before the first call, its arguments, and their names in the script.
- `batches`, for `map`: a table of offsets, the pickled dependencies, the pickled function, and one pickled list of
  (args, kwargs) for each task. If `keep-going` exists, an exception does not stop the batch.
- `calls`, for `submit`: a pickled secret, and a pickled list with the pickled (function, args, kwargs) and the
  dependencies of each call. The secret authenticates the report of a slow call, because a call may print untrusted
  text.
- `needs/JOB/`: the artifacts of each job whose future is an argument.
- `result`: written by this program. It has one pickled record for a batch or for each call, followed by a pickled None.
  A record is (values, exception, traceback, seconds, versions, warnings). The first two are pickled separately, so
  that the traceback is available even if the client cannot unpickle the exception. Large values are in a file
  `result.N`, and the record has its path instead.

Without `batches` and `calls`, the program is a warm worker, which receives its calls through an exec session.
"""

from __future__ import annotations

import io
import itertools
import os
import pickle
import sys
import time

TYPE_CHECKING = False  # Importing `typing` takes longer than many calls.
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import IO, Any

DIRECTORY = ".fofoca"
BATCHES = DIRECTORY + "/batches"
KEEP_GOING = DIRECTORY + "/keep-going"
CALLS = DIRECTORY + "/calls"
RESULT = DIRECTORY + "/result"
NEEDS = DIRECTORY + "/needs"
OBJECTS = DIRECTORY + "/objects"
MODULES = DIRECTORY + "/modules"
PACKAGES = DIRECTORY + "/packages"
INITIALIZER = DIRECTORY + "/initializer"
SOCKET = DIRECTORY + "/socket"
OWN_MODULES = "_fofoca_own_modules"
OFFSET_BYTES = 8
CHUNK_BYTES = 1 << 20
VERSION_MISMATCH = 78
"""The exit code if the task's Python version differs from the client's (EX_CONFIG)."""
BUDGET_S = 1.0
"""The time after which a job starts no further call of `submit`."""
CONNECT_TIMEOUT_S = 60.0
"""The time for which a warm worker waits for its client."""
REPORT = b"fofoca: A call is slow, so the client moves the remaining calls to other jobs. State: "
REPORT_BYTES_MAX = 256 << 10
THREADS, CONNECT = "FOFOCA_THREADS", "FOFOCA_CONNECT"
THREAD_VARIABLES = (
    "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS", "NUMBA_NUM_THREADS",
    "POLARS_MAX_THREADS", "LOKY_MAX_CPU_COUNT", "PYTHON_CPU_COUNT",
)  # fmt: skip

_ROOT = os.getcwd() if __name__ != "fofoca.functions.worker" else ""  # The client's directory may not exist.
_stored: dict[str, object] = {}
"""The loaded values of `put`, which all calls of this process share."""
_warnings: list[str] = []
_result_numbers = itertools.count()


def _path(name: str) -> str:
    """Return the path of a file in the work directory, even if a call has changed the current directory."""
    return os.path.join(_ROOT, name)


class _ClassAttributes:
    """The data attributes of a class, with the interface of a module's namespace."""

    def __init__(self, owner: type) -> None:
        self._owner = owner

    def __iter__(self) -> Iterator[str]:
        return iter([name for name, value in vars(self._owner).items() if not hasattr(type(value), "__get__")])

    def __getitem__(self, name: str) -> object:
        return vars(self._owner)[name]

    def __setitem__(self, name: str, value: object) -> None:
        setattr(self._owner, name, value)


class _Initializer:
    """Runs the initializer once, and shares the global variables and class attributes that it uses with the calls.

    cloudpickle gives these the values that they have in the client whenever it loads a call. Those replace the
    process's own values only if the client has changed them in the meantime, and never those that the initializer
    has assigned.
    """

    def __init__(self) -> None:
        self._is_done = self._is_outdated = False
        self._call: Any = None
        self._spaces: list[Any] = []
        self._namespaces: dict[str, dict[str, Any]] = {}
        self._owned: list[tuple[Any, str]] = []
        self._received: dict[tuple[int, str], object] = {}

    def run(self) -> None:
        if not self._is_done and os.path.exists(_path(INITIALIZER)):
            with open(_path(INITIALIZER), "rb") as file:
                unpickler = _Unpickler(file, [])
                function, args, variables = unpickler.load()
            for each in unpickler.definitions:
                if (namespace := getattr(each, "__globals__", None)) is not None:
                    self._namespaces[namespace.get("__name__", "")] = namespace
            if variables:
                self._namespaces.setdefault("__main__", {"__name__": "__main__"}).update(variables)
            classes = (_ClassAttributes(each) for each in unpickler.definitions if isinstance(each, type))
            spaces: list[Any] = [*self._namespaces.values(), *classes]
            names = ((space, name) for space in spaces for name in space if not name.startswith("__"))
            self._received = {(id(space), name): _comparable(space[name]) for space, name in names}
            for each in unpickler.definitions:  # Identity does not reveal the assignment of the same object.
                for name in _assigned_globals(getattr(each, "__code__", None)):
                    self._received.pop((id(each.__globals__), name), None)
            self._call, self._spaces, self._is_outdated = (function, args), spaces, True
        self._is_done = True
        self.refresh()

    def refresh(self) -> None:
        """Call the initializer if it has not succeeded yet, or if the client has replaced a value that it had made."""
        if self._is_outdated:
            before = [(space, name, space[name]) for space in self._spaces for name in space]
            self._call[0](*self._call[1])
            for space, name, value in before:
                if name in space and space[name] is not value:
                    self._received.pop((id(space), name), None)
            self._is_outdated = False
            self._owned = [(space, name) for space in self._spaces for name in space]

    def namespace_for(self, received: dict[str, Any]) -> dict[str, Any]:
        return self._namespaces.get(received.get("__name__", ""), received)

    def snapshot(self) -> list[tuple[Any, str, object]]:
        return [(namespace, name, namespace[name]) for namespace, name in self._owned if name in namespace]

    def restore(self, namespace: Any, name: str, own: object) -> None:
        """Undo the effect of unpickling on a variable, unless the client has changed its value."""
        if namespace[name] is own:
            return
        if (key := (id(namespace), name)) in self._received:
            previous, self._received[key] = self._received[key], _comparable(namespace[name])
            if previous != self._received[key]:
                if _comparable(own) != previous:
                    self._is_outdated = True
                    self._call = _rebound(self._call[0], self._call[1], own, namespace[name])
                return
        namespace[name] = own


def _assigned_globals(code: Any) -> Iterator[str]:
    import dis

    for each in dis.get_instructions(code) if code is not None else ():
        if each.opname == "STORE_GLOBAL":
            yield each.argval


def _rebound(function: Any, args: Iterable[object], old: object, new: object) -> tuple[Any, list[object]]:
    """Return a call that receives `new` instead of `old`, as `self` or as an argument."""
    if hasattr(function, "__func__") and function.__self__ is old:
        function = type(function)(function.__func__, new)
    return new if function is old else function, [new if each is old else each for each in args]


def _comparable(value: Any, depth: int = 0, seen: dict[int, object] | None = None) -> object:
    """Return an immutable summary of a value, which is equal for the copies that two equal pickles produce."""
    if value is None or isinstance(value, (bool, int, float, complex, str, bytes)):
        return type(value).__name__, value if value == value else "nan"
    if isinstance(value, type(_comparable)):
        return value.__code__
    if isinstance(value, (type, type(sys))):
        return value.__name__
    if id(value) in (seen := {} if seen is None else seen) or depth > 100:
        return None
    seen[id(value)] = value  # This also keeps a temporary object from passing its ID to another.
    if isinstance(value, (list, tuple, dict, set, frozenset)):
        items = (_comparable(each, depth + 1, seen) for each in (value.items() if isinstance(value, dict) else value))
        return frozenset(items) if isinstance(value, (set, frozenset)) else tuple(items)
    if isinstance(value, pickle.PickleBuffer):
        import hashlib

        return hashlib.sha256(value.raw()).digest()
    try:
        reduced = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    except Exception:  # noqa: BLE001 (only cloudpickle supports this object, so it counts as unchanged)
        return type(value).__name__
    if isinstance(reduced, str):
        return reduced
    return _comparable([*reduced[1:3], *(list(each or ()) for each in reduced[3:5])], depth + 1, seen)


_initializer = _Initializer()


class _Unpickler(pickle.Unpickler):
    """Replaces futures and stored objects with their values. `needs` has each future's job ID or pickled values."""

    def __init__(self, file: IO[bytes], needs: list[int | bytes]) -> None:
        super().__init__(file)
        self._needs = needs
        self._bytearrays: dict[int, bytearray] = {}
        self.definitions: list[Any] = []
        """The functions and classes that were sent with their code."""
        self.new: list[object] = []
        """The classes that this process did not have yet."""

    def load(self) -> Any:
        saved = _initializer.snapshot()
        try:
            value = super().load()
        finally:
            for namespace, name, own in saved:
                _initializer.restore(namespace, name, own)
        for each in self.definitions:  # `multiprocessing` pickles them by name.
            if each.__module__ == "__main__" and each.__qualname__.isidentifier():
                setattr(sys.modules["__main__"], each.__qualname__, each)
        return value

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class(module, name)
        if not module.startswith("cloudpickle") or name not in ("_make_function", "_make_skeleton_class"):
            return target

        def define(first: object, second: Any, *rest: object) -> object:
            second = _initializer.namespace_for(second) if name == "_make_function" else second
            self.definitions.append(target(first, second, *rest))
            return self.definitions[-1]

        return define

    def _warning_class(self, module: str, name: str) -> object:
        """Return a warning category, or a substitute. scikit-learn sends all filters, including those of a notebook."""
        try:
            return self.find_class(module, name)
        except (ImportError, AttributeError):
            return type(name, (Warning,), {})

    def persistent_load(self, reference: int | tuple[str, str, int]) -> object:
        if isinstance(reference, int):
            return _load_need(self._needs[reference])
        kind, name, identity = reference
        if kind == "warning":
            return self._warning_class(*name.split(":"))
        if kind == "stored" and name in _stored:
            return _stored[name]
        with open(_path(f"{OBJECTS}/{name}"), "rb") as file:
            if kind == "stored":
                return _stored.setdefault(name, _ValueUnpickler(file, []).load())
            if kind == "pickle":
                return _Unpickler(file, self._needs).load()
            if kind == "bytes":
                return file.read()
            if kind == "bytearray":
                return self._bytearrays.setdefault(identity, bytearray(file.read()))
            import mmap

            # The tasks of a node share these pages until they write to them.
            view = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
            return view.toreadonly() if kind == "read-only" else view


class _ValueUnpickler(_Unpickler):
    """Loads a result or a value of `put`, whose older copy of a class must not replace the one of the current call."""

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class(module, name)
        if module.startswith("cloudpickle") and name == "_class_setstate":
            return lambda kind, state: target(kind, state) if any(kind is each for each in self.new) else kind
        if module.startswith("cloudpickle") and name in ("_make_skeleton_class", "_make_skeleton_enum"):
            known = list(sys.modules[module]._DYNAMIC_CLASS_TRACKER_BY_CLASS)

            def define(*arguments: object) -> object:
                kind = target(*arguments)
                self.new += [kind] * all(kind is not each for each in known)
                return kind

            return define
        return target


def _loads(data: bytes, needs: list[int | bytes]) -> Any:
    return _Unpickler(io.BytesIO(data), needs).load()


def _load_need(need: int | bytes) -> object:
    values: Any = need
    if isinstance(need, int):
        with open(_path(f"{NEEDS}/{need}/{RESULT}"), "rb") as file:
            values = pickle.load(file)[0]  # noqa: S301 (the user's own data)
        if isinstance(values, str):
            with open(_path(f"{NEEDS}/{need}/{values}"), "rb") as file:
                return _ValueUnpickler(file, []).load()[0]
    return _ValueUnpickler(io.BytesIO(values), []).load()[0]


class _Budget:
    """Limits the time in which calls start, and reports the progress if a call is running when it expires."""

    def __init__(self, secret: bytes) -> None:
        import threading

        self._secret = secret
        self._started, self._is_spent = 0, False
        self._records: list[bytes] = []
        self._size = 0
        self._lock = threading.Lock()
        self._stderr = os.dup(2)  # A call may redirect it.
        self.timer = threading.Timer(BUDGET_S, self._expire)
        self.timer.daemon = True

    def start_call(self) -> bool:
        with self._lock:
            self._started += not self._is_spent
            return not self._is_spent

    def add(self, record: bytes) -> None:
        is_in_file = isinstance(pickle.loads(record)[0], str)  # noqa: S301
        self._size += REPORT_BYTES_MAX + 1 if is_in_file else len(record)
        if self._size <= REPORT_BYTES_MAX:
            self._records.append(record)

    def _expire(self) -> None:
        with self._lock:
            self._is_spent = True
        line = format_report(self._secret, self._started, b"".join(self._records))
        while line:
            line = line[os.write(self._stderr, line) :]


def sign(secret: bytes, text: bytes) -> bytes:
    import hmac

    return hmac.new(secret, text, "sha256").hexdigest().encode()


def format_report(secret: bytes, started: int, records: bytes) -> bytes:
    """Return the line that reports a slow call. Its two parts are signed separately, because it may be cut."""
    import binascii

    parts = b"%d" % started, binascii.b2a_base64(records, newline=False)
    return b"\n%b%b\n" % (REPORT, b" ".join(b"%b %b" % (sign(secret, part), part) for part in parts))


def _read_section(number: int) -> bytes:
    with open(_path(BATCHES), "rb") as file:
        file.seek(number * OFFSET_BYTES)
        start, end = (int.from_bytes(file.read(OFFSET_BYTES), "big") for _ in range(2))
        file.seek(start)
        return file.read(end - start)


# --- Results


class _Output:
    """The target of a pickler. Large content goes to a file, so that it needs no copy in memory."""

    def __init__(self, bytes_max: float) -> None:
        self.file: IO[bytes] = io.BytesIO()
        self.name = ""
        self._bytes_max = bytes_max

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        if not self.name and self.file.tell() + len(view) > self._bytes_max:
            self.name, start = f"{RESULT}.{next(_result_numbers)}", self.content()
            os.makedirs(_path(DIRECTORY), exist_ok=True)
            self.file = open(_path(self.name), "wb")  # noqa: SIM115 (`_dump_with` closes it)
            self.file.write(start)
        self.file.write(view)

    def content(self) -> bytes:
        self.file.seek(0)
        return self.file.read()


def _dump_with(dump: Callable[..., None], value: object, bytes_max: float) -> bytes | str:
    output = _Output(bytes_max)
    try:
        dump(value, output, pickle.HIGHEST_PROTOCOL)
        return output.name or output.content()
    except BaseException:
        if output.name:
            os.unlink(_path(output.name))
        raise
    finally:
        output.file.close()


def _dump(value: object, bytes_max: float = float("inf")) -> bytes | str:
    """Return a pickle, or the name of its file if it exceeds `bytes_max`."""
    if "cloudpickle" not in sys.modules:
        try:
            return _dump_with(pickle.dump, value, bytes_max)
        except (pickle.PicklingError, AttributeError, TypeError):
            pass  # cloudpickle supports more, but importing it takes longer than many calls
    import cloudpickle

    return _dump_with(cloudpickle.dump, value, bytes_max)


def _describe(error: BaseException) -> tuple[bytes | str, str]:
    import traceback

    frames = error.__traceback__ and error.__traceback__.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    sys.stderr.write(text)
    try:
        return _dump(error), text
    except Exception:  # noqa: BLE001 (the client then raises RemoteError with the traceback)
        return b"", text


def module_versions() -> dict[str, str]:
    """Return the versions of the imported packages, with which the client explains a result that it cannot load."""
    names = (name for name in list(sys.modules) if "." not in name and name not in sys.stdlib_module_names)
    versions = {name: getattr(sys.modules.get(name), "__dict__", {}).get("__version__") for name in names}
    return {name: str(version) for name, version in versions.items() if isinstance(version, str)}


# --- Calls


def _run(load: Callable[[], tuple[Any, Any]], *, has_versions: bool = True) -> tuple[bytes, bool]:
    """Load a function and its calls, and run them until one raises an exception. Return the record and the success."""
    values: list[object] = []
    exception: bytes | str = b""
    text, began = "", None
    try:
        _initializer.run()
        function, calls = load()
        _initializer.refresh()
        began = time.monotonic()
        for args, kwargs in calls:
            values.append(function(*args, **kwargs))
    except BaseException as error:  # noqa: BLE001 (the client re-raises it)
        exception, text = _describe(error)
    seconds = None if began is None else time.monotonic() - began
    try:
        pickled = _dump(values, CHUNK_BYTES)
    except Exception as error:  # noqa: BLE001 (the client re-raises it)
        pickled, (exception, text) = _dump([]), _describe(error)
    record = (pickled, exception, text, seconds, module_versions() if has_versions else {}, _warnings)
    return pickle.dumps(record, pickle.HIGHEST_PROTOCOL), not text


def _run_batch(needs: list[int | bytes], sections: list[bytes], keep_going: bool) -> Iterator[tuple[bytes, bool]]:
    """Run a batch of `map`. With `keep_going`, each call has its own record, unless the batch cannot be loaded."""
    loaded: list[Any] = []
    remaining = 0

    def load() -> tuple[Any, Any]:
        nonlocal remaining
        if not loaded:
            function, calls = (_loads(each, needs) for each in sections)
            loaded[:], remaining = (function, _isolated(calls)), len(calls)
        return loaded[0], itertools.islice(loaded[1], 1 if keep_going else None)

    yield _run(load)
    for _ in range(remaining - 1 if keep_going else 0):
        yield _run(load, has_versions=False)


def _isolated(calls: list[Any]) -> Iterator[Any]:
    """Yield a copy of each call's arguments, so that a call that modifies them does not affect the later calls.

    The client pickles a batch as a whole, so that an object that is passed to many calls is sent only once. The values
    of `put` are not copied.
    """
    shared = {id(each): each for each in _stored.values()}
    for call in calls[:-1]:
        try:
            duplicate = _copy(pickle.Pickler, call, shared) if shared else pickle.loads(pickle.dumps(call, -1))  # noqa: S301
        except Exception:  # noqa: BLE001 (deepcopy is slower, but supports the classes that were sent with their code)
            duplicate = _deep_copy(call, shared)
        yield duplicate
    yield from calls[-1:]


def _copy(base: Any, value: object, shared: dict[int, object]) -> object:
    class Pickler(base):  # type: ignore[misc]
        def persistent_id(self, each: object) -> int | None:
            return id(each) if id(each) in shared else None

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, identity: int) -> object:
            return shared[identity]

    file = io.BytesIO()
    Pickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
    file.seek(0)
    return Unpickler(file).load()


def _deep_copy(value: object, shared: dict[int, object]) -> object:
    import copy

    try:
        return copy.deepcopy(value, dict(shared))
    except Exception:  # noqa: BLE001 (only cloudpickle supports some objects, such as modules)
        import cloudpickle

        return _copy(cloudpickle.Pickler, value, shared)


def _run_calls(secret: bytes, calls: list[tuple[bytes, list[int | bytes]]]) -> Iterator[tuple[bytes, bool]]:
    budget = _Budget(secret) if len(calls) > 1 else None

    def load() -> tuple[Any, Any]:
        os.chdir(_ROOT)  # The previous call may have changed it.
        try:
            function, args, kwargs = _loads(*call)
        finally:
            if budget and call is calls[0]:  # The imports of the first call do not count.
                budget.timer.start()
        return function, [(args, kwargs)]

    for call in calls:
        if budget and not budget.start_call():
            return
        record, has_succeeded = _run(load, has_versions=call is calls[0])
        yield record, has_succeeded
        if budget:
            budget.add(record)


def _run_task() -> int:
    """Run the calls of a job, write their results, and return the exit code."""
    if os.path.exists(CALLS):
        with open(CALLS, "rb") as source:
            records = _run_calls(*pickle.load(source))  # noqa: S301
    else:
        needs, index = pickle.loads(_read_section(0)), int(os.environ.get("FOFOCA_TASK_INDEX", 0))  # noqa: S301
        records = _run_batch(needs, [_read_section(1), _read_section(2 + index)], os.path.exists(KEEP_GOING))
    exit_code = 0
    with open(RESULT, "w+b") as file:
        for record, has_succeeded in records:
            file.write(record)
            file.flush()  # The next call may crash the process.
            exit_code |= not has_succeeded
        pickle.dump(None, file)
        if not os.path.exists(_path(RESULT)):  # A call has emptied the work directory.
            os.makedirs(_path(DIRECTORY), exist_ok=True)
            file.seek(0)
            with open(_path(RESULT), "wb") as copy:
                copy.write(file.read())
    return exit_code


# --- Warm workers
#
# Both directions carry frames. A stream is a sequence of frames that ends with an empty one. A request is the pickled
# (needs, sections, keep_going, digests of new archives, digests to delete), followed by one stream for each archive.
# A response is the pickled (content of the result file, names of large values), followed by one stream for each name.


def frames(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the frames of a stream."""
    for chunk in itertools.chain(filter(None, chunks), [b""]):
        yield len(chunk).to_bytes(OFFSET_BYTES, "big") + chunk


def receive(read: Callable[[int], bytes]) -> Iterator[bytes]:
    """Yield the chunks of a stream. `read` returns fewer bytes than requested only at the end of its input."""
    while size := int.from_bytes(read(OFFSET_BYTES), "big"):
        yield read(size)


def _connect() -> int:
    """Pass this exec session's input and output to the worker of the same task, and wait for it to exit."""
    import socket

    with socket.socket(socket.AF_UNIX) as connection:
        while connection.connect_ex(SOCKET):  # The session ends with the task if the worker never listens.
            time.sleep(0.01)
        socket.send_fds(connection, [b"."], [0, 1])
        connection.recv(1)
    return 0


def _accept() -> list[int]:
    """Return the input and output of the client's session. The process exits when that session ends."""
    import socket
    import threading

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(SOCKET)
        listener.listen()
        listener.settimeout(CONNECT_TIMEOUT_S)
        try:
            connection, _ = listener.accept()
        except TimeoutError:
            sys.exit(f"The Executor did not connect to this worker within {CONNECT_TIMEOUT_S:g} s.")
    descriptors = socket.recv_fds(connection, 1, 2)[1]

    def exit_without_client() -> None:
        connection.recv(1)
        time.sleep(1)  # An idle worker exits normally in the meantime.
        os._exit(0)

    threading.Thread(target=exit_without_client, daemon=True).start()
    for each in descriptors:
        os.set_inheritable(each, False)
    return descriptors


def _extract(chunks: Iterable[bytes]) -> list[str]:
    """Extract one of the client's archives, which contain only files, and return their names."""
    import importlib
    import shutil
    import tarfile
    import tempfile

    with tempfile.TemporaryFile(dir=_ROOT) as file:
        file.writelines(chunks)
        file.seek(0)
        with tarfile.open(fileobj=file) as archive:
            for member in archive:
                os.makedirs(os.path.dirname(_path(member.name)), exist_ok=True)
                with open(_path(member.name + ".new"), "wb") as target:  # The existing file may be mapped.
                    shutil.copyfileobj(archive.extractfile(member) or io.BytesIO(), target)
                os.replace(target.name, _path(member.name))
            importlib.invalidate_caches()
            return archive.getnames()


def _respond(output: IO[bytes], records: list[bytes]) -> None:
    names = [values for values, *_ in map(pickle.loads, records) if isinstance(values, str)]
    output.writelines(frames([pickle.dumps((b"".join((*records, pickle.dumps(None))), names))]))
    for name in names:
        with open(_path(name), "rb") as file:
            os.unlink(_path(name))
            output.writelines(frames(iter(lambda: file.read(CHUNK_BYTES), b"")))
    output.flush()


def _serve() -> int:
    """Run the calls that arrive through the client's session, until the session ends."""
    descriptors, received = _accept(), dict[str, list[str]]()
    with open(descriptors[0], "rb") as source, open(descriptors[1], "wb") as output:
        while request := b"".join(receive(source.read)):
            needs, sections, keep_going, added, dropped = pickle.loads(request)  # noqa: S301
            for name in (name for each in dropped for name in received.pop(each) if name.startswith(OBJECTS)):
                _stored.pop(os.path.basename(name), None)
                os.unlink(_path(name))
            received |= {digest: _extract(receive(source.read)) for digest in added}
            os.chdir(_ROOT)
            is_batch = len(sections) > 1
            records = _run_batch(needs, sections, keep_going) if is_batch else _run_calls(b"", [(sections[0], needs)])
            _respond(output, [record for record, _ in records])
    return 0


# --- The process


def _set_up(client_paths: list[str]) -> None:
    if os.path.isdir(PACKAGES):
        import site

        os.environ["PATH"] = f"{_path(PACKAGES)}/bin:{os.environ.get('PATH', os.defpath)}"
        os.environ["PYTHONPATH"] = ":".join(filter(None, [_path(PACKAGES), os.environ.get("PYTHONPATH")]))
        sys.path.insert(1, _path(PACKAGES))
        site.addsitedir(_path(PACKAGES))
    sys.path[:1] = [_path(DIRECTORY + "/lib"), _ROOT]
    # The sent modules come last, because an original on a shared file system also has its data files.
    sys.path += [path for path in (*client_paths, _path(MODULES)) if path not in sys.path]
    if os.path.isdir(MODULES):
        own_modules = __import__(OWN_MODULES)
        _warnings.extend(own_modules.prefer(_path(MODULES), [_ROOT, *client_paths], _path(PACKAGES)))
    for name in THREAD_VARIABLES if THREADS in os.environ else ():
        os.environ.setdefault(name, os.environ[THREADS])
    # The functions of the client's main script are published in this module, and must not replace the worker's.
    sys.modules["__worker__"], sys.modules["__main__"] = sys.modules["__main__"], type(sys)("__main__")


def _exit_despite_threads(exit_code: int) -> None:
    """Exit at once if a call has left a thread for which Python would wait."""
    threading = sys.modules.get("threading")
    if threading and any(not each.daemon and each is not threading.main_thread() for each in threading.enumerate()):
        import atexit

        atexit._run_exitfuncs()
        os._exit(exit_code)


def main() -> int:
    """Run this task's calls, and return the exit code."""
    version = ".".join(map(str, sys.version_info[:2]))
    if version != sys.argv[1]:
        sys.stderr.write(f"The client uses Python {sys.argv[1]}, but {sys.executable} is Python {version}.\n")
        return VERSION_MISMATCH
    if CONNECT in os.environ:
        return _connect()
    _set_up(sys.argv[2:])
    exit_code = _run_task() if os.path.exists(CALLS) or os.path.exists(BATCHES) else _serve()
    _exit_despite_threads(exit_code)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
