"""Benchmarks read published traces from the directory in FOFOCA_TRACES.

KTH-SP2-1996-2-raw.swf.gz is available from the Parallel Workloads Archive (cs.huji.ac.il/labs/parallel/workload). The
openb directory is data/csv of the repository hkust-adsl/kubernetes-scheduler-simulator, and contains Alibaba's pods and
GPU nodes.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

TRACES_DIRECTORY = Path(os.environ.get("FOFOCA_TRACES", "traces"))
KTH = TRACES_DIRECTORY / "KTH-SP2-1996-2-raw.swf.gz"
OPENB = TRACES_DIRECTORY / "openb"


def require_trace(trace: Path) -> None:
    """Exit with download instructions if the trace is missing."""
    if not trace.exists():
        sys.exit(f"Trace {trace} not found.\n{__doc__}")
