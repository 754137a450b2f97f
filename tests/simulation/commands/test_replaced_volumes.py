"""A volume's files follow its name, and a deployment replaces them with an empty volume only with consent."""

import pytest

from tests.simulation.commands.shell import with_shell
from tests.simulation.support.persistent_data import WITH_QUOTA


def deploy(shell, first, second, *options):
    volumes = ("--volume", f"{first}:/x", "--volume", f"{second}:/y")
    return shell("service", "deploy", "db", "--image", "busybox", *volumes, *options, "--", "serve")


def compose_up(shell, first, second, *options):
    service = f"{{image: busybox, command: serve, volumes: ['{first}:/x', '{second}:/y']}}"
    (shell.home / "compose.yaml").write_text(f"name: p\nservices: {{db: {service}}}\nvolumes: {{a: , b: , c: }}")
    return shell("compose", "up", "-d", *options)


@pytest.mark.parametrize(("update", "prefix"), [(deploy, ""), (compose_up, "p_")])
@with_shell
def test_volumes_can_be_swapped_but_a_new_name_needs_consent(shell, update, prefix):
    def mounted():
        shell.advance(20)
        (run,) = (run for run in shell.cluster.runs() if run.ended_unix_s is None)
        return {volume.target: volume.folder.removeprefix(prefix) for volume in run.allocation.spec.files.volumes}

    shell.start_cluster([WITH_QUOTA])
    for first, second in ("ab", "ba"):
        assert update(shell, first, second).code == 0
        assert mounted() == {"/x": first, "/y": second}
    refused = update(shell, "b", "c")
    assert refused.code
    assert f"without its files in /y, which stay in the volume {prefix}a." in refused.err
    assert mounted() == {"/x": "b", "/y": "a"}
    assert update(shell, "b", "c", "--accept-risk", "ephemeral-volume").code == 0
    assert mounted() == {"/x": "b", "/y": "c"}
    assert update(shell, "b", "a").code == 0, "this volume exists"
    assert mounted() == {"/x": "b", "/y": "a"}
