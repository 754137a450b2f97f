"""Read the logs and job steps that containers have written."""

from pathlib import Path

from node.base.log_streams import Stream
from node.containers.runtime import logs
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.protocol import LogChunk


class ContainerOutput:
    def __init__(self, index: ContainerIndex) -> None:
        self._index = index

    def log_path(self, name: str, stream: Stream) -> Path:
        """Return the file that holds a stream's head. It does not exist until the first byte is written."""
        return self._index.root / name / stream

    def read_log(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        """Return a chunk of a container's output. Raises UnknownContainerError if the container does not exist."""
        return logs.read_log(self._index.existing(name).path, stream, offset, bytes_max)

    def await_reader(self, name: str, stream: Stream, offset: int, wait_s: float) -> None:
        """Record that a reader has consumed a stream up to `offset`.

        For `wait_s` seconds, later output is not dropped, and the command blocks if the log is full. Raises
        UnknownContainerError or OSError.
        """
        logs.await_reader(self._index.existing(name).path, stream, offset, wait_s)

    def link_logs(self, name: str, directory: Path) -> int:
        """Link a container's output into `directory`, in the format of logs.py, and return its size in bytes.

        Raises UnknownContainerError or OSError.
        """
        return logs.link_logs(self._index.existing(name).path, directory)

    def steps_path(self, name: str) -> Path | None:
        """Return the file that lists a container's `srun` steps (see steps.py), or None if it has no steps."""
        return None
