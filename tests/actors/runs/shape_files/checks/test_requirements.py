"""The key `requirements`: which files it takes, what it refuses, and what an edit changes."""

import base64
import shutil
import zlib

import msgspec
import pytest

from cluster_reconciler import Group, ShapeFileError, load_shape
from cluster_reconciler.actors.results.records.groups import portable_command_digest
from cluster_reconciler.executors.node.environments.installer import run_installer
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.pip_uv import _uv_sync_options
from cluster_reconciler.executors.sources import requirements
from tests.kits.wheels import wheel, write_requirements


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    write_requirements(tmp_path / "project")
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def group(file="requirements.txt", **keys):
    return Group("w", command="python train.py", restart="never", requirements=file, **keys)


def sent(path):
    data = zlib.decompress(base64.b64decode(requirements.pack_requirements(str(path)).data))
    return msgspec.json.decode(data, type=dict[str, bytes])


def test_relative_paths_are_sent_along_and_others_are_left_to_the_host(project):
    own = wheel(project / "dist", "own").name
    (project / "needs").mkdir()
    (project / "needs/base set.txt").write_text("-r gpu.txt\n--find-links=wheels  # ours\n")
    of_the_host = (
        "-f /shared/wheels\na @ git+https://${TOKEN}@example.org/a\nb[c]>=1; os_name<'z'\n"
    )
    (project / "needs/gpu.txt").write_text(f'-r "base set.txt"\ndist/{own}[fast]\n{of_the_host}')

    files = sent(project / "needs/gpu.txt")

    assert files["gpu.txt"].decode() == (
        f"-r ./1-base_set.txt\n./packages-3/{own}[fast]\n{of_the_host}"
    )
    assert files["1-base_set.txt"] == b"-r ./gpu.txt\n--find-links=./packages-2\n"
    assert {f"packages-3/{own}", "packages-2/tiny-1.0-py3-none-any.whl"} < files.keys()


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("-e .", 'add copy = "."'),
        ("mine @ file://{project}", 'add copy = "."'),
        (".[train]", 'add copy = "."'),
        ("-r absent.txt", "absent.txt cannot be read"),
        ("-r wheels", "is not a file"),
        ("./large.whl", "give --find-links their absolute path"),
    ],
)
def test_a_file_from_which_no_shared_environment_can_be_built_is_refused(project, line, advice):
    with open(project / "large.whl", "wb") as file:
        file.truncate(10**10)
    (project / "requirements.txt").write_text(line.format(project=project))

    with pytest.raises(ShapeFileError, match=advice):
        group()


def test_a_project_needs_dependencies_or_a_lock_without_wheels_from_outside(project):
    (project / "pyproject.toml").touch()
    with pytest.raises(ShapeFileError, match="no list `dependencies`"):
        group("pyproject.toml")

    (project / "uv.lock").write_text('source = { path = "../lib.whl" }\n')
    with pytest.raises(ShapeFileError, match=r"takes a package from \.\./lib"):
        group("pyproject.toml")


def test_docker_refuses_the_key():
    with pytest.raises(ShapeFileError, match="the image is the environment"):
        group(provider="docker", image="python:3.12")


def test_a_new_wheel_changes_the_work_but_a_moved_project_does_not(project):
    first = portable_command_digest(group())
    moved = shutil.copytree(project, project.with_name("moved"))
    wheel(project / "wheels", "tiny", "3.0")

    assert (
        portable_command_digest(group(moved / "requirements.txt"))
        == first
        != portable_command_digest(group())
    )


def test_a_group_takes_the_default_of_its_provider_unless_it_says_otherwise(project):
    (project / "cluster.toml").write_text(
        '[providers.process]\nrequirements = "requirements.txt"\n'
        '[groups.a]\ncommand = "true"\n[groups.b]\ncommand = "true"\nrequirements = ""\n'
    )

    a, b = load_shape("cluster.toml").shape.groups

    assert a.boot.lifecycle.requirements == str(project / "requirements.txt")
    assert b.boot.lifecycle is None


def test_a_file_from_windows_keeps_the_line_after_a_comment_that_ends_in_a_backslash(project):
    text = "\ufeff# from C:\\\r\ntiny==1.0 \\\r\n  --hash=sha256:0\r\n"
    (project / "windows.txt").write_bytes(text.encode())

    assert sent(project / "windows.txt") == {"windows.txt": b"\ntiny==1.0   --hash=sha256:0\n"}


@pytest.mark.parametrize(
    ("login", "hidden"),
    [
        ("me@example.org:pa$$word", ("pa$$word",)),
        ("token_0123456789abcdef", ("token_0123456789abcdef",)),
        ("git", ()),
        ("me:${A_LONG_NAME_OF_A_TOKEN}", ()),
    ],
)
def test_the_secret_of_a_login_is_hidden_in_the_output(project, login, hidden):
    (project / "requirements.txt").write_text(f"-i https://{login}@example.org/simple\n")

    assert requirements.pack_requirements("requirements.txt").passwords == hidden


def test_a_token_in_the_query_of_a_url_is_hidden_in_the_output(project):
    (project / "requirements.txt").write_text("a @ http://example.org/a.whl?v=1&token=s%2Bt#x=y\n")

    assert requirements.pack_requirements("requirements.txt").passwords == ("s%2Bt", "s+t")


def test_the_value_of_an_option_of_a_package_is_not_taken_for_find_links(project):
    (project / "requirements.txt").write_text("a --global-option -fno-x\n--no-index -f wheels\n")

    found = sent(project / "requirements.txt")["requirements.txt"]

    assert found == b"a --global-option -fno-x\n--no-index -f ./packages-1\n"


def test_each_folder_of_a_line_with_several_find_links_is_sent(project):
    own = wheel(project / "dist", "own").name
    (project / "requirements.txt").write_text("-f wheels -f /shared --find-links=dist\n")

    files = sent(project / "requirements.txt")

    assert files["requirements.txt"] == b"-f ./packages-2 -f /shared --find-links=./packages-1\n"
    assert {f"packages-1/{own}", "packages-2/tiny-1.0-py3-none-any.whl"} < files.keys()


@pytest.mark.process
def test_the_error_of_pip_leaves_out_the_versions_that_it_has_ignored(capfd):
    said = "ERROR: Ignored the following yanked versions: 1.0", "ERROR: No matching distribution"

    with pytest.raises(BuildFailed, match=f"^{said[1]}$"):
        run_installer("sh", "-c", 'printf "%s\\n" "$@"; exit 1', "pip", *said)

    assert capfd.readouterr().out.splitlines() == [*said]


def test_a_package_of_the_host_stands_in_only_for_the_one_release_that_is_locked(project):
    locked = [
        ("torch", "2.5", "registry"),
        ("torch", "2.5+cu124", "registry"),
        ("numpy", "1.26", "registry"),
        ("numpy", "2.1", "registry"),
        ("forked", "1", "git"),
    ]
    entry = '[[package]]\nname = "{}"\nversion = "{}"\nsource = {{ {} = "x" }}\n'
    (project / "uv.lock").write_text("".join(entry.format(*package) for package in locked))
    (project / "pyproject.toml").touch()

    options = _uv_sync_options({"torch": "2.5+cu124", "numpy": "1.26", "forked": "1"})

    assert options == ["--frozen", "--no-install-package", "torch"]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
@pytest.mark.parametrize(
    ("main", "other"),
    [
        ("requirements.txt", "requirements.txt"),
        ("requirements.txt", "more.txt"),
        ("environment.yml", "environment.yml"),
        ("pyproject.toml", "pyproject.toml"),
    ],
)
def test_a_file_in_another_encoding_is_refused_without_being_quoted(project, main, other, encoding):
    (project / main).write_text("-r more.txt\n")
    (project / other).write_text("-i https://me:hunter2@example.org  # café\n", encoding)

    with pytest.raises(ShapeFileError) as raised:
        group(main)

    assert f"{other} is not UTF-8 text; save the file as UTF-8" in str(raised.value)
    assert "hunter2" not in str(raised.value)
