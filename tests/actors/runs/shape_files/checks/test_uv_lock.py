"""A lock that no longer fits its project is refused, and one that fits never is."""

import subprocess

import pytest

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.actors.runs.shape_files.checks.uv_lock import outdated_packages
from tests.kits.wheels import UV, wheel

PROJECT = """
[project]
name = "My_Lab"
version = "1"
requires-python = ">=3.9"
dependencies = ["Tiny_One[Fast] (<2, >=1.0.0)", "old; python_version <= '3.10'", "own"]
optional-dependencies = { Plots = ["plot==1"], all = ["my-lab[plots]"] }
[dependency-groups]
Lint = ["lint>=1; platform_system == 'Linux'", "never; python_version < '3'"]
dev = [{ include-group = "lint" }]
[tool.uv]
no-index = true
find-links = ["wheels"]
constraint-dependencies = ["limited<3"]
sources.own = { path = "./wheels/own-1.0-py3-none-any.whl" }
"""


@pytest.fixture(scope="module")
def locked(tmp_path_factory):
    folder = tmp_path_factory.mktemp("locked")
    wheel(folder / "wheels", "tiny_one", needs=["limited"])
    for name in "limited", "old", "own", "plot", "lint":
        wheel(folder / "wheels", name)
    (folder / "pyproject.toml").write_text(PROJECT)
    subprocess.run([UV, "lock", "-q", "--offline", "--no-cache"], cwd=folder, check=True)
    return folder


@pytest.mark.process
@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        ("", "", ()),
        ("Tiny_One[Fast] (<2, >=1.0.0)", "tiny.one[fast]>=1,<2", ()),
        ("<= '3.10'", "< '3.11'", ()),
        ("\ndependencies =", '\ndynamic = ["dependencies"]\n#', ()),
        ("<2", "<3", ()),
        (">=1.0.0", ">1", ("tiny-one",)),
        ("[Fast]", "[slow]", ("tiny-one",)),
        ("'3.10'", "'3.9'", ()),
        ('"own"', '"own", "limited>=1"', ()),
        ('"own"', '"own", "limited>=2"', ("limited",)),
        ('"own"', '"own", "absent"', ("absent",)),
        ('"own"', '"own", "lint"', ("lint",)),
        ("sources.own", "#", ("own",)),
        ("plot==1", "plot>=1", ()),
        ("lint>=1", "lint>=0.5", ()),
        ("lint>=1", "lint>=2", ("lint",)),
        ("no-index = true", 'override-dependencies = ["limited==1"]', ()),
        ("no-index = true", 'override-dependencies = ["limited==2"]', ("limited",)),
        ("no-index = true", 'override-dependencies = ["limited[gpu]"]', ("limited",)),
        ("[Fast]", "", ()),
        ("'3.10'", "'3.11'", ("old",)),
        (', "own"', "", ()),
        ('"own"', '"own", "plot==1"', ("plot",)),
        ("own-1.0", "own-2.0", ("own",)),
        ("plot==1", "plot==2", ("plot",)),
        ('{ include-group = "lint" }', "", ()),
        ("limited<3", "limited<2", ()),
        ("limited<3", "limited<1", ("limited",)),
    ],
)
def test_only_an_edit_that_the_lock_does_not_meet_outdates_it(locked, old, new, names):
    assert outdated_packages(PROJECT.replace(old, new), (locked / "uv.lock").read_text()) == names


@pytest.mark.process
def test_with_a_dynamic_version_an_edited_pin_is_refused_unless_the_lock_meets_it(locked):
    dynamic = PROJECT.replace('version = "1"', 'dynamic = ["version"]')
    (locked / "pyproject.toml").write_text(dynamic.replace(">=1.0.0", ">=0.9"))
    assert Group("w", command="true", requirements=locked / "pyproject.toml")

    (locked / "pyproject.toml").write_text(dynamic.replace(">=1.0.0", ">=1.1"))
    with pytest.raises(ShapeFileError, match=r"in tiny-one.*run `uv lock`"):
        Group("w", command="true", requirements=locked / "pyproject.toml")


@pytest.mark.parametrize(
    ("line", "settings", "entry"),
    [
        ("a @ git+https://h/a.git@ONE", "", 'git = "https://h/a.git?rev=ONE"'),
        ("a>1", 'sources.a = { git = "https://h/a", tag = "ONE" }', 'git = "https://h/a?tag=ONE"'),
        (
            "a",
            'sources.a.index = "gpu"\nindex = [{ name = "gpu", url = "https://h/ONE/" }]',
            'index = "https://h/ONE"',
        ),
    ],
)
def test_another_revision_or_index_outdates_the_lock(line, settings, entry):
    project = f'project.dependencies = ["{line}"]\n[tool.uv]\n{settings}'
    lock = (
        'requires-python = ">=3.9"\n[[package]]\nname = "lab"\nsource = { virtual = "." }\n'
        'dependencies = [{ name = "a" }]\n'
        f'[package.metadata]\nrequires-dist = [{{ name = "a", {entry} }}]\n'
        '[[package]]\nname = "a"\nversion = "2"'
    )

    assert outdated_packages(project, lock) == ()
    assert outdated_packages(project.replace("ONE", "TWO"), lock) == ("a",)


@pytest.mark.parametrize(
    ("line", "names"), [("a>=1", ()), ("a>=2", ("a",)), ("a>=2; python_version >= '3.11'", ())]
)
def test_a_lock_with_a_version_for_each_python_is_judged_for_each(line, names):
    lock = """requires-python = ">=3.9"
[[package]]
name = "lab"
source = { virtual = "." }
dependencies = [
    { name = "a", version = "1", marker = "python_full_version < '3.11'" },
    { name = "a", version = "2", marker = "python_full_version >= '3.11'" },
]
metadata.requires-dist = [{ name = "a" }]
"""
    lock += "".join(f'[[package]]\nname = "a"\nversion = "{number}"\n' for number in (1, 2))

    assert outdated_packages(f'project.dependencies = ["{line}"]', lock) == names


PLAIN = 'project.dependencies = ["a"]\n'
SOURCE = 'tool.uv.sources.a.path = "../a"\n'
OLD_LOCK = (
    'requires-python = ">=3.9"\n[[package]]\nname = "lab"\nsource = { virtual = "." }\n'
    '[package.metadata]\nrequires-dist = [{ name = "a" }]'
)


@pytest.mark.parametrize(
    ("project", "head", "names"),
    [
        (f'{PLAIN}dependency-groups.dev = ["b"]', "", None),
        (f'{PLAIN}dependency-groups.dev = ["b"]', "revision = 1\n", ("b",)),
        (f'{PLAIN}{SOURCE}project.dynamic = ["version"]', "", None),
        ('tool.uv.dependency-metadata = [{ name = "lab", requires-dist = ["a"] }]', "", None),
        ("""project.dependencies = ["a; python_version in '3.9,3.10'"]""", "", ()),
    ],
)
def test_a_difference_that_uv_may_have_made_itself_is_not_certain(project, head, names):
    assert outdated_packages(project, head + OLD_LOCK) == names


def test_a_lock_without_the_projects_sources_is_accepted_if_uv_is_set_to_ignore_them(tmp_path):
    project = tmp_path / "pyproject.toml"
    project.write_text(PLAIN + SOURCE)
    (tmp_path / "uv.lock").write_text(OLD_LOCK)
    with pytest.raises(ShapeFileError, match="UV_NO_SOURCES"):
        Group("w", command="true", requirements=project)

    assert Group("w", command="true", requirements=project, env={"UV_NO_SOURCES": "1"})

    (tmp_path / "uv.toml").write_text("no-sources = true")
    assert Group("w", command="true", requirements=project)


def test_a_lock_that_an_override_has_left_without_a_package_is_outdated_once_that_is_wanted():
    head = """manifest.overrides = [{ name = "b", marker = "sys_platform == 'never'" }]\n"""
    project = f'{PLAIN}tool.uv.override-dependencies = ["b>=1"]'

    assert outdated_packages(project, head + OLD_LOCK) == ("b",)
