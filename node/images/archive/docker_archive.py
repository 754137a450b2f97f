"""Write an image in the format of `docker save`, with its canonical tar as the only layer."""

import json
import platform
import tarfile
from collections.abc import AsyncIterator, Sequence
from typing import Any

from node.images.config import ImageConfig

LAYER = "layer.tar"
CONFIG = "config.json"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
NS_PER_S = 10**9


def docker_config(digest: str, config: ImageConfig, stop_signal: str, volumes: Sequence[str]) -> bytes:
    """Return the image's configuration. It has no times, so that a builder's cache recognizes the image again."""
    run_config: dict[str, Any] = {
        "Entrypoint": config.entrypoint,
        "Cmd": config.cmd,
        "Env": [f"{name}={value}" for name, value in config.env],
        "User": config.user,
        "WorkingDir": config.workdir,
        "StopSignal": f"SIG{stop_signal}" if stop_signal else "",
        "Volumes": {path: {} for path in volumes},
    }
    health = config.health
    if health is not None:
        times_s = {"Interval": health.interval_s, "Timeout": health.timeout_s, "StartPeriod": health.start_period_s}
        run_config["Healthcheck"] = {"Test": ["CMD", *health.command], "Retries": health.failures_max}
        run_config["Healthcheck"] |= {name: int(seconds * NS_PER_S) for name, seconds in times_s.items()}
    epoch = "1970-01-01T00:00:00Z"
    document = {
        "architecture": _ARCHITECTURES.get(platform.machine(), platform.machine()),
        "os": "linux",
        "created": epoch,
        "config": {name: value for name, value in run_config.items() if value},
        "rootfs": {"type": "layers", "diff_ids": [digest]},
        "history": [{"created": epoch, "created_by": "fofoca"}],
    }
    return json.dumps(document).encode()


async def docker_archive(layer: AsyncIterator[bytes], size_bytes: int, config: bytes) -> AsyncIterator[bytes]:
    manifest = json.dumps([{"Config": CONFIG, "RepoTags": None, "Layers": [LAYER]}]).encode()
    for name, content in (("manifest.json", manifest), (CONFIG, config)):
        padding = bytes(-len(content) % tarfile.BLOCKSIZE)
        yield _header(name, len(content)) + content + padding
    yield _header(LAYER, size_bytes)
    async for chunk in layer:  # A tar archive needs no padding.
        yield chunk
    yield bytes(2 * tarfile.BLOCKSIZE)  # the end-of-archive mark


def _header(name: str, size_bytes: int) -> bytes:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    return member.tobuf()
