"""Open MPI and UCX do not choose the container bridge, whichever interfaces a user includes or excludes."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.network_namespace import run_in_network_namespace

pytestmark = pytest.mark.root
BARRIER = "#include <mpi.h>\nint main(void) { MPI_Init(0, 0); MPI_Barrier(MPI_COMM_WORLD); return MPI_Finalize(); }"
UCX_DEVICES = """#include <ucp/api/ucp.h>
int main(void) {
    ucp_params_t params = {.field_mask = UCP_PARAM_FIELD_FEATURES, .features = UCP_FEATURE_TAG};
    ucp_context_h context;
    if (ucp_init(&params, NULL, &context) != UCS_OK) return 1;
    ucp_context_print_info(context, stdout);
}"""
MPIRUN = (
    "mpirun.openmpi --allow-run-as-root --oversubscribe -n 2 --mca mpi_yield_when_idle 1 "
    "--mca btl tcp,self --mca btl_base_verbose 100"
)


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--mca btl_tcp_if_include eth7",
        "--mca btl_tcp_if_exclude lo,fofoca0",
        "--mca btl_tcp_if_exclude lo,fofoca-hidden",
    ],
)
def test_open_mpi_connects_only_through_the_uplink(options: str, tmp_path: Path) -> None:
    if shutil.which("mpicc.openmpi") is None:
        pytest.skip("no mpicc.openmpi; `tools/prepare-host test` installs it")
    program = tmp_path / "barrier"
    subprocess.run(["mpicc.openmpi", "-x", "c", "-o", program, "-"], input=BARRIER, text=True, check=True)
    output = run_in_network_namespace(f"""
sh("ip address add 10.1.0.1/24 dev eth7")
opened()
print(sh("{MPIRUN} {options} {program} 2>&1"))
""")
    assert set(re.findall(r"connect\(\) to .* address (\S+)", output)) == {"10.1.0.1"}
    assert "10.77.0.1" not in output


def test_ucx_ignores_a_bridge_with_a_running_container(tmp_path: Path) -> None:
    if not Path("/usr/include/ucp").exists():
        pytest.skip("no libucx-dev")
    program = tmp_path / "devices"
    subprocess.run(["cc", "-x", "c", "-o", program, "-", "-lucp"], input=UCX_DEVICES, text=True, check=True)
    output = run_in_network_namespace(f"""
sh("ip address add 10.1.0.1/24 dev eth7")
opened()
sh("ip link add ff0123456789ab up master fofoca0 type veth peer name eth0; ip link set eth0 up")
sh("timeout 30 sh -c 'until ip link show fofoca0 | grep -q state.UP; do :; done'")
print(sh("{program}"))
""")
    assert set(re.findall(r"tcp/(\S+)", output)) - {"lo"} == {"eth7"}


def test_existing_bridge_keeps_its_routes_and_is_restored_on_removal() -> None:
    output = run_in_network_namespace("""
sh("ip link add fofoca0 up type bridge; ip address add 10.77.0.1/24 dev fofoca0")
sh("ip route add 192.0.2.0/24 via 10.77.0.9 src 10.77.0.1")
def show():
    print(sh("ip -4 address show fofoca0 | grep inet"), bool(sh("ip route show 192.0.2.0/24")))
for _ in range(2):
    opened()
    show()
remove(from_tables({}), Path(tempfile.mkdtemp()))
show()
assert "fofoca-hidden" not in sh("ip link")
""")
    labels = ("fofoca0-hidden", "fofoca0-hidden", "fofoca0")
    assert output.splitlines() == [f"inet 10.77.0.1/24 scope global {label} True" for label in labels]


def test_labels_of_release_0_7_change_to_match_nccl_prefixes() -> None:
    output = run_in_network_namespace("""
from unittest.mock import patch
networks = ("a", "storage-bridge 10.90.1.0/24"), ("b", "fifteen-letters 10.90.2.0/24")
with patch("node.network.hidden_addresses._register_label", return_value="fofoca-hidden:0"):
    opened(*networks)
sh("ip route add 192.0.2.0/24 via 10.77.0.9 src 10.77.0.1")
opened(*networks)
assert sh("ip route show 192.0.2.0/24")
print(sh("ip -4 address"))
""")
    assert re.findall(r"scope global (\S+)", output) == ["fofoca0-hidden", "storage-bridge-", "fofoca-hidden:0"]


def test_removal_finds_the_pool_that_the_node_derived_from_a_range() -> None:
    output = run_in_network_namespace("""
opened()
tables = {"node": {"address": "127.0.0.4"}, "runtime": {"address_pool": "10.9.0.0/24"}}
tables["runtime"]["address_pool_range"] = "10.77.0.0/22"
remove(from_tables(tables), Path(tempfile.mkdtemp()))
print(sh("ip link"))
""")
    assert "fofoca" not in output
