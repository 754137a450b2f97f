"""Set up the worker's process, run it, and make sure that it exits."""

from __future__ import annotations

import os
import sys

from . import modules
from .calls import run_task
from .events import events
from .layout import BATCHES, CALLS, CONNECT, DIRECTORY, MODULES, OWN_PYTHON, PACKAGES, ROOT, THREADS, path_of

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
    import tempfile

    import cloudpickle

    definitions = {key: value for key, value in vars(sys.modules["__main__"]).items() if not key.startswith("__")}
    try:
        data = cloudpickle.dumps(definitions)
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


def _exit_despite_threads(exit_code: int) -> None:
    """Exit at once if a call has left a thread for which Python would wait."""
    threading = sys.modules.get("threading")
    if not threading:
        return
    if any(not thread.daemon and thread is not threading.main_thread() for thread in threading.enumerate()):
        import atexit

        atexit._run_exitfuncs()
        os._exit(exit_code)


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
    return exit_code
