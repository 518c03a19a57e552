"""The settings by which `ssh` refuses a host key even if it is known.  asyncssh ignores them."""

import base64
import subprocess
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path

KEYGEN_S = 5.0
CERTIFICATE = "-cert-v01@openssh.com"
_KRL_MAGIC = b"SSHKRL\n\0"
_REPLACE = "ask the host's administrator for a new one"


def key_type(algorithm: str) -> str:
    """The type of the plain keys that a host key algorithm uses."""
    plain = algorithm.removesuffix(CERTIFICATE).removesuffix("@openssh.com")
    return "ssh-rsa" if plain.startswith("rsa-sha2-") else plain


class HostKey:
    """A public key or certificate in SSH's wire format."""

    def __init__(self, data: bytes) -> None:
        """Raises ValueError."""
        self.data = self._rest = data
        self.algorithm = self._field().decode()
        self.type = key_type(self.algorithm)
        if is_certificate := self.algorithm.endswith(CERTIFICATE):
            self._field()  # The nonce.
        count = {"ssh-ed25519": 1, "ssh-ed448": 1, "ssh-dss": 4, "sk-ecdsa-sha2-nistp256": 3}
        numbers = [self._field() for _ in range(count.get(self.type, 2))]
        self.rsa_bits = int.from_bytes(numbers[1]).bit_length() if self.type == "ssh-rsa" else None
        name = self.type + "@openssh.com" * self.type.startswith("sk-")
        # Zeros before an RSA number must not make a revoked key look like another.
        self.identity = (self.type, *(number.lstrip(b"\0") for number in numbers))
        self.plain = b"".join(len(one).to_bytes(4) + one for one in (name.encode(), *numbers))
        """The key without its certificate."""
        self.authority: HostKey | None = None
        self.signed_with = ""
        if is_certificate:
            # Serial and type, ID, principals, validity, options, extensions, a reserved field.
            for size in (12, None, None, 16, None, None, None):
                self._field(size)
            self.authority, self._rest = HostKey(self._field()), self._field()
            self.signed_with = self._field().decode()

    def _field(self, size: int | None = None) -> bytes:
        size = int.from_bytes(self._field(4)) if size is None else size
        if size > len(self._rest):
            raise ValueError("the key is incomplete")
        field, self._rest = self._rest[:size], self._rest[size:]
        return field


class HostKeyRules:
    """The rules for one host."""

    def __init__(self, settings: Mapping[str, str], marked: Collection[bytes] = ()) -> None:
        """`settings` are as `ssh -G` prints them, with patterns expanded.  `marked` are the keys
        with `@revoked` in known_hosts.  Raises ValueError."""
        self.algorithms = settings.get("hostkeyalgorithms", "").replace(",", " ").split()
        self._signatures = settings.get("casignaturealgorithms", "").replace(",", " ").split()
        self._rsa_bits = int(settings.get("requiredrsasize", 1024))
        self._revoked = {HostKey(key).identity: "@revoked in known_hosts" for key in marked}
        self._krl = b""
        path = settings.get("revokedhostkeys")
        self._source = f"RevokedHostKeys {path}"
        if path:
            self._read_revoked(path)
        self.revokes_any = bool(self._revoked or self._krl)

    def _read_revoked(self, path: str) -> None:
        try:
            data = Path(path).read_bytes()
        except OSError as error:
            raise ValueError(f"{self._source} cannot be read ({error.strerror})") from None
        if data.startswith(_KRL_MAGIC):
            self._krl = data
            return
        for number, words in enumerate(map(bytes.split, data.splitlines()), 1):
            if words and not words[0].startswith(b"#"):
                try:
                    self._revoked[HostKey(base64.b64decode(words[1])).identity] = self._source
                except (ValueError, IndexError):
                    raise ValueError(f"line {number} of {self._source} is no public key") from None

    def allows_type_of(self, algorithm: str) -> bool:
        """Whether an allowed algorithm uses the same type of key or certificate."""
        allowed = {(key_type(name), name.endswith(CERTIFICATE)) for name in self.algorithms}
        return not allowed or (key_type(algorithm), algorithm.endswith(CERTIFICATE)) in allowed

    def against_key(self, key: HostKey) -> str | None:
        """Why the key is refused, and what to do.  The text follows the words "its key"."""
        if source := self._revoked.get(key.identity):
            return f"is revoked by {source}; {_REPLACE}"
        if key.authority and (source := self._revoked.get(key.authority.identity)):
            return f"has a certificate whose CA is revoked by {source}; {_REPLACE}"
        if key.rsa_bits is not None and key.rsa_bits < self._rsa_bits:
            return f"has {key.rsa_bits} bits, but RequiredRSASize is {self._rsa_bits}; {_REPLACE}"
        if not self.allows_type_of(key.algorithm):
            cause = f"is of type {key.algorithm}, which HostKeyAlgorithms excludes"
            return f"{cause}; allow it there, or {_REPLACE}"
        return self._ask_keygen(key) if self._krl else None

    def against_certificate(self, key: HostKey) -> str | None:
        """The same for a certificate that does not count.  Its plain key may still be known."""
        if key.authority and self._signatures and key.signed_with not in self._signatures:
            cause = f"has a certificate signed with {key.signed_with}"
            return f"{cause}, which CASignatureAlgorithms excludes; allow it there, or {_REPLACE}"
        return None

    def _ask_keygen(self, key: HostKey) -> str | None:
        try:
            with tempfile.TemporaryDirectory() as folder:
                Path(folder, "krl").write_bytes(self._krl)
                line = f"{key.algorithm} {base64.b64encode(key.data).decode()}\n"
                Path(folder, "key").write_text(line)
                words = ["ssh-keygen", "-Q", "-f", "krl", "key"]
                done = subprocess.run(
                    words, cwd=folder, input="", capture_output=True, text=True,
                    timeout=KEYGEN_S, check=False, start_new_session=True,
                )  # fmt: skip
        except (OSError, subprocess.TimeoutExpired) as error:
            return f"cannot be checked against {self._source} ({error}); check `ssh-keygen -Q`"
        if "REVOKED" in done.stdout:
            also = "or its certificate or CA " * bool(key.authority)
            return f"{also}is revoked by {self._source}; {_REPLACE}"
        if done.returncode or not done.stdout.endswith(": ok\n"):
            said = done.stderr.strip().rpartition("\n")[2]
            return f"cannot be checked against {self._source} ({said}); repair that file"
        return None
