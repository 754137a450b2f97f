"""Encrypt a job's secrets and configs at submission, and decrypt them on the node that runs the job."""

from collections.abc import Callable, Mapping

import msgspec

from cluster.gossip.encryption import KeyRing
from node.base.errors import InvalidValue, NodeError
from node.security.secret_box import SecretBox
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.spec.files import SECRET_BYTES_MAX, Config, Files, Secret

PURPOSE = "job secrets"
_NO_FILES = Files()


class SecretUnreadable(NodeError):
    """The key that encrypted a secret has been removed. The message names the secret but never shows its content."""


class JobSecrets:
    """Encrypts and decrypts job secrets with the cluster's keys.

    `stored` returns the content of a stored secret by its owner and name, or raises InvalidValue.
    """

    def __init__(self, ring: KeyRing, stored: Callable[[str, str], bytes] = lambda _owner, _name: b"") -> None:
        self._stored = stored
        self._box = SecretBox(ring, PURPOSE)

    def encrypt(self, owner: str, spec: JobSpec, existing: Files = _NO_FILES, *, keep_sources: bool = False) -> JobSpec:
        """Return the spec with its secrets and configs encrypted.

        If a secret is unchanged from the one in `existing`, its ciphertext is reused, so that the same spec gives the
        same result. `keep_sources` retains the names of stored secrets for `refresh`. Raises InvalidValue, whose
        message never contains a secret.
        """
        files = spec.files
        if not files.secrets and not files.configs:
            return spec
        ciphertexts = {secret.name: secret.sealed for secret in existing.secrets}
        ciphertexts |= {config.target: config.sealed for config in existing.configs}
        files = msgspec.structs.replace(
            files,
            secrets=tuple(self._encrypt_one(owner, "files.secrets", secret, ciphertexts) for secret in files.secrets),
            configs=tuple(self._encrypt_one(owner, "files.configs", config, ciphertexts) for config in files.configs),
        )
        return msgspec.structs.replace(spec, files=files if keep_sources else files.without_secret_sources())

    def refresh(self, owner: str, spec: JobSpec) -> tuple[JobSpec, list[WarningText]]:
        """Return an encrypted spec with the current contents of its stored secrets, and warnings.

        The spec retains its copy of a secret that was deleted, so that the service can still restart.
        """
        warnings: list[WarningText] = []

        def current[Kind: (Secret, Config)](secret: Kind) -> Kind:
            if not secret.stored:
                return secret
            reference = msgspec.structs.replace(secret, sealed=b"")
            try:
                return self._encrypt_one(owner, "files", reference, {secret.path: secret.sealed})
            except InvalidValue as error:
                warnings.append(
                    as_advice(f"{spec.name} keeps its copy of the secret {secret.stored}. {error.expected}")
                )
                return secret

        secrets = tuple(current(secret) for secret in spec.files.secrets)
        configs = tuple(current(config) for config in spec.files.configs)
        files = msgspec.structs.replace(spec.files, secrets=secrets, configs=configs)
        return msgspec.structs.replace(spec, files=files), warnings

    def decrypt(self, owner: str, secret: Secret | Config) -> bytes:
        """Return the plaintext of an encrypted secret. Raises SecretUnreadable if no key decrypts it."""
        content = self._box.decrypt(secret.sealed, _context(owner, secret.path))
        if content is not None:
            return content
        raise SecretUnreadable(
            f"Cannot decrypt secret {secret.path}: the key that encrypted it was removed. "
            "Submit the job or deploy the service again."
        )

    def reencrypt(self, owner: str, secret: Secret | Config) -> bytes | None:
        """Return a secret's ciphertext under the primary key, or None if it needs no change or cannot be decrypted."""
        return self._box.reencrypt(secret.sealed, _context(owner, secret.path))

    def _is_same(self, owner: str, secret: Secret | Config, existing: bytes) -> bool:
        if secret.sealed:  # A key rotation may have replaced the existing ciphertext since the caller read it.
            return existing in (secret.sealed, self.reencrypt(owner, secret))
        return self._box.decrypt(existing, _context(owner, secret.path)) == secret.content

    def _encrypt_one[Kind: (Secret, Config)](
        self, owner: str, part: str, secret: Kind, ciphertexts: Mapping[str, bytes]
    ) -> Kind:
        field = f"{part} {secret.path[:64]}"
        if secret.stored and secret.content:
            raise InvalidValue(field, secret.stored[:63], "Specify either `content` or `stored`.")
        existing = ciphertexts.get(secret.path)
        is_inherited = bool(secret.sealed) and existing is not None and self._is_same(owner, secret, existing)
        if secret.stored and not is_inherited:
            secret = msgspec.structs.replace(secret, content=self._stored(owner, secret.stored), sealed=b"")
        if existing is not None and self._is_same(owner, secret, existing):
            return msgspec.structs.replace(secret, content=b"", sealed=existing)
        if secret.sealed:
            raise InvalidValue(field, "sealed", "Send the plaintext content instead. The node encrypts it.")
        # Empty configuration files are common. An empty secret usually comes from a variable that is not set.
        bytes_min = 0 if isinstance(secret, Config) else 1
        if not bytes_min <= len(secret.content) <= SECRET_BYTES_MAX:
            # Clients stop reading at the limit, so the true size of an oversized file is unknown.
            size = f"more than {SECRET_BYTES_MAX:,} bytes" if secret.content else "0 bytes"
            raise InvalidValue(field, size, f"The content must be {bytes_min} to {SECRET_BYTES_MAX:,} bytes.")
        ciphertext = self._box.encrypt(secret.content, _context(owner, secret.path))
        return msgspec.structs.replace(secret, content=b"", sealed=ciphertext)


def _context(owner: str, name: str) -> str:
    return f"{owner}\0{name}"
