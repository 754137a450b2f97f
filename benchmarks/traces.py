"""Benchmarks read published traces from the directory in FOFOCA_TRACES.

KTH-SP2-1996-2-raw.swf.gz is available from the Parallel Workloads Archive (cs.huji.ac.il/labs/parallel/workload). The
openb directory is data/csv of the repository hkust-adsl/kubernetes-scheduler-simulator, and contains Alibaba's pods and
GPU nodes.

GCD_VMs.tar.gz is in the repository HiPro-IT/CPU-and-Memory-resource-usage-from-Google-Cluster-Data. It is an extract of
Google's 2011 cluster trace (github.com/google/cluster-data), made for the paper "Virtual Machine Consolidation with
Multiple Usage Prediction for Energy-Efficient Cloud Data Centers". Each series is the sum of one job's tasks.
"""

import os
import sys
from pathlib import Path

TRACES_DIRECTORY = Path(os.environ.get("FOFOCA_TRACES", "traces"))
KTH = TRACES_DIRECTORY / "KTH-SP2-1996-2-raw.swf.gz"
GOOGLE_USAGE = TRACES_DIRECTORY / "GCD_VMs.tar.gz"
OPENB = TRACES_DIRECTORY / "openb"


def require_trace(trace: Path) -> None:
    """Exit with download instructions if the trace is missing."""
    if not trace.exists():
        sys.exit(f"Trace {trace} not found.\n{__doc__}")
