"""Published traces that benchmarks replay, in the folder that FOFOCA_TRACES names.

KTH-SP2-1996-2-raw.swf.gz is in the Parallel Workloads Archive (cs.huji.ac.il/labs/parallel/workload); the folder openb
is data/csv of the repository hkust-adsl/kubernetes-scheduler-simulator, Alibaba's pods and nodes with GPUs.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

TRACES_DIRECTORY = Path(os.environ.get("FOFOCA_TRACES", "traces"))
KTH = TRACES_DIRECTORY / "KTH-SP2-1996-2-raw.swf.gz"
OPENB = TRACES_DIRECTORY / "openb"


def require_trace(trace: Path) -> None:
    """End with a word about where it is to be had, if it is not there."""
    if not trace.exists():
        sys.exit(f"Trace {trace} not found.\n{__doc__}")
