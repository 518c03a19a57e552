"""Reads how pip and conda reach their indexes on this host, for the installers that we bring."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path

from cluster_reconciler.executors.node.environments import choice

_SYSTEM_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
_CONDA_FOLDERS = (
    "/etc/conda",
    "/var/lib/conda",
    "$XDG_CONFIG_HOME/conda",
    "~/.config/conda",
    "~/.conda",
)
_YES = "1", "true", "yes", "on"


def for_uv(folder: Path) -> dict[str, str]:
    """Return the variables that give uv pip's proxy and certificates, which `folder` gets."""
    pip = choice.settings_of_pip()
    variables = {
        "UV_INSECURE_HOST": " ".join(pip.get("trusted-host", "").split()),
        "SSL_CLIENT_CERT": os.path.expanduser(pip.get("client-cert", "")),
        "HTTP_PROXY": pip.get("proxy", ""),
        "HTTPS_PROXY": pip.get("proxy", ""),
    }
    return {**_not_yet_set(variables), **_certificates(folder, pip.get("cert", ""))}


def for_micromamba(folder: Path, root: Path) -> dict[str, str]:
    """Return the variables that lead micromamba and rattler to conda's channels.

    Micromamba reads conda's files, but few of its variables.  Rattler reads neither.
    `folder` gets the certificates, and `root` the cache of packages.
    """
    pip = choice.settings_of_pip()
    verify = "".join(_conda_setting("ssl_verify"))
    certificates = _certificates(folder, pip.get("cert", ""), verify)
    if not verify or verify.lower() in (*_YES, "truststore"):
        verify = certificates.get("SSL_CERT_FILE", "")
    variables = {
        "MAMBA_ROOT_PREFIX": str(root),
        "CONDA_PKGS_DIRS": "" if _conda_setting("pkgs_dirs") else f"{root}/pkgs",
        "MAMBA_CHANNEL_ALIAS": os.environ.get("CONDA_CHANNEL_ALIAS", ""),
        "MAMBA_SSL_VERIFY": os.path.expanduser(verify) if "/" in verify else verify.lower(),
    }
    for scheme in "http", "https":
        variables[f"{scheme}_proxy"] = _conda_entry("proxy_servers", scheme) or pip.get("proxy", "")
    return {**_not_yet_set(variables), **certificates}


def conda_forge(channels: list[str]) -> str:
    """Return the URL of the mirror of conda-forge, or else its name.  `channels` are the file's."""
    name = "conda-forge"
    for channel in (*map(os.path.expandvars, channels), *_conda_setting("channels")):
        if channel.rstrip("/").endswith(f"/{name}"):
            return channel
    for key in "mirrored_channels", "custom_multichannels":
        if url := _conda_entry(key, name):
            return url
    if base := _conda_entry("custom_channels", name) or "".join(_conda_setting("channel_alias")):
        return f"{base.rstrip('/')}/{name}"
    return name


def _not_yet_set(variables: dict[str, str]) -> dict[str, str]:
    present = {name.upper() for name, value in os.environ.items() if value}
    return {name: text for name, text in variables.items() if text and name.upper() not in present}


def sources_for_uv(folder: Path, flags: str) -> dict[str, str]:
    """Return the variables that lead uv to pip's sources, unless it has some of its own."""
    if choice.configured(flags) != "pip" or choice.has_own_index():
        return {}
    return _not_yet_set(_as_variables(choice.settings_of_pip(), folder))


def _as_variables(pip: dict[str, str], folder: Path) -> dict[str, str]:
    links = map(os.path.expanduser, pip.get("find-links", "").split())
    # A missing folder is a warning for pip, and an error for uv.
    usable = (link for link in links if "://" in link or os.path.exists(link))
    sources = {"UV_FIND_LINKS": ",".join(usable)}
    if pip.get("no-index", "").lower() in _YES:
        empty = folder.absolute() / "no-index"  # uv has no variable for that option.
        empty.mkdir(exist_ok=True)
        return {**sources, "UV_DEFAULT_INDEX": empty.as_uri()}
    sources["UV_DEFAULT_INDEX"] = pip.get("index-url", "").strip()
    if others := pip.get("extra-index-url", "").split():
        sources["UV_EXTRA_INDEX_URL"] = " ".join(others)
        sources["UV_INDEX_STRATEGY"] = "unsafe-best-match"  # That is how pip chooses.
    return sources


def _certificates(folder: Path, *named: str) -> dict[str, str]:
    """Return the variable for one file with all that the system, pip and the `named` files trust.

    Such a file replaces an installer's own list, so the mirror's certificate alone would not do.
    """
    variables = "SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"
    paths = [*named, *(os.environ.get(name, "") for name in variables), *_SYSTEM_BUNDLES]
    if (pip := find_spec("pip")) and pip.origin:
        paths.append(f"{os.path.dirname(pip.origin)}/_vendor/certifi/cacert.pem")
    found: set[bytes] = set()
    for path in paths:
        with suppress(OSError):
            text = Path(os.path.expanduser(path)).read_bytes()
            found.update(
                re.findall(rb"-----BEGIN CERTIFICATE-----[^-]+-+END CERTIFICATE-----", text)
            )
    if not found:
        return {}
    content = b"\n".join([*sorted(found), b""])
    bundle = folder / f"{sha256(content).hexdigest()[:16]}.pem"
    if not bundle.exists() or bundle.read_bytes() != content:
        draft = bundle.with_suffix(f".{os.urandom(4).hex()}")
        draft.write_bytes(content)
        draft.replace(bundle)
    return {"SSL_CERT_FILE": str(bundle)}


def _conda_setting(key: str) -> list[str]:
    """Return the words of a setting, of which a mapping's keys end with a colon.

    The host has no parser for YAML, but the settings that we need hold only names and URLs.
    """
    for prefix in "MAMBA", "CONDA":
        if value := os.environ.get(f"{prefix}_{key.upper()}"):
            return value.replace(",", " ").split()
    for file in reversed(_files_of_conda()):
        with suppress(OSError):
            text = re.sub(r"(?m)(^|[ \t])#.*|['\"]", "", file.read_text("utf-8", "replace"))
            if section := re.search(rf"(?ms)^{key} *:(.*?)(?=^\w|\Z)", text):
                words = re.findall(r"[^\s,{}\[\]]+", os.path.expandvars(section[1]))
                return [word for word in words if word != "-"]
    return []


def _conda_entry(key: str, name: str) -> str:
    """Return the first value that the mapping `key` has for `name`, or ""."""
    words = _conda_setting(key)
    return dict(zip(words, words[1:])).get(f"{name}:", "")


def _files_of_conda() -> list[Path]:
    """Return conda's files of settings.  Later ones outrank earlier ones."""
    files: list[Path] = []
    for folder in map(_expanded, _CONDA_FOLDERS):
        files += folder / ".condarc", folder / "condarc"
        with suppress(OSError):
            files += sorted(folder.glob("condarc.d/*.y*ml"))
    return [*files, *map(_expanded, ("~/.condarc", "~/.mambarc", "$CONDARC", "$MAMBARC"))]


def _expanded(path: str) -> Path:
    return Path(os.path.expanduser(os.path.expandvars(path)))
