"""Bytes that the code of real releases has written. `record_samples.py` describes them and adds new ones."""

import json
import zlib
from base64 import b64decode
from pathlib import Path

from scheduler.core.records import ALLOCATIONS, ENVIRONMENTS, JOBS, SERVICES, TASKS

FILE = Path(__file__).with_name("samples.json")


def stored(name: str) -> bytes:
    return zlib.decompress(b64decode(json.loads(FILE.read_text())[name]))


def old_ledger() -> dict[str, dict[str, bytes]]:
    """Return a ledger whose rows no later release has rewritten."""
    return {
        JOBS: {"1001": stored("0.4 instance"), "2001": stored("0.4 stripped job"), "3001": stored("0.8 script")}
        | {"4001": stored("0.4 job cancelled by a user"), "5001": stored("0.4 job cancelled by a dependency")},
        TASKS: {"2001.0": stored("0.4 preempted task")},
        ENVIRONMENTS: {stored("0.8 environment key").decode(): stored("0.8 environment")},
        SERVICES: {"ana/web": stored("0.4 service")},
        ALLOCATIONS: {"1001.0.1": stored("0.4 allocation")},
    }
