"""A CDI file is never skipped silently."""

from pathlib import Path

import pytest

from node.host.devices import cdi


def test_upper_case_extension_gets_a_warning_with_the_remedy(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "gpu.JSON").write_text('{"kind": "vendor.example/gpu", "devices": []}')
    assert cdi.read_kinds([tmp_path]) == {}
    (record,) = caplog.records
    assert "rename the file to gpu.json" in str(vars(record))
