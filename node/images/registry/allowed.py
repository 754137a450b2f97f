"""The replicated allowlist of image registries, with the cluster's credentials for them.

Passwords are stored encrypted. A registry that is not listed is never contacted.
"""

import re
import ssl
from fnmatch import fnmatchcase

import msgspec

from node.base.errors import InvalidValue, NotFound
from node.images.reference import HUB
from node.security.secret_box import SecretBox
from node.store.kinds import VERSION_MAX, Kind, OwnVersion, tombstone_lifetime_s
from node.store.store import Store
from node.store.tables import Table

PURPOSE = "registries"
REGISTRIES_MAX = 500
HOSTS_MAX = 16
TEXT_BYTES_MAX = 64 << 10

HOST = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?(:[0-9]{1,5})?")
MIRROR = re.compile(rf"{HOST.pattern}(/[a-z0-9][a-z0-9._-]*)*")
PATTERN = re.compile(rf"(\*\.)?{HOST.pattern}")

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----", re.ASCII)
"""Matches one PEM certificate. Text between certificates is a comment and need not be ASCII."""

_QUAY = ("quay.io", "cdn.quay.io", "cdn0[1-9].quay.io")
_GOOGLE = ("storage.googleapis.com",)
_KNOWN_HOSTS = {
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


class Registry(msgspec.Struct, frozen=True, array_like=True):
    """A registry, identified by the host at the start of its image names. `allowed=False` marks a removed registry."""

    host: str
    version: int = 0
    allowed: bool = True
    beside: tuple[str, ...] = ()
    """Hosts to which the registry may redirect for tokens and layers. A `*.` prefix matches any subdomain."""
    mirrors: tuple[str, ...] = ()
    """Mirrors, as HOST[/PATH], that are tried before the registry."""
    plain_http: bool = False
    authorities: str = ""
    """CA certificates in PEM format that are trusted in addition to the system's."""
    user: str = ""
    sealed: bytes = b""
    """The user's password, encrypted."""

    @property
    def certificates(self) -> str:
        """The CA certificates without any surrounding comments."""
        return "\n".join(_CERTIFICATE.findall(self.authorities))

    def may_redirect_to(self, address: str) -> bool:
        """Return whether the registry may redirect to `address`, which includes the port if it is not the default."""
        for pattern in self.beside:
            if address == pattern:
                return True
            if pattern.startswith("*") and address.endswith(pattern.removeprefix("*")):
                return True
        return is_known_host(self.host, address)


def check(registry: Registry) -> None:
    """Raise InvalidValue for the first invalid field."""
    _require(
        HOST.fullmatch(registry.host), "host", registry.host, "Use HOST or HOST:PORT, as at the start of an image name."
    )
    for field, values, pattern in (("beside", registry.beside, PATTERN), ("mirrors", registry.mirrors, MIRROR)):
        for value in values:
            _require(pattern.fullmatch(value), field, value, "Use host names without https://.")
        _require(len(values) <= HOSTS_MAX, field, len(values), f"Specify at most {HOSTS_MAX} hosts.")
    pem = registry.authorities
    _require(
        len(pem) <= TEXT_BYTES_MAX,
        "authorities",
        f"{len(pem)} characters",
        f"The limit is {TEXT_BYTES_MAX} characters.",
    )
    _require(
        not pem or _are_certificates(registry.certificates), "authorities", pem[:40], "Use certificates in PEM format."
    )
    _require(
        len(registry.user) <= 512 and len(registry.sealed) <= TEXT_BYTES_MAX,
        "user",
        registry.user,
        "The user name or password is too long.",
    )
    _require(
        0 <= registry.version <= VERSION_MAX,
        "version",
        registry.version,
        f"The value must be between 0 and {VERSION_MAX}.",
    )


def _are_certificates(pem: str) -> bool:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except ssl.SSLError, ValueError:
        return False
    return True


def _require(condition: object, field: str, value: object, expected: str) -> None:
    if not condition:
        raise InvalidValue(field, value, expected)


_decode = msgspec.msgpack.Decoder(list[Registry]).decode


def decode(data: bytes) -> list[Registry]:
    """Decode the output of `encode_list`, dropping invalid entries. Raises ValueError if the data is malformed."""
    return [registry for registry in _decode(data) if _is_valid(registry)]


def _is_valid(registry: Registry) -> bool:
    try:
        check(registry)
    except InvalidValue:
        return False
    return True


def _encryption_context(registry: Registry) -> str:
    return f"{registry.host}\0{registry.user}"


REGISTRIES = Kind(
    "registries",
    Registry,
    OwnVersion(lambda entry: entry.host, decode, lambda entry: tombstone_lifetime_s(is_tombstone=not entry.allowed)),
    encrypted={"sealed": _encryption_context},
)


class AllowedRegistries(Table[Registry]):
    def __init__(self, store: Store, box: SecretBox) -> None:
        super().__init__(store, REGISTRIES, box)
        self._box = box

    def find(self, host: str) -> Registry | None:
        registry = self._values.get(host)
        return registry if registry is not None and registry.allowed else None

    def password(self, registry: Registry) -> str | None:
        """Return the decrypted password, or None if there is none or its encryption key is no longer available."""
        if not registry.sealed:
            return None
        content = self._box.decrypt(registry.sealed, _encryption_context(registry))
        return None if content is None else content.decode()

    def prepare(self, registry: Registry, password: str | None) -> Registry:
        """Validate a registry and return the entry to store, with the password encrypted.

        If `password` is None, the stored password of the same user is retained. Raises InvalidValue if the entry is
        invalid.
        """
        registry = msgspec.structs.replace(registry, authorities=registry.certificates or registry.authorities)
        check(registry)
        if len(self._values) >= REGISTRIES_MAX and registry.host not in self._values:
            raise InvalidValue(
                "host", registry.host, f"The cluster has reached its limit of {REGISTRIES_MAX} registries."
            )
        existing = self._values.get(registry.host)
        ciphertext = existing.sealed if existing is not None and existing.user == registry.user else b""
        if password is not None:
            ciphertext = self._box.encrypt(password.encode(), _encryption_context(registry))
        return msgspec.structs.replace(registry, allowed=True, sealed=ciphertext)

    async def forbid(self, host: str) -> None:
        """Remove a registry from the allowlist. Raises NotFound if it is not allowed, or an error of `Store.commit`."""

        def remove(_current: Registry | None) -> Registry:
            if self.find(host) is None:
                raise NotFound(f"Registry {host} is not in the list of allowed registries.")
            return Registry(host, allowed=False)

        await self.update(host, remove)


def is_known_host(registry: str, address: str) -> bool:
    """Return whether `address` is known to serve tokens or layers for a registry."""
    patterns = (pattern for name, hosts in _KNOWN_HOSTS.items() if fnmatchcase(registry, name) for pattern in hosts)
    return any(fnmatchcase(address, pattern) for pattern in patterns)
