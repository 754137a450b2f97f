"""The client finds a Dockerfile's base images, and leaves out what .dockerignore excludes."""

import pytest

from fofoca_cli.buildkit_flags import for_buildah
from fofoca_cli.dockerfile import base_images, context_paths
from fofoca_cli.support.exit_codes import CommandError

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


@pytest.mark.parametrize("declaration", ["", "ARG TARGETARCH\n"])
def test_platform_arguments_select_stages_and_images(declaration):
    text = declaration + "FROM a AS base-arm64\nFROM base-${TARGETARCH}\nFROM tool:$TARGETOS-$BUILDARCH"
    assert base_images(text, {}, "aarch64") == ["a", "tool:linux-arm64"]


@pytest.mark.parametrize(
    "text",
    [
        DOCKERFILE,
        DOCKERFILE.replace("\n", "\r\n"),
        "RUN cat <<A <<-'B'\nA\nCOPY --link a b\n\tB\nRUN cp --link a b",
        "COPY --from=build --parents /app/*/package.json /x/\nCOPY --parents $SOURCE /x/\n",
    ],
)
def test_rewrite_leaves_other_text_unchanged(text):
    assert for_buildah(text, ["app/a/package.json"]) == text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("copy --chown=1 \\\r\n# why\r\n\r\n --link a b", "COPY --chown=1 a b\n"),
        ("# escape=`\nADD `\n--link=true a b", "# escape=`\nADD a b\n"),
        ("RUN echo $((1<<2))\nCOPY --link <<A /a\n# text\nA\n", "RUN echo $((1<<2))\nCOPY <<A /a\n# text\nA\n"),
        ("COPY --parents ./**/*.txt /x/", 'COPY ["p/a/1.txt", "/x/p/a/1.txt"]\nCOPY ["p/b/2.txt", "/x/p/b/2.txt"]\n'),
        ("COPY --parents p/./* .", 'COPY ["p/a", "./a"]\nCOPY ["p/b", "./b"]\n'),
        ('COPY --parents --from=0 ["/a b/c", "/x"]', 'COPY --from=0 ["/a b/c", "/x/a b/c"]\n'),
    ],
)
def test_buildkit_flags_become_plain_copies(text, expected):
    assert for_buildah(text, ["p/a/1.txt", "p/a/3.md", "p/b/2.txt"]) == expected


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
