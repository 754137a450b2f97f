"""Compare the files that the runs of a step have received with those of its new definition."""

import json
import posixpath
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

import msgspec
import trio

from fofoca.archives import ArchiveError, read_files
from fofoca.sync import Copy
from fofoca.sync_manifest import (
    DIRECTORY,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    OMITTED,
    abbreviate,
    content_of,
    manifest_digest,
)
from node.base.errors import NodeError
from node.files.exchange import FileExchange
from scheduler.model.job import JobSpec

NAMED_MAX = 3
Manifest = Mapping[str, str]


class ChangedFiles:
    """Compares uploads by their digests, and copies of a directory by their manifests.

    A directory collects new files that no job reads, such as logs and tables of results. A new file therefore counts
    only in a subdirectory that the job has received, and never for a sweep, whose new rows bring their own inputs.
    """

    def __init__(self, ignored: Iterable[str]) -> None:
        self._ignored = {*ignored, MANIFEST}
        self._manifests: dict[str, Manifest] = {}
        self._copies: dict[str, Copy] = {}
        self._differences = cache(self._compare)
        self.new_files: set[str] = set()
        """The new files that did not count."""

    async def load(self, files: FileExchange, owner: str, specs: Iterable[JobSpec]) -> None:
        """Read the manifests of these specs. A job whose manifest has expired is outdated."""
        for digest in sorted(set(map(_manifest_digest, specs)) - {""}):
            with suppress(NodeError, ArchiveError, OSError, KeyError, ValueError, RecursionError):
                path = await files.fetch(owner, digest)
                self._manifests[digest], self._copies[digest] = await trio.to_thread.run_sync(_read, path)

    def __call__(self, old: JobSpec, new: JobSpec) -> str:
        """Describe the change, or return "" if there is none."""
        if old.files.uploads == new.files.uploads:
            return ""
        digests = _manifest_digest(old), _manifest_digest(new)
        if all(digests) and not all(digest in self._manifests for digest in digests):
            return "its earlier files are no longer stored"
        if not all(digests) or self._separate_uploads(old) != self._separate_uploads(new):
            return "its uploads or packages have changed"
        changed, added = self._differences(*digests)
        if changed:
            return f"{abbreviate(changed, NAMED_MAX)} {'has' if len(changed) == 1 else 'have'} changed"
        before = self._manifests[digests[0]]
        if new.rows is None and (counted := [name for name in added if posixpath.dirname(name) in before]):
            return f"{abbreviate(counted, NAMED_MAX)} {'is' if len(counted) == 1 else 'are'} new"
        self.new_files.update(added)
        return ""

    def _separate_uploads(self, spec: JobSpec) -> list[str]:
        """Return the local path of each upload that the manifest covers, and the digest of each other one."""
        copy = self._copies[_manifest_digest(spec)]
        paths = {digest: path for path, digest in copy.uploads.items()}
        return [paths.get(digest, digest) for digest in spec.files.uploads[:-1] if digest not in copy.archives]

    def _compare(self, old: str, new: str) -> tuple[list[str], list[str]]:
        """Return the paths that were changed or deleted, and those that were added."""
        before, after = self._manifests[old], self._manifests[new]
        ignored = self._ignored | {name for name, value in after.items() if value.startswith(OMITTED)}
        received = {name: value for name, value in before.items() if not value.startswith((OMITTED, DIRECTORY))}
        changed = [name for name, value in received.items() if content_of(after.get(name, "")) != content_of(value)]
        added = [name for name in after if name not in received and before.get(name, "")[:1] != DIRECTORY]
        return sorted(set(changed) - ignored), sorted(set(added) - ignored)


def _manifest_digest(spec: JobSpec) -> str:
    return manifest_digest(spec.files.uploads, spec.files.artifacts)


def _read(path: Path) -> tuple[Manifest, Copy]:
    """Return a manifest and its description. Raises ValueError or KeyError if the archive has none."""
    if path.stat().st_size > MANIFEST_BYTES_MAX:
        raise ValueError(path)
    manifest = json.loads(read_files([path.read_bytes()])[MANIFEST])
    return msgspec.convert(manifest, dict[str, str]), msgspec.convert(json.loads(manifest[MANIFEST]), Copy)
