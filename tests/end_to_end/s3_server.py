"""Run SeaweedFS as an S3 server on a lab's first node."""

import json
import subprocess
from pathlib import Path

from tests.downloads import SEAWEEDFS
from tests.end_to_end.command_line import CommandLine

# The server's parts find each other through sockets with fixed names in /tmp, so two servers would mix their files.
# It logs to stderr, and would block when that pipe is full.
_WITH_OWN_TMP = 'mount --bind "$0" /tmp && exec "$@" 2>&1'


def start_s3(lab: CommandLine, directory: Path) -> subprocess.Popen[str]:
    """Serve http://10.78.0.1:8333 with the access key `id` and the secret key `secret`."""
    identity = {"name": "a", "credentials": [{"accessKey": "id", "secretKey": "secret"}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = ("-ip=10.78.0.1", "-dir=/tmp", "-master.telemetry=false", "-master.volumeSizeLimitMB=64")
    server = (SEAWEEDFS.path, "server", *options, "-s3", "-s3.config=/tmp/s3.json")
    isolated = ("unshare", "--mount", "sh", "-c", _WITH_OWN_TMP, directory)
    return lab.start("lab", "exec", "n1", "--", *isolated, *server, output=directory / "weed.log")
