"""Parses conda's `environment.yml`."""

import re

import yaml
from msgspec import Struct

_LIST_THEM = "list the packages below `dependencies:`, each on a line such as `- python=3.12`"


class InvalidCondaFile(Exception):
    """Raised with a cause and a remedy."""


class CondaFile(Struct, frozen=True):
    """What an `environment.yml` asks for.  Its `name` and `prefix` are ignored."""

    channels: list[str]
    dependencies: list[str]
    pip: list[str]
    """The lines of a requirements file."""
    variables: dict[str, str]


def parse(text: str) -> CondaFile:
    """Parse and check the text of an `environment.yml`.  Raises InvalidCondaFile."""
    sections = _mapping(_tree(text), "the file", _LIST_THEM)
    if "pip" in sections:  # Conda would leave these packages out.
        raise _invalid(sections["pip"], "`pip` is outside `dependencies`", "write `- pip:` there")
    dependencies: list[str] = []
    pip: list[str] = []
    for item in _items(sections.get("dependencies"), "dependencies"):
        if not isinstance(item, yaml.MappingNode):
            dependencies.append(_package(item))
            continue
        for key, value in _mapping(item, "this", _LIST_THEM).items():
            if key == "pip":
                pip += map(_text, _items(value, "pip"))
            elif re.fullmatch(r"sel\((linux|osx|unix|win)\)", key):
                dependencies.append(f"{key}: {_package(value)}")
            else:
                raise _invalid(item, "only `pip` may have a colon in `dependencies`", _LIST_THEM)
    if not dependencies and not pip:
        raise InvalidCondaFile("it has no `dependencies`", _LIST_THEM)
    channels = [*map(_channel, _items(sections.get("channels"), "channels"))]
    return CondaFile(channels, dependencies, pip, _variables(sections.get("variables")))


def _tree(text: str) -> yaml.Node | None:
    """Return YAML's nodes, which know their lines, and keep a value such as 3.10 as text."""
    try:
        tree: yaml.Node | None = yaml.compose(text, yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        # The error's own text quotes the line, which may hold a token.
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        cause = f"line {line} is not valid YAML: {error.problem}"
        raise InvalidCondaFile(cause, "correct it, and indent with spaces") from None
    except (yaml.YAMLError, RecursionError):
        raise InvalidCondaFile("it is not valid YAML", "save it as plain text in UTF-8") from None
    return tree


def _invalid(node: yaml.Node, cause: str, remedy: str) -> InvalidCondaFile:
    return InvalidCondaFile(f"in line {node.start_mark.line + 1}, {cause}", remedy)


def _is_null(node: yaml.Node) -> bool:
    return node.tag == "tag:yaml.org,2002:null"


def _mapping(node: yaml.Node | None, name: str, remedy: str) -> dict[str, yaml.Node]:
    if node is None or _is_null(node):
        return {}
    if not isinstance(node, yaml.MappingNode):
        raise _invalid(node, f"{name} is not of the form `key: value`", remedy)
    values = {}
    for key, value in node.value:
        if _text(key) in values:
            raise _invalid(key, f"`{key.value}` appears for the second time", "merge the two")
        values[key.value] = value
    return values


def _items(node: yaml.Node | None, name: str) -> list[yaml.Node]:
    if node is None or _is_null(node):
        return []
    if not isinstance(node, yaml.SequenceNode):
        raise _invalid(node, f"`{name}` is not a list", "begin each entry's line with `- `")
    return [item for item in node.value if not _is_null(item)]


def _text(node: yaml.Node) -> str:
    if not isinstance(node, yaml.ScalarNode):
        raise _invalid(node, "a single value is expected", "put it in quotes")
    if re.search("[\0\ud800-\udfff\ufffd]", node.value):
        raise _invalid(node, "a character cannot be read", "save the file in UTF-8")
    return str(node.value)


def _package(node: yaml.Node) -> str:
    package = _text(node).strip()
    # YAML joins a line that is indented too far to the one before it.
    if re.search(r"(^|\s)-|^git\+|^\.|^$", package):
        remedy = "align the entries, and put those for pip below `- pip:`"
        raise _invalid(node, "the entry is not a conda package", remedy)
    return package


def _channel(node: yaml.Node) -> str:
    channel = _text(node).strip()
    if channel.startswith("."):
        remedy = "give its URL, or its absolute path on the hosts"
        raise _invalid(node, f"the channel {channel} is a folder that nodes do not get", remedy)
    return channel


def _variables(node: yaml.Node | None) -> dict[str, str]:
    variables = {}
    for name, value in _mapping(node, "`variables`", "write each as `NAME: value`").items():
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            raise _invalid(value, f"`{name}` cannot name a variable", "use letters, digits and _")
        variables[name] = _text(value)
    return variables
