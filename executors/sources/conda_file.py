"""Parses conda's `environment.yml`."""

import re

import yaml
from msgspec import Struct

from cluster_reconciler.executors.support.file_limits import check_yaml

_LIST_THEM = "list the packages below `dependencies:`, each on a line such as `- python=3.12`"


class InvalidCondaFile(Exception):
    """Raised for an invalid `environment.yml`.  The arguments are the cause and advice."""


class CondaFile(Struct, frozen=True):
    """What an `environment.yml` asks for.  Its `name` and `prefix` are ignored."""

    channels: list[str]
    dependencies: list[str]
    pip: list[str]
    """The lines of a requirements file."""
    variables: dict[str, str]


def parse(text: str) -> CondaFile:
    """Parse and check the text of an `environment.yml`.  Raises InvalidCondaFile or OverLimit."""
    check_yaml(text)
    sections = _parse_mapping(_parse_yaml_nodes(text), "the file", _LIST_THEM)
    # Refuse a top-level `pip` section, whose packages conda would not install.
    if "pip" in sections:
        raise _error_at_line(
            sections["pip"], "`pip` is outside `dependencies`", "write `- pip:` there"
        )
    dependencies: list[str] = []
    pip: list[str] = []
    for item in _parse_list(sections.get("dependencies"), "dependencies"):
        if not isinstance(item, yaml.MappingNode):
            dependencies.append(_parse_package(item))
            continue
        for key, value in _parse_mapping(
            item, "a nested entry of `dependencies`", _LIST_THEM
        ).items():
            if key == "pip":
                pip += map(_parse_scalar, _parse_list(value, "pip"))
            elif re.fullmatch(r"sel\((linux|osx|unix|win)\)", key):
                dependencies.append(f"{key}: {_parse_package(value)}")
            else:
                raise _error_at_line(
                    item,
                    "an entry of the conda file's `dependencies` has an unsupported key "
                    "(only `pip:` can start a nested list)",
                    _LIST_THEM,
                )
    if not dependencies and not pip:
        raise InvalidCondaFile("the conda file has no `dependencies`", _LIST_THEM)
    channels = [*map(_parse_channel, _parse_list(sections.get("channels"), "channels"))]
    return CondaFile(channels, dependencies, pip, _parse_variables(sections.get("variables")))


def _parse_yaml_nodes(text: str) -> yaml.Node | None:
    """Parse YAML into a syntax tree, which keeps line numbers and does not turn 3.10 into 3.1."""
    try:
        tree: yaml.Node | None = yaml.compose(text, yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        # Build our own message, because PyYAML's message quotes the line, which may hold a secret.
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        cause = f"line {line} is not valid YAML: {error.problem}"
        raise InvalidCondaFile(cause, "correct the YAML syntax, and indent with spaces") from None
    except yaml.YAMLError, RecursionError:
        raise InvalidCondaFile(
            "the conda file is not valid YAML", "save the conda file as plain text in UTF-8"
        ) from None
    return tree


def _error_at_line(node: yaml.Node, cause: str, remedy: str) -> InvalidCondaFile:
    return InvalidCondaFile(f"in line {node.start_mark.line + 1}, {cause}", remedy)


def _is_null(node: yaml.Node) -> bool:
    return node.tag == "tag:yaml.org,2002:null"


def _parse_mapping(node: yaml.Node | None, name: str, remedy: str) -> dict[str, yaml.Node]:
    """Return the values of a YAML mapping by key, or {} if it is missing or null.

    Anything else raises InvalidCondaFile, with the section's `name` and the advice `remedy`.
    Duplicate keys are refused too.
    """
    if node is None or _is_null(node):
        return {}
    if not isinstance(node, yaml.MappingNode):
        raise _error_at_line(
            node, f"{name} must be a YAML mapping, with lines of the form `key: value`", remedy
        )
    values = {}
    for key, value in node.value:
        if _parse_scalar(key) in values:
            raise _error_at_line(
                key,
                f"duplicate key `{key.value}` in the conda file",
                "merge the two",
            )
        values[key.value] = value
    return values


def _parse_list(node: yaml.Node | None, name: str) -> list[yaml.Node]:
    if node is None or _is_null(node):
        return []
    if not isinstance(node, yaml.SequenceNode):
        raise _error_at_line(
            node,
            f"`{name}` in the conda file must be a list",
            "write a YAML list, with each entry on a line that begins with `- `",
        )
    return [item for item in node.value if not _is_null(item)]


def _parse_scalar(node: yaml.Node) -> str:
    if not isinstance(node, yaml.ScalarNode):
        raise _error_at_line(
            node,
            "the conda file has a list or mapping where a single value is expected",
            "put the value in quotes, so that YAML reads it as text",
        )
    if re.search("[\0\ud800-\udfff\ufffd]", node.value):
        raise _error_at_line(
            node, "the conda file has a NUL character or invalid Unicode", "save the file in UTF-8"
        )
    return str(node.value)


def _parse_package(node: yaml.Node) -> str:
    package = _parse_scalar(node).strip()
    # Refuse empty entries, and those meant for pip, such as `-e .` or `git+URL`.  Also refuse
    # "numpy - scipy", which is how YAML reads two entries if the second is indented too far.
    if re.search(r"(^|\s)-|^git\+|^\.|^$", package):
        remedy = "align the entries, and put those for pip below `- pip:`"
        raise _error_at_line(node, "an entry of `dependencies` is not a conda package", remedy)
    return package


def _parse_channel(node: yaml.Node) -> str:
    channel = _parse_scalar(node).strip()
    if channel.startswith("."):
        remedy = "give its URL, or its absolute path on the hosts"
        raise _error_at_line(
            node,
            f"the channel {channel} is a local folder, which is not copied to the nodes",
            remedy,
        )
    return channel


def _parse_variables(node: yaml.Node | None) -> dict[str, str]:
    variables = {}
    for name, value in _parse_mapping(node, "`variables`", "write each as `NAME: value`").items():
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            raise _error_at_line(
                value,
                f"`{name}` is not a valid name for an environment variable",
                "use only letters, digits and _ in the variable's name",
            )
        variables[name] = _parse_scalar(value)
    return variables
