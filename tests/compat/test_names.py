"""The present code has the names that the last release's manual shows.

Each function in `KINDS` maps the names of its kind to whether the code still has them.
"""

import json
import os
import re
import subprocess
import sys
import tomllib
from functools import cache
from pkgutil import resolve_name

import pytest

from tests.compat import interface, manual
from tests.compat.breaks import BREAKS, EXCUSED, MOVED
from tests.kits.documents import HERE, anchor_of, read
from tests.kits.releases import LAST_VERSION, released_build
from tests.project.lifecycle_documents import DRAWN, json_fields

pytestmark = [pytest.mark.process, pytest.mark.real_start]

PACKAGES = "actors", "decider", "executors", "messages"
BLOCK = re.compile(r"(?ms)^```(\w+)\n(.*?)^```$")
NO_MODULES = {"cluster_reconciler.providers"}
"""The group of entry points under which plug-ins register."""


def python_in(path, text):
    """Return an example's text, or the inline code and the blocks of Python on a page."""
    if path.endswith(".py"):
        return text
    blocks = [block for language, block in BLOCK.findall(text) if language in ("py", "python")]
    return "\n".join([*blocks, *manual.code_in(BLOCK.sub("", text))])


def import_paths(code):
    """Return the paths of the modules and the imported names in some code."""
    paths = {"cluster_reconciler", *re.findall(r"\bcluster_reconciler(?:\.[a-z]\w*)+", code)}
    for short in re.findall(rf"(?m)^((?:{'|'.join(PACKAGES)})(?:[./]\w+)*?)(?:\.py)?$", code):
        paths.add(f"cluster_reconciler.{short.replace('/', '.')}")
    for module, names in re.findall(r"from (cluster_reconciler\S*) import (\([^)]+|.+)", code):
        paths.update(f"{module}:{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))
    return paths - NO_MODULES


def present_parts(path):
    try:
        return interface.parts(resolve_name(path))
    except ImportError, AttributeError:
        return {}


@cache
def released_interface():
    codes = (python_in(path, text) for path, text in manual.pages().items())
    command = sys.executable, interface.__file__, *set().union(*map(import_paths, codes))
    variables = os.environ | {"PYTHONPATH": str(released_build())}
    return json.loads(subprocess.check_output(command, env=variables))


def python():
    """A name counts as shown if one page has both it and its module, and a member or argument if
    one page has both it and that name."""
    pages = []
    for path, text in manual.pages().items():
        code = python_in(path, text)
        pages.append({*re.findall(r"\w+", code), *re.findall(r"\w+\(", code), *import_paths(code)})

    def is_shown(*words):
        return any(page.issuperset(words) for page in pages)

    found = {}
    for path, parts in released_interface()["python"].items():
        module, name = path.split(":")
        if is_shown(module, name) or is_shown(f"{module}.{name}"):
            present = present_parts(f"{MOVED.get(module, module)}:{name}")
            shown = (label for label, words in parts.items() if is_shown(name, *words))
            found |= {path + label: label in present for label in shown}
    return found


def options():
    """An option counts as shown if the page on the command line has it for any subcommand."""
    shown, present, found = re.findall(r"[\w-]+", manual.reference("cli")), interface.options(), {}
    for verb, released in released_interface()["options"].items():
        if verb in shown:
            found[f"subcommand {verb}"] = verb in present
            for option in set(released).intersection(shown):
                found[f"option {verb} {option}"] = option in present.get(verb, ())
    return found


def names_in_tables(part):
    """Return the first column, the choices of each key, and the code between the tables."""
    names = manual.listed(part, "[^|]+") | set(manual.code_in(re.sub(r"(?m)^\|.*", "", part)))
    for key, kind, *_ in manual.rows(part, "key"):
        names.update(f"{key.strip(' `')} = {choice}" for choice in manual.code_in(kind))
    return names


def keys_codes_and_metrics():
    """The manual's tables of these are generated, so the present code draws each of them again."""
    draw = {marker: function for parts in DRAWN.values() for marker, function in parts.items()}
    # Each kind of provider also lists its shared keys and its options.
    elsewhere = "subcommands", "json fields", "shared keys", "options that need enable"
    found = {}
    for text in manual.pages().values():
        for marker, part in manual.generated_parts(text).items():
            if marker not in elsewhere:
                present = names_in_tables(draw[marker]()) if marker in draw else ()
                found |= {f"{marker}: {name}": name in present for name in names_in_tables(part)}
    return found


def json_keys():
    """The programs of this kit also check each document that they get."""
    released = manual.fields_in(manual.generated_parts(manual.reference("json"))["json fields"])
    present = manual.fields_in(json_fields())
    return {
        f"{name}.{field}": field in present.get(name, ())
        for name, fields in released.items()
        for field in fields
    }


def words_of_code(sources):
    """Return the words in some Python files, outside their comments and docstrings."""
    return set(
        re.findall(r"\w+", re.sub(r'(?ms)^ *""".*?"""|(?:^| )# [^\n]*', "", "".join(sources)))
    )


def variables_and_other_codes():
    """The code has no list of these, so each must at least still be one of its words."""
    headers = "variable", "field", "column", "state", "reason", "event", "verdict", "label"
    shown = set()
    for text in manual.pages().values():
        shown.update(manual.listed(text, *headers), re.findall(r"CLUSTER_RECONCILER_\w+", text))
    released = words_of_code(manual.released_files(*PACKAGES).values())
    present = words_of_code(read(file) for part in PACKAGES for file in (HERE / part).rglob("*.py"))
    return {f"word {word}": word in present for word in shown & released}


def extras():
    present = tomllib.loads(read("pyproject.toml"))["project"]["optional-dependencies"]
    shown = manual.listed(manual.pages()["docs/installation.md"], "extra")
    return {f"extra {name}": name in present for name in shown}


KINDS = {
    cache(python): "cluster_reconciler:Cluster.start(providers)",
    cache(options): "option up --resume",
    cache(keys_codes_and_metrics): 'keys of a group: restart = "never"',
    cache(json_keys): "NodeView.exit_code",
    cache(variables_and_other_codes): "word CLUSTER_RECONCILER_SLOT",
    cache(extras): "extra docker",
}
"""Each has one name that it must find, or else it no longer understands the manual."""


def lost(kind):
    return {name for name, is_kept in kind().items() if not is_kept}


@pytest.mark.parametrize("kind", KINDS)
def test_no_name_is_lost_without_an_upgrade_step(kind):
    assert KINDS[kind] in kind()
    assert sorted(lost(kind) - EXCUSED) == [], "restore these, or add a break to breaks.py"


def test_each_excused_name_is_really_lost():
    assert EXCUSED - set().union(*map(lost, KINDS)) == set()


def test_each_break_links_to_an_upgrade_step_from_the_last_release():
    sections = re.split(r"(?m)^(?=## )", read("docs/upgrading.md"))
    steps = "".join(each for each in sections if each.startswith(f"## From {LAST_VERSION}\n"))
    links = {f"docs/upgrading.md#{anchor_of(each)}" for each in re.findall(r"(?m)^#+ (.+)", steps)}

    assert [each.what for each in BREAKS if each.step not in links] == []
