"""Set up the worker's process, run it, and make sure that it exits."""

import os
import sys

from . import modules
from .calls import run_task
from .events import events
from .layout import (
    BATCHES,
    CALLS,
    CONNECT,
    DIRECTORY,
    MODULES,
    OWN_PYTHON,
    PACKAGES,
    ROOT,
    THREADS,
    THREADS_WAIT_S,
    path_of,
)

THREAD_VARIABLES = (
    "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS", "NUMBA_NUM_THREADS",
    "POLARS_MAX_THREADS", "LOKY_MAX_CPU_COUNT", "PYTHON_CPU_COUNT",
)  # fmt: skip


def _set_up(client_paths: list[str]) -> None:
    import site

    added = [path for path in dict.fromkeys(client_paths) if path not in sys.path]
    installed = {*site.getsitepackages(), site.getusersitepackages()} if added and OWN_PYTHON not in os.environ else ()
    # If the client's interpreter is unreadable, the packages of the node's interpreter must not hide the client's.
    first = next((index for index, path in enumerate(sys.path) if path in installed), len(sys.path))
    sys.path[first:first] = added
    if os.path.isdir(PACKAGES):
        os.environ["PATH"] = f"{path_of(PACKAGES)}/bin:{os.environ.get('PATH', os.defpath)}"
        os.environ["PYTHONPATH"] = ":".join(filter(None, [path_of(PACKAGES), os.environ.get("PYTHONPATH")]))
        sys.path.insert(1, path_of(PACKAGES))
        site.addsitedir(path_of(PACKAGES))
    sys.path.insert(1, ROOT)
    # With api_access, the sent modules include the package `fofoca`, for tasks that lack it.
    sys.path.append(path_of(MODULES))
    modules.activate()
    if THREADS in os.environ:
        for name in THREAD_VARIABLES:
            os.environ.setdefault(name, os.environ[THREADS])
    # The functions of the client's main script are published in this module, and must not replace the worker's.
    sys.modules["__worker__"] = sys.modules["__main__"]
    sys.modules["__main__"] = type(sys)("__main__")
    vars(sys.modules["__main__"])["__getattr__"] = _main_attribute
    events.install()


def _main_attribute(name: str) -> str:
    """Provide the main script that a spawned process imports. It is costly, so other readers of `__file__` get none."""
    if name != "__file__" or sys._getframe(1).f_globals.get("__name__") != "multiprocessing.spawn":
        raise AttributeError(f"module '__main__' has no attribute {name!r}")
    # A fork server outlives the call. If it loaded the script, later calls' processes would get outdated definitions.
    if sys._getframe(2).f_globals.get("__name__") == "multiprocessing.forkserver":
        raise AttributeError(name)
    import tempfile

    definitions = {key: value for key, value in vars(sys.modules["__main__"]).items() if not key.startswith("__")}
    try:
        data = _dumps_by_value(definitions)
    except Exception as error:
        events.notices.append(
            f"A process that a call spawns cannot use the functions of your main script ({error}). "
            "Move them to a module, or use the start method 'fork'."
        )
        raise AttributeError(name) from error
    descriptor, temporary = tempfile.mkstemp(dir=path_of(DIRECTORY))
    with open(descriptor, "w") as file:
        file.write(f"import pickle\nglobals().update(pickle.loads({data!r}))\n")
    script = path_of(f"{DIRECTORY}/main.py")
    os.replace(temporary, script)  # An earlier process may be reading it.
    return script


def _dumps_by_value(definitions: dict[str, object]) -> bytes:
    import io

    import cloudpickle

    from . import main_names

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: object) -> object:
            return main_names.reduce_named(value) or super().reducer_override(value)

    cloudpickle.register_pickle_by_value(main_names)
    file = io.BytesIO()
    Pickler(file).dump(definitions)
    return file.getvalue()


def _exit_despite_threads(exit_code: int) -> None:
    """Wait briefly for the threads that calls have left. Exit at once if Python would wait for longer."""
    threading = sys.modules.get("threading")
    if not threading or all(thread.daemon or thread is threading.main_thread() for thread in threading.enumerate()):
        return
    import atexit
    import time

    for stop_pools in threading._threading_atexits:  # Idle threads of `concurrent.futures` exit only on request.
        threading.Thread(target=stop_pools, daemon=True).start()
    deadline = time.monotonic() + THREADS_WAIT_S
    while threads := [
        each for each in threading.enumerate() if not each.daemon and each is not threading.main_thread()
    ]:
        if time.monotonic() > deadline:
            print(f"Stopping the thread {threads[0].name} after {THREADS_WAIT_S:g} s.", file=sys.__stderr__)
            atexit._run_exitfuncs()
            _flush_files()
            os._exit(exit_code)
        time.sleep(0.01)


def _flush_files() -> None:
    """Write the buffers of open files. Python does not close those to which a running thread may still refer."""
    import gc
    import io

    for kind in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
        for file in (each for each in gc.get_objects() if type(each) is kind):
            try:
                file.flush()
            except ValueError:  # It is closed.
                pass
            except OSError as error:
                print(f"Cannot write {file}: {error}", file=sys.__stderr__)


def main(client_paths: list[str]) -> int:
    """Run this task's calls, and return the exit code."""
    if os.path.exists(CALLS) or os.path.exists(BATCHES):
        run = run_task
    else:
        from . import warm

        if CONNECT in os.environ:
            return warm.connect()
        run = warm.serve
    _set_up(client_paths)
    exit_code = run()
    _exit_despite_threads(exit_code)
    if run is not run_task:
        _flush_files()
    return exit_code
