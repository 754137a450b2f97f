"""The files and variables through which a client and its tasks communicate.

These files are in `.fofoca/`, beside a copy of `start.py`:

- `lib/`: this package, and the client's version of cloudpickle.
- `packages/`: the environment of `pip=`.
- `modules/`: the user's own modules. `origins` has the pickled path of each top-level one in the client.
- `module-state`: the pickled state of those modules' variables in the client.
- `objects/`: large arguments and the values of `put`, each named after its content.
- `initializer`: the pickled function that runs before the first call, its arguments, and their names in the script.
- `batches`, for `map`: a table of offsets, the index of the job's first task with each task's size and dependencies,
  the function with the client's log levels, and a list of argument tuples for each task. All but the table are pickled.
- `live`: written by this program while calls run. See `events.py`.
- `calls`, for `submit`: a pickled list with the pickled (function, args, kwargs) and the dependencies of each call.
- `needs/JOB/`: the artifacts of each job whose future is an argument.
- `result`: written by this program. It has one pickled record for one or more calls, followed by a pickled None.
  A record is (values, exception, traceback, seconds, versions, fields of `TaskEvents`). The first two are pickled
  separately, so that the traceback is available even if the client cannot unpickle the exception. Large values are in
  a file `result.N`, and the record has its path instead. The records of earlier releases lack the last fields.
- `result.journal`: the records of a batch in the order of their attempts, while some have failed. See `supervisor.py`.
- `response`: the number of a warm worker's latest call, and its response so far, as messages without live entries.
- `saved/`: the artifacts of a warm worker whose client has fallen silent, which are `response` and its results.

Without `batches` and `calls`, the program is a warm worker, which receives its calls through an exec session.
"""

import os

DIRECTORY = ".fofoca"
BATCHES = DIRECTORY + "/batches"
LIVE = DIRECTORY + "/live"
CALLS = DIRECTORY + "/calls"
RESULT = DIRECTORY + "/result"
JOURNAL = RESULT + ".journal"
RELEASED = DIRECTORY + "/released"
RESPONSE = DIRECTORY + "/response"
SAVED = DIRECTORY + "/saved"
VALUE_PREFIX = "value-"
"""Starts the names of a warm worker's results among the objects."""
NEEDS = DIRECTORY + "/needs"
OBJECTS = DIRECTORY + "/objects"
MODULES = DIRECTORY + "/modules"
PACKAGES = DIRECTORY + "/packages"
INITIALIZER = DIRECTORY + "/initializer"
SOCKET = DIRECTORY + "/socket"
ORIGINS = DIRECTORY + "/origins"
MODULE_STATE = DIRECTORY + "/module-state"
LIBRARY = DIRECTORY + "/lib"
PACKAGE_NAME = "_fofoca_worker"
OFFSET_BYTES = 8
CHUNK_BYTES = 1 << 20
THREADS_WAIT_S = 5.0
"""The time that a process waits at its exit for the threads of its calls. Some libraries never stop theirs."""
HAS_RESULTS, HAS_EXPIRED, IS_DISMISSED = FLAGS = range(3)
"""The flags that a warm worker shares with its guard."""
UNFINISHED = 75
"""The exit code of a batch that has calls for its next attempt (EX_TEMPFAIL)."""

CONTEXT = b"\0"
"""Starts the first section of a call that has a context. That is the next pickle, with the keys of the random
generators that other calls also receive, and the changes since `module-state`."""

ACCEPTED_RISKS = "FOFOCA_ACCEPTED_RISKS"
CLIENT_VARIABLES = "FOFOCA_CLIENT_VARIABLES"
"""The names of the client's environment variables, separated by equals signs."""
HAS_NO_FILES = "FOFOCA_HAS_NO_FILES"
THREADS = "FOFOCA_THREADS"
CONNECT = "FOFOCA_CONNECT"
CACHE_BYTES = "FOFOCA_CACHE_BYTES"
FRESH_DIRECTORY = "FOFOCA_FRESH_DIRECTORY"
OWN_PYTHON = "FOFOCA_OWN_PYTHON"
"""Set if the user has chosen the interpreter, whose packages then take precedence over the client's."""
CALL_LIMITS = "FOFOCA_CALL_LIMITS"
"""The limits for `Supervisor`, separated by spaces. A task with only one call needs none."""
RETURNED_FILES = "FOFOCA_RETURNED_FILES"
"""The patterns of the files that the user receives, one on each line."""

ROOT = __file__.rpartition(f"/{LIBRARY}/")[0]
"""The task's work directory."""


def path_of(name: str) -> str:
    """Return the path of a file in the work directory, even if a call has changed the current directory."""
    return os.path.join(ROOT, name)
