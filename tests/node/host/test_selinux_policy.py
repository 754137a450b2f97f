"""The contexts that Fofoca takes from a policy's files. tests/hosts/test_selinux.py tests their enforcement."""

from pathlib import Path

import pytest

from node.host.selinux import SelinuxPolicy

FILES = "system_u:object_r:guest_file_t:s0"
CONTEXTS = f"""
process = "system_u:system_r:guest_t:s0"
# old_process = "system_u:system_r:own_t:s0"
file="{FILES}"
ro_file = "system_u:object_r:other_t:s0"
init_process = "system_u:system_r:guest_init_t:s0"
"""


@pytest.mark.parametrize(
    ("context", "expected"),
    [
        ("system_u:system_r:guest_t:s0", FILES),
        ("system_u:system_r:guest_t:s0:c1,c2", FILES),
        ("system_u:system_r:guest_init_t:s0", FILES),
        ("system_u:system_r:own_t:s0", None),
        ("unconfined_t", None),
        (None, None),
    ],
)
def test_files_are_labelled_only_for_the_distributions_domains(
    tmp_path: Path, context: str | None, expected: str | None
) -> None:
    assert SelinuxPolicy(tmp_path).file_context(context) is None
    directory = tmp_path / "etc/selinux"
    (directory / "site/contexts").mkdir(parents=True)
    (directory / "config").write_text("SELINUX=enforcing\nSELINUXTYPE=site\n# SELINUXTYPE=mls\n")
    (directory / "site/contexts/lxc_contexts").write_text(CONTEXTS)
    assert SelinuxPolicy(tmp_path).file_context(context) == expected
