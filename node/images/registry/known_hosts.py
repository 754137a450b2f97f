"""The hosts to which common registries refer their clients for tokens and layers."""

from __future__ import annotations

from fnmatch import fnmatchcase

from node.images.reference import HUB

_QUAY = ("quay.io", "cdn.quay.io", "cdn0[1-9].quay.io")
_GOOGLE = ("storage.googleapis.com",)
_HOSTS = {
    HUB: (
        "auth.docker.io",
        "production.cloudflare.docker.com",
        "production.cloudfront.docker.com",
        "docker-images-prod.6aa30f8b08e16409b46e0173d6de2f56.r2.cloudflarestorage.com",
    ),
    "ghcr.io": ("pkg-containers.githubusercontent.com",),
    "quay.io": _QUAY,
    "registry.redhat.io": _QUAY,
    "registry.access.redhat.com": _QUAY,
    "registry.gitlab.com": ("gitlab.com", "cdn.registry.gitlab-static.net", *_GOOGLE),
    "gcr.io": _GOOGLE,
    "*.gcr.io": _GOOGLE,
    "*-docker.pkg.dev": _GOOGLE,
    "registry.k8s.io": (
        "cdn.registry.k8s.io",
        "*-docker.pkg.dev",
        "prod-registry-k8s-io-*.s3.dualstack.*.amazonaws.com",
    ),
    "public.ecr.aws": ("d2glxqk2uabbnd.cloudfront.net", "d5l0dvt14r5h8.cloudfront.net"),
    "*.dkr.ecr.*.amazonaws.com": ("prod-*-starport-layer-bucket.s3.*.amazonaws.com",),
    "mcr.microsoft.com": ("*.data.mcr.microsoft.com",),
    "*.azurecr.io": ("*.data.azurecr.io", "*.blob.core.windows.net"),
}
"""Shell patterns of the additional hosts, by a pattern of the registry's host."""


def is_known_host(registry: str, address: str) -> bool:
    """Return whether `address` is known to serve tokens or layers for a registry."""
    patterns = (pattern for name, hosts in _HOSTS.items() if fnmatchcase(registry, name) for pattern in hosts)
    return any(fnmatchcase(address, pattern) for pattern in patterns)
