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
_DEFAULT_IN_A_FILE = r"(?m)^\s*((default|no-index) *= *true|index-url *=)"


def for_uv(uv: str, folder: Path, flags: str, options: str = "") -> dict[str, str]:
    """Return all variables with which `uv` looks where pip would, unless it has its own settings.

    `folder` is that of our installers.  `options` is a text with the user's own options.
    """
    pip = choice.settings_of_pip()
    configured = choice.configured(flags)
    is_ours = folder in Path(uv).parents
    env = dict(os.environ)
    if is_ours or "cert" in pip:
        env.update(_certificates(folder, pip.get("cert", "")))
    if is_ours and not os.path.isdir(os.path.expanduser("~/.local/share/uv/python")):
        env.setdefault("UV_PYTHON_INSTALL_DIR", str(folder / "python"))
    if is_ours or configured != "uv":
        connection = {
            "UV_INSECURE_HOST": " ".join(pip.get("trusted-host", "").split()),
            "SSL_CLIENT_CERT": os.path.expanduser(pip.get("client-cert", "")),
            "HTTP_PROXY": pip.get("proxy", ""),
            "HTTPS_PROXY": pip.get("proxy", ""),
        }
        env.update(_not_yet_set(connection))
    above = Path.cwd(), *Path.cwd().parents
    project = [f"{place}/{name}" for place in above for name in ("uv.toml", "pyproject.toml")]
    if configured != "pip" or choice.names_a_source(project, _DEFAULT_IN_A_FILE):
        return env
    env = {name: text for name, text in env.items() if not re.fullmatch(choice.UV_SOURCE, name)}
    sources = _sources(pip, folder, options)
    if choice.names_a_source(project) or re.search(r"--index[\s=]", options):
        sources.pop("UV_INDEX_STRATEGY", None)  # Who names an index for uv counts on its priority.
    elif choice.names_a_source(choice.files_of_uv()):
        env["UV_CONFIG_FILE"] = os.devnull
    return {**{name: text for name, text in sources.items() if text}, **env}


def _sources(pip: dict[str, str], folder: Path, options: str) -> dict[str, str]:
    """Return pip's sources in uv's older variables, which rank below a project's indexes."""
    links = map(os.path.expanduser, pip.get("find-links", "").split())
    sources = {
        # A missing folder is a warning for pip, and an error for uv.
        "UV_FIND_LINKS": ",".join(link for link in links if "://" in link or os.path.exists(link)),
        "UV_BUILD_CONSTRAINT": " ".join(pip.get("constraint", "").split()),
    }
    if pip.get("no-index", "").lower() in _YES:
        (folder / "no-index").mkdir(exist_ok=True)  # uv has no variable for that option.
        return {**sources, "UV_INDEX_URL": (folder.absolute() / "no-index").as_uri()}
    if not re.search(r"(?m)^ *(-i|--index-url|--no-index)", options):  # It replaces all others.
        sources["UV_INDEX_URL"] = pip.get("index-url", "").strip()
        sources["UV_EXTRA_INDEX_URL"] = " ".join(pip.get("extra-index-url", "").split())
    if sources.get("UV_EXTRA_INDEX_URL") or re.search(r"(?m)^ *--extra-index-url", options):
        # As pip does.  uv would prefer the extra index, which may be the public one.
        sources["UV_INDEX_STRATEGY"] = "unsafe-best-match"
    return sources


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
