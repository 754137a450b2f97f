"""Check with schemathesis that a real agent's API conforms to its OpenAPI description."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import FOFOCA

pytestmark = [pytest.mark.slow]

SEED = "20261223"
EXAMPLES = "4"
SCHEMATHESIS = str(Path(FOFOCA).with_name("schemathesis"))
EXCLUDED_OPERATIONS = (
    "post_nodes_name_uncordon", "post_node_accepting",  # the node stays cordoned, so no generated command runs
    "put_registries_host",  # would contact generated host names
    "post_cluster_receivers",  # would send messages to generated URLs and mail addresses
    "post_keys",  # could invalidate the test's token
)  # fmt: skip
CHECKS = (
    "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,"
    "response_schema_conformance,negative_data_rejection,unsupported_method"
)
BLOCKING_PARAMETERS = ("follow", "wait_s")


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    agents = Agents(tmp_path_factory.mktemp("openapi"), 1)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def test_responses_conform_to_openapi_description(agents: Agents, tmp_path: Path) -> None:
    node = agents["n1"]
    node.post("/v1/nodes/n1/cordon")
    job = node.submit(argv=["true"], array="0-3")
    described = node.get("/v1/openapi.json")
    for operations in described["paths"].values():
        for operation in operations.values():
            operation["parameters"] = [
                parameter for parameter in operation["parameters"] if parameter["name"] not in BLOCKING_PARAMETERS
            ]
    (tmp_path / "openapi.json").write_text(json.dumps(described))
    (tmp_path / "schemathesis.toml").write_text(f'parameters = {{ "path.id" = "{job}", "path.name" = "n1" }}\n')
    done = subprocess.run(
        [SCHEMATHESIS, "run", "openapi.json", "--url", node.url, "--header", f"Authorization: Bearer {node.token}",
         "--phases", "fuzzing", "--max-examples", EXAMPLES, "--seed", SEED, "--checks", CHECKS, "--no-color",
         "--continue-on-failure",
         *(word for operation in EXCLUDED_OPERATIONS for word in ("--exclude-operation-id", operation))],
        cwd=tmp_path, env={**os.environ, "HYPOTHESIS_STORAGE_DIRECTORY": str(tmp_path)}, capture_output=True,
        text=True, timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr
