"""Move the private memory of processes to swap, without evicting the files that they share with other containers.

Reclaiming a whole cgroup also drops its page cache. An image's programs are charged to the first container that reads
them, so all other containers of that image would have to read them from the disk again.
"""

from __future__ import annotations

import ctypes
import re
import struct
from pathlib import Path

from node.base.host.durable_file import closing_fd
from node.base.host.pidfds import open_pidfd

_PROCESS_MADVISE = 440
_MADV_PAGEOUT = 21
_CALL_BYTES_MAX = 1 << 30
"""The kernel truncates a call to 2 GiB."""
_MAPPING = re.compile(rb"^([0-9a-f]+)-([0-9a-f]+) .*?^Anonymous: +(\d+) kB", re.MULTILINE | re.DOTALL)

_libc = ctypes.CDLL(None, use_errno=True)


def page_out(pid: int) -> None:
    """Move a process's anonymous pages to swap. This call blocks. Raises OSError if the process has exited.

    The kernel skips pages that several processes map, as after a fork. It refuses locked mappings, which is not an
    error here. The caller measures what remains.
    """
    with closing_fd(open_pidfd(pid)) as process:
        for first, last, anonymous_kib in _MAPPING.findall(Path(f"/proc/{pid}/smaps").read_bytes()):
            if int(anonymous_kib):
                end = int(last, 16)
                for start in range(int(first, 16), end, _CALL_BYTES_MAX):
                    vector = struct.pack("PN", start, min(end - start, _CALL_BYTES_MAX))
                    _libc.syscall(_PROCESS_MADVISE, process, vector, ctypes.c_size_t(1), _MADV_PAGEOUT, 0)
