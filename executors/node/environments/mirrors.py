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


def uv_env_from_pip_settings(
    uv: str, folder: Path, flags: str, options: str = ""
) -> dict[str, str]:
    """Return the environment variables that make `uv` use pip's package indexes, proxy and
    certificates, unless uv has settings of its own.

    `folder` holds the automatically installed tools.  `options` is the text of the user's options.
    """
    pip = choice.read_pip_settings()
    configured = choice.configured_installer(flags)
    is_ours = folder in Path(uv).parents
    env = dict(os.environ)
    if is_ours or "cert" in pip:
        env.update(_write_certificate_bundle(folder, pip.get("cert", "")))
    if is_ours and not os.path.isdir(os.path.expanduser("~/.local/share/uv/python")):
        env.setdefault("UV_PYTHON_INSTALL_DIR", str(folder / "python"))
    if is_ours or configured != "uv":
        connection = {
            "UV_INSECURE_HOST": " ".join(pip.get("trusted-host", "").split()),
            "SSL_CLIENT_CERT": os.path.expanduser(pip.get("client-cert", "")),
            "HTTP_PROXY": pip.get("proxy", ""),
            "HTTPS_PROXY": pip.get("proxy", ""),
        }
        env.update(_only_unset_variables(connection))
    above = Path.cwd(), *Path.cwd().parents
    project = [f"{place}/{name}" for place in above for name in ("uv.toml", "pyproject.toml")]
    if configured != "pip" or choice.configures_package_source(project, _DEFAULT_IN_A_FILE):
        return env
    env = {name: text for name, text in env.items() if not re.fullmatch(choice.UV_SOURCE, name)}
    sources = _uv_index_variables(pip, folder, options)
    if choice.configures_package_source(project) or re.search(r"--index[\s=]", options):
        # Keep uv's default strategy for choosing among indexes, since a user who names an index for
        # uv expects it.
        sources.pop("UV_INDEX_STRATEGY", None)
    elif choice.configures_package_source(choice.uv_config_files()):
        env["UV_CONFIG_FILE"] = os.devnull
    return {**{name: text for name, text in sources.items() if text}, **env}


def _uv_index_variables(pip: dict[str, str], folder: Path, options: str) -> dict[str, str]:
    """Translate pip's index settings into environment variables for uv.

    The older variables, such as UV_INDEX_URL, are used because a project's own indexes override
    them.
    """
    links = map(os.path.expanduser, pip.get("find-links", "").split())
    sources = {
        # Drop folders that do not exist, because uv fails on them while pip only warns.
        "UV_FIND_LINKS": ",".join(link for link in links if "://" in link or os.path.exists(link)),
        "UV_BUILD_CONSTRAINT": " ".join(pip.get("constraint", "").split()),
    }
    if pip.get("no-index", "").lower() in _YES:
        # uv has no variable for `--no-index`, so use an empty folder as the index.
        (folder / "no-index").mkdir(exist_ok=True)
        return {**sources, "UV_INDEX_URL": (folder.absolute() / "no-index").as_uri()}
    # Pass on pip's configured indexes, unless the user's options replace them.
    if not re.search(r"(?m)^ *(-i|--index-url|--no-index)", options):
        sources["UV_INDEX_URL"] = pip.get("index-url", "").strip()
        sources["UV_EXTRA_INDEX_URL"] = " ".join(pip.get("extra-index-url", "").split())
    if sources.get("UV_EXTRA_INDEX_URL") or re.search(r"(?m)^ *--extra-index-url", options):
        # Make uv pick the best version from all indexes, as pip does.  By default, uv would take a
        # package from a public extra index even if a private main index has a newer version.
        sources["UV_INDEX_STRATEGY"] = "unsafe-best-match"
    return sources


def micromamba_variables(folder: Path, root: Path) -> dict[str, str]:
    """Return the environment variables that give micromamba and the rattler library conda's
    channel, proxy and certificate settings.

    Micromamba reads conda's configuration files, but few of its variables.  Rattler reads neither.
    Certificates are written to `folder`, and packages are cached in `root`.
    """
    pip = choice.read_pip_settings()
    verify = "".join(_conda_setting("ssl_verify"))
    certificates = _write_certificate_bundle(folder, pip.get("cert", ""), verify)
    if not verify or verify.lower() in (*_YES, "truststore"):
        verify = certificates.get("SSL_CERT_FILE", "")
    variables = {
        "MAMBA_ROOT_PREFIX": str(root),
        "CONDA_PKGS_DIRS": "" if _conda_setting("pkgs_dirs") else f"{root}/pkgs",
        "MAMBA_CHANNEL_ALIAS": os.environ.get("CONDA_CHANNEL_ALIAS", ""),
        "MAMBA_SSL_VERIFY": os.path.expanduser(verify) if "/" in verify else verify.lower(),
    }
    for scheme in "http", "https":
        variables[f"{scheme}_proxy"] = _conda_mapping_value("proxy_servers", scheme) or pip.get(
            "proxy", ""
        )
    return {**_only_unset_variables(variables), **certificates}


def conda_forge_channel(channels: list[str]) -> str:
    """Return the URL of a configured mirror of conda-forge, or else "conda-forge".

    `channels` are the channels listed in the user's conda environment file.
    """
    name = "conda-forge"
    for channel in (*map(os.path.expandvars, channels), *_conda_setting("channels")):
        if channel.rstrip("/").endswith(f"/{name}"):
            return channel
    for key in "mirrored_channels", "custom_multichannels":
        if url := _conda_mapping_value(key, name):
            return url
    if base := _conda_mapping_value("custom_channels", name) or "".join(
        _conda_setting("channel_alias")
    ):
        return f"{base.rstrip('/')}/{name}"
    return name


def _only_unset_variables(variables: dict[str, str]) -> dict[str, str]:
    """Return the non-empty `variables` that have no value in this process's environment yet.  Names
    are compared without regard to case.
    """
    present = {name.upper() for name, value in os.environ.items() if value}
    return {name: text for name, text in variables.items() if text and name.upper() not in present}


def _write_certificate_bundle(folder: Path, *named: str) -> dict[str, str]:
    """Combine the CA certificates of the system, of pip and of the `named` files into one file in
    `folder`.  Return the SSL_CERT_FILE variable that points to it.

    All are needed, because that variable replaces an installer's default certificates.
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
    """Return the value of a conda setting as a list of words.

    For example, the YAML mapping `{http: URL}` gives `["http:", "URL"]`.

    The host has no parser for YAML, but the settings that we need hold only names and URLs.
    """
    for prefix in "MAMBA", "CONDA":
        if value := os.environ.get(f"{prefix}_{key.upper()}"):
            return value.replace(",", " ").split()
    for file in reversed(_conda_config_files()):
        with suppress(OSError):
            text = re.sub(r"(?m)(^|[ \t])#.*|['\"]", "", file.read_text("utf-8", "replace"))
            if section := re.search(rf"(?ms)^{key} *:(.*?)(?=^\w|\Z)", text):
                words = re.findall(r"[^\s,{}\[\]]+", os.path.expandvars(section[1]))
                return [word for word in words if word != "-"]
    return []


def _conda_mapping_value(key: str, name: str) -> str:
    """Look up `name` in the conda setting `key`, such as "https" in "proxy_servers".  Return the
    first value, or "".
    """
    words = _conda_setting(key)
    return dict(zip(words, words[1:])).get(f"{name}:", "")


def _conda_config_files() -> list[Path]:
    """Return conda's files of settings.  Later ones outrank earlier ones."""
    files: list[Path] = []
    for folder in map(_expand_path, _CONDA_FOLDERS):
        files += folder / ".condarc", folder / "condarc"
        with suppress(OSError):
            files += sorted(folder.glob("condarc.d/*.y*ml"))
    return [*files, *map(_expand_path, ("~/.condarc", "~/.mambarc", "$CONDARC", "$MAMBARC"))]


def _expand_path(path: str) -> Path:
    return Path(os.path.expanduser(os.path.expandvars(path)))
