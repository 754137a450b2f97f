"""The client finds a Dockerfile's base images, and leaves out what .dockerignore excludes."""

import pytest

from node.cli.dockerfile import base_images, context_paths
from node.command_support.exit_codes import CommandError

DOCKERFILE = """\
# syntax=docker/dockerfile:1
ARG VERSION="3.11" OS=slim
ARG BASE=python:${VERSION}-$OS
from --platform=$BUILDPLATFORM $BASE \\
  # FROM comment
  AS Build
RUN --mount=type=bind,from=tools:1,target=/t echo --from=argument
RUN <<END
from os import path
END
FROM build AS test
FROM scratch
COPY --chown=1 --from=registry.example/uv:latest /uv /bin/
COPY --from=0 /a /a
"""


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_base_images_exclude_stages_comments_and_scripts(newline):
    images = base_images(DOCKERFILE.replace("\n", newline), {"OS": "alpine"})
    assert images == ["python:3.11-alpine", "tools:1", "registry.example/uv:latest"]


def test_file_without_from_is_refused():
    with pytest.raises(CommandError, match="no FROM"):
        base_images("RUN true", {})


def test_dockerignore_starts_at_the_root_and_its_last_match_wins(tmp_path):
    for name in ("a.md", "README.md", "src/b.md", "src/x/c.pyc", "data/db", "data/keep", "t1"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "empty").mkdir()
    rules = "# comment\n*.md\n!README.md\n**/*.pyc\n/data/\n!./data/keep\nt[0-9]\n"
    assert context_paths(tmp_path, rules) == ["README.md", "data/keep", "empty", "src/b.md"]
