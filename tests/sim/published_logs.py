"""Access to published workload logs for replay tests."""

import os
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TRACE_DIR = Path(os.environ.get("FOFOCA_TRACES") or ROOT.parent / "shared" / "traces")
TRACE = TRACE_DIR / "KTH-SP2-1996-2-raw.swf.gz"

needs_trace = pytest.mark.skipif(
    not TRACE.exists(), reason=f"no {TRACE.name} in {TRACE_DIR} (FOFOCA_TRACES names the folder)"
)
