"""The conversions of specs agree with the real code of the released commits.

Each release's command line deploys a Compose file to a server that records the request. The release's own API code
then builds the spec that it would store.
"""

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import msgspec
import pytest
from msgspec.structs import replace

from node.api.schema.job_schema import job_spec
from node.api.workloads.service_routes import ServiceBody
from node.images import config as image_config
from scheduler.core.records import SERVICES, read_table
from scheduler.migrations.rows import converted
from scheduler.migrations.specs import upgrade_spec
from scheduler.model.cluster_version import PREVIOUS
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.options import OPTIONS
from scheduler.model.resources import Resources
from scheduler.model.service import ServiceEntry
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.health import Health
from tests.scheduler.migrations.samples import old_ledger
from tests.upgrade import released

pytestmark = pytest.mark.slow
SIMPLE = """
name: shop
services:
  web:
    image: web
    container_name: www
    environment: {A: b, Z: y}
    restart: on-failure
    deploy: {update_config: {order: start-first}}
"""
FULL = """
name: shop
services:
  web:
    image: web
    environment: {A: b, Z: y}
    networks: {default: {aliases: [www, site]}}
    volumes: ["rows:/rows", "/cache"]
    deploy: {mode: global}
    secrets: [{source: key, gid: "33", mode: 0440}, {source: public, mode: 0444}]
volumes: {rows: {external: true}}
secrets: {key: {environment: PYTHONSAFEPATH}, public: {environment: PYTHONSAFEPATH}}
"""
STORE = """
import sys, msgspec
try:
    from node.api.workloads.service_routes import ServiceBody, job_spec
except ImportError:
    from node.api.service_routes import ServiceBody, job_spec
body = msgspec.json.decode(sys.stdin.buffer.read(), type=ServiceBody)
sys.stdout.buffer.write(msgspec.msgpack.encode(job_spec(body, "")))
"""
JOB = JobSpec("job", ("true",), Resources(100, 1 << 24))


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    """The code of the releases that have projects, by cluster version."""
    directories = {number: tmp_path_factory.mktemp("release") for number in range(3, PREVIOUS + 1)}
    for number, directory in directories.items():
        if reason := released.export(directory, released.COMMITS[number - 1]):
            pytest.skip(reason)
    return directories


def run(directory, *arguments, stdin=b"", **variables):
    environment = {**os.environ, **released.environment(directory), **variables}
    return subprocess.run([sys.executable, *arguments], input=stdin, env=environment, capture_output=True, check=False)


def output_of(directory, script, stdin):
    result = run(directory, "-c", script, stdin=stdin)
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout


def request_of(directory, compose_file):
    """Return the last body that a release's command line sends to deploy a Compose file."""
    bodies = []

    class Recorder(BaseHTTPRequestHandler):
        def respond(self, status, document):
            content = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("content-length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def do_GET(self):
            documents = {"/v1/version": {"user": "ana"}, "/v1/volumes": [{"name": "rows", "node": "n1"}]}
            self.respond(200, documents.get(self.path.partition("?")[0], []))

        def do_PUT(self):
            bodies.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.respond(400, {"type": "invalid", "detail": "Recorded.", "field": "name"})

    with HTTPServer(("127.0.0.1", 0), Recorder) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            connection = {"FOFOCA_API": f"http://127.0.0.1:{server.server_port}", "FOFOCA_TOKEN": "unchecked"}
            module = released.command_module(directory)
            result = run(directory, "-m", module, "service", "deploy", "web", "-f", str(compose_file), **connection)
        finally:
            server.shutdown()
    assert bodies, result.stderr.decode()
    return json.dumps(bodies[-1]).encode()


def redeployed(file):
    """Return the spec that this release requests, without the isolation that a project gets by its redeployment."""
    return replace(requested(request_of(released.REPOSITORY, file)), networking=JOB.networking)


def requested(body):
    return job_spec(msgspec.json.decode(body, type=ServiceBody), "")


@pytest.mark.parametrize("release", [3, 4])
def test_stored_service_equals_its_redeployment(code, tmp_path, release):
    (file := tmp_path / "compose.yaml").write_text(SIMPLE)
    body = request_of(code[release], file)
    spec = upgrade_spec(msgspec.msgpack.decode(output_of(code[release], STORE, body), type=JobSpec), True)
    assert spec == redeployed(file)
    assert (spec.project, spec.deploy, spec.placement.labels) == ("shop", Deploy(("www",), may_complete=True), ())


def test_stored_service_with_every_old_form_equals_its_redeployment(tmp_path):
    (file := tmp_path / "compose.yaml").write_text(FULL)
    entry = read_table(converted(old_ledger()), SERVICES, ServiceEntry)["ana/web"]
    assert entry.value.versions[0].spec == replace(redeployed(file), kind=JobKind.SERVICE)


def test_options_that_the_previous_release_lacks_are_gated(code):
    script = "from scheduler.model.options import OPTIONS; print(*(option.field for option in OPTIONS))"
    known = set(output_of(code[PREVIOUS], script, b"").decode().split())
    ungated = {option.field for option in OPTIONS if option.since <= PREVIOUS}
    assert ungated == known


def test_health_check_of_an_image_keeps_the_bytes_that_its_digest_covers(code):
    script = """
import sys
from node.containers.images.config import ImageConfig, encode
from scheduler.model.spec.health import Health
check = Health(("look",), interval_s=30.0, start_period_s=float("10"))
sys.stdout.buffer.write(encode(ImageConfig(env=(("Z", "1"),)).with_health(check)))
"""
    stored = output_of(code[4], script, b"")
    config = image_config.decode(stored)
    assert (config.env, config.health) == ((("Z", "1"),), Health(("look",), interval_s=30.0))
    assert image_config.encode(config) == stored


def test_previous_release_enforces_the_isolation_that_this_one_requests(code, tmp_path):
    (file := tmp_path / "compose.yaml").write_text(SIMPLE)
    stored = output_of(code[PREVIOUS], STORE, request_of(released.REPOSITORY, file))
    networking = msgspec.msgpack.decode(stored, type=JobSpec).networking
    assert (networking.isolated, networking.segments) == (True, ("shop_default",))


def test_job_with_an_unused_shape_opens_with_its_fixed_layout(code):
    script = """
import sys, msgspec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang, UnusedShape
unused = UnusedShape(Gang(nodes_max=4, tasks=4), Resources(1000, 1), Resources(0, 0))
spec = JobSpec(name="a", image="host", argv=("true",), request=Resources(4000, 4), unused_shape=unused)
sys.stdout.buffer.write(msgspec.msgpack.encode(spec))
"""
    spec = msgspec.msgpack.decode(output_of(code[10], script, b""), type=JobSpec)
    assert (spec.gang, spec.request.cpu_milli) == (None, 4000)
