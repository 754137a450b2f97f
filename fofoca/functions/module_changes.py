"""Send digests of the variables of the user's modules, which `worker/module_state.py` compares with its own import."""

from __future__ import annotations

import pickle
import sys
import time
from collections.abc import Iterable
from importlib.machinery import SourceFileLoader

from fofoca.functions.local_modules import Code
from fofoca.functions.upload_changes import CHECK_TIME_FRACTION_MAX
from fofoca.functions.worker import layout
from fofoca.functions.worker.digests import digests_of
from fofoca.functions.worker.module_state import ClientVariables

CHANGES_MAX = 3
"""The number of changes that are sent for one variable. Otherwise, a counter would cause an upload for every call."""
QUICK_SCAN_S = 0.002
"""A scan that needs more processor time than this is always throttled."""


class ModuleChanges:
    """The state of the user's modules, as one executor has seen it."""

    def __init__(self) -> None:
        self._state: dict[str, ClientVariables] = {}
        self._specs: dict[str, object] = {}
        self._code: Code | None = None
        self._code_with_state = Code({})
        self._is_slow = False
        self._next_scan = 0.0

    def add_state(self, code: Code, paths: Iterable[str], *, throttle: bool) -> Code:
        """Return the code with the digests of the modules at `paths`. It is the same object until either changes."""
        if not code.files:
            return code
        if code is self._code and (throttle or self._is_slow) and time.monotonic() < self._next_scan:
            return self._code_with_state
        if code is not self._code:  # autoreload changes variables without a new spec, any number of times.
            self._specs.clear()
        started = time.thread_time()
        state = self._scan(paths)
        duration_s = time.thread_time() - started
        self._is_slow = code is self._code and duration_s > QUICK_SCAN_S  # The first scan fills caches.
        self._next_scan = time.monotonic() + duration_s / CHECK_TIME_FRACTION_MAX
        if code is not self._code or state != self._state:
            self._code = code
            self._state = state
            self._code_with_state = Code({**code.files, layout.MODULE_STATE: pickle.dumps(state)})
        return self._code_with_state

    def _scan(self, paths: Iterable[str]) -> dict[str, ClientVariables]:
        own_paths = (path for path in paths if not path.startswith("fofoca/"))
        names = [path.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for path in own_paths]
        packages = {name.partition(".")[0] for name in names}
        state = {}
        for name in filter(set(names).__contains__, list(sys.modules)):  # A task may repeat the imports in this order.
            module = sys.modules.get(name)
            # Other loaders, such as pytest's, transform the code.
            if module is None or not isinstance(getattr(module, "__loader__", None), SourceFileLoader):
                continue
            if getattr(module.__spec__, "_initializing", False):  # Its import has made this call.
                continue
            digests = digests_of(module, packages)
            if name in self._state and self._specs.get(name) is module.__spec__:
                state[name] = _updated(self._state[name], digests)
            else:
                state[name] = {variable: (digest, 0) for variable, digest in digests.items()}
            self._specs[name] = module.__spec__
        return state


def _updated(earlier: ClientVariables, digests: dict[str, int]) -> ClientVariables:
    variables = {}
    for name, digest in digests.items():
        previous, change_count = earlier.get(name, (-1, 0))
        if digest != previous and change_count < CHANGES_MAX:
            variables[name] = digest, change_count + 1
        else:
            variables[name] = previous, change_count
    return variables
