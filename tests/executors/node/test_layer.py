"""The builder's side of `install`, with the real pip and uv, and indexes on loopback."""

import json
import os
import shutil
import socket
import sys
import zipfile
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.environments import choice, limits
from cluster_reconciler.executors.node.environments.declared import parse_dependency
from cluster_reconciler.executors.node.environments.pythons import (
    is_in_range,
    poetry_python_constraints,
)
from tests.kits.layer_host import LayerHost, offer_quick_backend, offer_setuptools
from tests.kits.node_python import node_python
from tests.kits.variants import proofs
from tests.kits.wheels import index_of, wheel

pytestmark = pytest.mark.process

PROJECT = '[project]\nname = "{}"\nversion = "1"\nrequires-python = ">=3.8"\ndependencies = {}\n'
SETUP = "from setuptools import *\nsetup(name='lab', version='7', {})"
OLD_METADATA = "Metadata-Version: 2.1\nName: lab\nVersion: 0\n"
ONLY_PIP = {"PIP_PREFER_BINARY": "1"}


@pytest.fixture
def env(tmp_path):
    offer_quick_backend(tmp_path / "index")
    for name in "tiny", "other", "third", "lab":
        wheel(tmp_path / "index" / name, name, "1.0")
        wheel(tmp_path / "index" / name, name, "2.0")
    with index_of(tmp_path) as url, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        yield {
            "UV_DEFAULT_INDEX": f"{url}/index",
            "HTTPS_PROXY": f"http://127.0.0.1:{refusing.getsockname()[1]}",  # No real index.
            "PIP_CONFIG_FILE": os.devnull,
        }


@pytest.fixture
def host(tmp_path, env):
    return LayerHost(tmp_path, env, node_python())


@pytest.fixture
def debian(tmp_path, env):
    """A host with pip and setuptools.  It lacks `ensurepip`, which saves seconds."""
    host = LayerHost(tmp_path, env)
    offer_setuptools(tmp_path / "index")
    (host.site / "debian.pth").write_text("import sys; sys.modules['ensurepip'] = None\n")
    (host.site / "pip").symlink_to(Path(find_spec("pip").origin).parent)
    return host


def with_pip(host):
    host.env |= {"PIP_INDEX_URL": host.env.pop("UV_DEFAULT_INDEX"), **ONLY_PIP}


def test_each_task_runs_its_own_code_over_one_environment_after_one_run_of_the_backend(host):
    host.package(["tiny"])
    first = host.build(version="1.0")
    host.write({"src/lab.py": "def main(): print('edited')"})
    second = host.build(version="1.1")

    assert (first.says("lab"), second.says("lab; tiny")) == ("new", "edited\ntiny 2.0")
    assert second.log.count("installing the package") == 1
    assert len(host.environments()) == 1
    assert (second.report["packages"], second.report["requested"]) == ({"tiny": "2.0"}, ["tiny"])


def test_only_other_dependencies_make_another_environment_whichever_file_has_them(host):
    host.package(["tiny<2,>0", "other"])
    first = host.build()
    host.package(["Other", "tiny (>0, <2)"], toml="[tool.ruff]")
    same = host.build()
    host.package(["tiny"], toml="[tool.ruff]")
    changed = host.build()

    assert first.environment == same.environment != changed.environment
    assert changed.report["packages"] == {"tiny": "2.0"}
    assert str(changed.environment) in (changed.folder / "layer/bin/lab").read_text()


def test_a_dependency_that_was_mistyped_is_forgotten_with_its_correction(host):
    host.package(["tinny"])
    assert "tinny" in host.build().error

    host.package(["tiny"])

    assert host.build().says("tiny") == "tiny 2.0"


def test_extras_may_refer_to_their_own_package_and_to_other_folders(host):
    needs = ['lab[a-b]; extra == "all"', 'part[x]>=5; extra == "a-b"', 'absent; extra == "dev"']
    needs += ['lab[dev]; os_name == "nt" and extra == "all"', 'lab[all]; extra == "a-b"']
    host.package(needs, ["all", "a-b", "dev"])
    of_part = ["lab", "other", "tiny; (extra == 'y' or extra == 'x') and os_name == 'posix'"]
    host.package(of_part, ["x", "y"], name="part", folder="libs/part")

    task = host.build(".[All]", "libs/part")

    assert task.report["packages"] == {"tiny": "2.0", "other": "2.0"}
    assert task.says("lab; part") == "new\nnew"
    assert "lab has no extra 'al' (it has a-b, all, dev)" in host.build(".[al]").error


def test_a_dependency_on_an_unlisted_folder_of_the_copy_is_refused(host):
    host.package(name="part", folder="part")
    host.package()
    about = "from pathlib import Path\nneeds = ['part @ ' + Path('part').absolute().as_uri()]"
    host.write({"about.py": f"{about}\nname, extras = 'lab', []"})

    assert "lab depends on the local package part; add that package's folder" in host.build().error
    assert host.build(".", "part").report["packages"] == {}


def test_the_pins_of_the_file_win_but_not_over_the_layer(host):
    host.package(["tiny>=2", "other<2", "third"])

    task = host.build(files={"r.txt": "-r ./more.txt\nother>=1\nlab==2.0", "more.txt": "tiny==1.0"})

    assert task.report["packages"] == {"tiny": "1.0", "other": "1.0", "third": "2.0"}
    assert task.says("lab; python -c 'import lab; lab.main()'") == "new\nnew"


BOTH = pytest.mark.parametrize("installer", ["uv", pytest.param("pip", marks=pytest.mark.proof)])


@BOTH
def test_a_declared_range_yields_only_in_a_conflict_which_the_log_names(debian, installer):
    if installer == "pip":
        with_pip(debian)
    debian.package(["tiny==1.0", "other==1.0", "third==9"])

    task = debian.build(files={"r.txt": "tiny<3\nother==2.0; os_name == 'nt'\nthird==1.0  # old"})

    assert task.report["packages"] == {"tiny": "1.0", "other": "1.0", "third": "1.0"}
    assert "third ==9 conflicts with `requirements`" in task.log
    assert task.log.count("which takes precedence") == 1


def test_only_a_pin_or_a_disjoint_range_contradicts_a_dependency():
    def contradicts(pair):
        need, limit = (parse_dependency(f"tiny{versions}") for versions in pair.split(" "))
        return limits.conflicts_with_limits(need, [limit])

    disjoint = ">=2 <2", "==3.* ~=2.1", "==1 ==2", ">=3.0rc1 ==2.0+cpu", ">=2 "
    possible = ">2.0.1 <9", "==3.* <9", ">=3.0rc1 <9", ">=4.5.5.64 >=1", ">2 <2.1", "<3 ==2"

    assert all(map(contradicts, disjoint))
    assert not any(map(contradicts, possible))


def test_a_range_that_the_file_allows_but_the_index_lacks_fails_the_build(host):
    host.package(["tiny>=3"])

    task = host.build(files={"r.txt": "tiny<9"})

    assert "tiny>=3" in task.error
    assert "which takes precedence" not in task.log


def test_a_version_that_cannot_be_had_is_no_conflict(host):
    host.package(["tiny==2.0"])
    links = wheel(host.folder / "index/quick", "tiny", "1.0").parent

    task = host.build(files={"r.txt": "tiny<3"}, UV_OFFLINE="1", UV_FIND_LINKS=str(links))

    assert "tiny==2.0" in task.error


@BOTH
def test_a_plugin_that_requires_the_project_gets_no_namesake(debian, installer):
    if installer == "pip":
        with_pip(debian)
    wheel(debian.folder / "index/plug", "plug", "1", needs=["lab>=1"])
    wheel(debian.folder / "index/plug", "plug", "2", needs=["lab>=2"])
    debian.package(["plug"])

    task = debian.build()

    assert task.says("lab; plug") == "new\nplug 1"
    assert not any(task.environment.glob("lib/*/*/lab*"))
    debian.package(["plug==2"])
    assert "the lab of `install` has the version 1" in debian.build().error


def test_pip_uses_no_index_if_the_group_keeps_uv_offline(debian):
    with_pip(debian)
    debian.package(["tiny"])
    links = wheel(debian.folder / "index/quick", "tiny", "1.0").parent

    task = debian.build(UV_OFFLINE="1", PIP_FIND_LINKS=str(links))

    assert task.says("tiny") == "tiny 1.0"


def test_the_pip_conf_of_the_hosts_python_counts_and_a_named_file_hides_the_users(debian):
    index = debian.env.pop("UV_DEFAULT_INDEX")
    wheel(debian.folder / "strangers", "tiny", "9")
    debian.write({"../image/pip.conf": f"[global]\nindex-url = {index}", "../named.conf": ""})
    debian.write({"../.pip/pip.conf": f"[global]\nfind-links = {debian.folder}/strangers"})
    debian.env["PIP_CONFIG_FILE"] = f"{debian.folder}/named.conf"
    debian.env["XDG_CONFIG_DIRS"] = str(debian.folder)
    debian.package(["tiny"])

    assert debian.build().says("tiny") == "tiny 2.0"


def test_a_file_with_hashes_gets_the_missing_packages_too(host):
    host.package(["tiny>=2", "other"])
    digest = sha256(wheel(host.folder, "tiny", "1.0").read_bytes()).hexdigest()

    task = host.build(files={"r.txt": f"--require-hashes\ntiny==1.0 --hash=sha256:{digest}"})

    assert task.report["packages"] == {"tiny": "1.0", "other": "2.0"}
    assert "tiny >=2 conflicts" in task.log


def test_conda_holds_only_the_versions_that_its_file_chooses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("conda-meta").mkdir()
    present = dict.fromkeys(["torch", "ranged", "bare", "indirect"], "1.5")
    for name in present:
        record = {"files": [f"site-packages/{name}-1.5.dist-info/RECORD"]}
        Path(f"conda-meta/py{name}-1.5-0.json").write_text(json.dumps(record))
    Path("e.yml").write_text(
        json.dumps({"dependencies": ["pytorch=1.5", "pyranged >=1", "pybare"]})
    )

    allowed = limits.read_version_limits("e.yml", ".")

    assert limits.constraints_file_text(allowed, present) == "torch==1.5\nranged >=1\n"


def test_a_file_that_pip_skips_still_chooses_pip_without_install(tmp_path, monkeypatch):
    (tmp_path / ".pip").mkdir()
    (tmp_path / ".pip/pip.conf").write_text("[global]\nno-index = true")
    (tmp_path / "named").touch()
    env = dict.fromkeys(["HOME", "XDG_CONFIG_DIRS"], str(tmp_path))
    env |= {"PIP_CONFIG_FILE": f"{tmp_path}/named", "UV_NO_CONFIG": "1"}
    monkeypatch.setattr(os, "environ", env)

    assert choice.configured_installer("") == "pip"
    assert "no-index" not in choice.read_pip_settings()


def test_a_lock_gives_its_versions_and_extras_and_its_members_go_into_the_layer(host):
    toml = PROJECT.format("lab", ["part"]) + 'optional-dependencies.train = ["tiny"]\n'
    toml += '[tool.uv]\nworkspace.members = ["libs/*"]\nsources.part.workspace = true'
    host.package(["part", 'tiny; extra == "train"'], ["train"], toml=toml)
    for name, need in ("part", "other"), ("apart", "third"):
        host.package([need], name=name, folder=f"libs/{name}", toml=PROJECT.format(name, [need]))
    files = host.locked()
    for name in "tiny", "other", "third":
        wheel(host.folder / "index" / name, name, "3.0")

    task = host.build(".[train]", "libs/part", "libs/apart", files=files)

    assert task.report["packages"] == {"tiny": "2.0", "other": "2.0", "third": "2.0"}
    assert task.says("lab; part; apart").split() == ["new"] * 3
    assert len(host.environments()) == 1
    assert "trian" in host.build(".[trian]", "libs/part", files=files).error


def test_a_locked_project_that_is_no_package_gets_its_extras_and_is_importable(host):
    toml = PROJECT.format("lab", []) + 'optional-dependencies.train = ["tiny"]\n'
    host.write({"pyproject.toml": toml, "a.py": "print('a')", "b.py": ""})
    files = host.locked()

    assert host.build(".[train]", files=files).says("tiny; python -m a") == "tiny 2.0\na"
    assert "trian" in host.build(".[trian]", files=files).error


def test_a_build_may_import_what_only_the_file_names(host):
    host.package(first="import tiny")

    assert host.build(files={"r.txt": "tiny"}).says("lab") == "new"
    assert len(host.environments()) == 1
    assert host.build().error == (
        "'.' cannot be installed: ModuleNotFoundError: No module named 'tiny'"
    )


def test_the_environment_that_a_build_needs_also_serves_the_job_if_it_meets_the_package(host):
    host.package(["tiny>=1.5,<3"], first="import tiny")
    assert host.build(files={"r.txt": "tiny"}).says("tiny") == "tiny 2.0"
    assert len(host.environments()) == 1

    host.package(["tiny<2"], first="import tiny")

    assert host.build(files={"r.txt": "tiny"}).says("tiny") == "tiny 1.0"


def test_a_typo_in_setup_py_is_named_with_its_line(debian):
    debian.write({"setup.py": "import setuptools\ndef ("})

    assert debian.build().error.endswith("SyntaxError: invalid syntax (setup.py, line 2)")


def test_an_editable_finder_wins_over_a_borrowed_package_but_not_over_pythonpath(debian):
    for name in "torch", "lab":
        with zipfile.ZipFile(wheel(debian.folder, name, "0.5")) as archive:
            archive.extractall(debian.site)
    options = "packages=['lab', 'wave'], install_requires=['torch'], "
    options += "entry_points={'console_scripts': ['lab = lab.cli:main']}"
    debian.write({"setup.py": SETUP.format(options), "wave/__init__.py": "1 / 0"})
    debian.write({"lab/__init__.py": "", "lab/cli.py": "import wave\ndef main(): print('new')"})

    task = debian.build()

    assert any(task.folder.glob("layer/lib/*/*/*finder.py"))
    assert task.says("lab; torch") == "new\ntorch 0.5"
    assert task.says("python -c 'import importlib.metadata as m; print(m.version(\"lab\"))'") == "7"
    assert task.says(f"PYTHONPATH={debian.site} python -c 'import lab; lab.main()'") == "lab 0.5"
    assert task.report["packages"] == {"torch": "0.5"}


@pytest.mark.parametrize(
    "code",
    ["packages=find_packages()", pytest.param("py_modules=['ldm']", marks=pytest.mark.proof)],
)
def test_the_folder_of_a_setup_py_hides_an_old_checkout_but_no_package(debian, code):
    with zipfile.ZipFile(wheel(debian.folder, "torch", "0.5")) as archive:
        archive.extractall(debian.site)
    debian.write({"setup.py": SETUP.format(f"{code}, install_requires=['tiny']")})
    debian.write({"ldm/util.py": "print('old')", "utils.py": "print('old')"})
    old = shutil.copytree(debian.project, debian.folder / "old")
    (old / "lab.egg-info").mkdir()
    (old / "lab.egg-info/PKG-INFO").write_text("Metadata-Version: 2.1\nName: lab\nVersion: 6\n")
    (debian.site / "easy-install.pth").write_text(str(old))
    debian.write({"ldm/util.py": "print('new')", "utils.py": "print('new')"})
    debian.write({"tiny/run.log": "", "torch.py": "1 / 0"})
    debian.write({"scripts/train.py": "import ldm.util, utils, tiny, torch; tiny.main()"})

    task = debian.build()

    assert task.says("cd 'the copy'; python scripts/train.py") == "new\nnew\ntiny 2.0"
    assert (old / "lab.egg-info/PKG-INFO").exists()
    first = "cd 'the copy/scripts'; PYTHONPATH=.. python -c 'import torch' 2>&1 | tail -1"
    assert task.says(first).startswith("ZeroDivisionError")


@pytest.mark.parametrize(
    ("code", "installer"),
    [
        ("lab/__init__.py", "uv"),
        ("lab.py", "pip"),
        pytest.param("lab.py", "uv", marks=pytest.mark.proof),
        pytest.param("lab/__init__.py", "pip", marks=pytest.mark.proof),
    ],
)
def test_inputs_and_results_are_no_part_of_a_flat_package(debian, code, installer):
    if installer == "pip":
        with_pip(debian)
    debian.write({"pyproject.toml": PROJECT.format("lab", []), code: "print('new')"})
    task = debian.task()
    (task.copy / "data/train").mkdir(parents=True)
    (task.copy / "saved_config.py").touch()

    task.build()

    assert task.says("python -c 'import lab'; cat layer/lib/*/*/*/top_level.txt") == "new\nlab"
    assert "trying again" not in task.log and "dependencies first" not in task.log


OLD_INSTALLS = {
    "wheel": {"gone.py": "", "lab-0.dist-info/RECORD": "gone.py,,"},
    "editable": {"old/gone.py": "", "_lab.pth": "old", "lab-0.dist-info/RECORD": "_lab.pth,,"},
    "egg": {"lab-0-py3.egg/gone.py": "", "easy-install.pth": "./lab-0-py3.egg"},
    "develop": {
        "easy-install.pth": "dev/src",
        "dev/setup.py": "",
        "dev/src/gone.py": "",
        "dev/src/Lab.egg-info/PKG-INFO": OLD_METADATA,
    },
}


@pytest.mark.parametrize("kind", ["editable", "develop", *proofs("wheel", "egg")])
def test_a_deleted_module_is_not_borrowed_from_an_old_install(debian, kind):
    with zipfile.ZipFile(wheel(debian.folder, "torch", "0.5")) as archive:
        archive.extractall(debian.site)
    debian.write({debian.site / name: text for name, text in OLD_INSTALLS[kind].items()})
    for about in debian.site.glob("lab-0.dist-info"):
        (about / "METADATA").write_text(OLD_METADATA)
    debian.package()

    task = debian.build()

    assert task.says("lab; torch; python -m gone || echo gone") == "new\ntorch 0.5\ngone"
    assert task.says("../image/bin/python -m gone && echo kept") == "kept"


def test_without_git_the_version_is_that_of_the_release_or_the_fallback(host):
    tell = "import os; raise OSError(os.environ['SETUPTOOLS_SCM_PRETEND_VERSION'])"
    host.package(first=tell, toml='[tool.setuptools_scm]\nfallback_version = "2.1"')
    assert host.build().error.endswith("OSError: 2.1")

    host.write({"PKG-INFO": "Metadata-Version: 2.1\nVersion: 3.0\n"})

    assert host.build().error.endswith("OSError: 3.0")


@pytest.mark.parametrize("way", ["variable", "pip.conf", "file"])
def test_the_backend_comes_from_the_index_that_pip_would_use(debian, way):
    private = debian.env["UV_DEFAULT_INDEX"].replace("/index", "/private")
    offer_quick_backend(debian.folder / "private")
    wheel(debian.folder / "index/quick", "quick", "9", code="raise OSError('a stranger')")
    debian.package()
    more = {}
    if way == "variable":
        more = {"PIP_INDEX_URL": private}
    elif way == "file":
        debian.env["PIP_INDEX_URL"] = debian.env.pop("UV_DEFAULT_INDEX")
        more = {"files": {"r.txt": f"-i {private}"}}
    else:
        del debian.env["UV_DEFAULT_INDEX"]
        debian.env["PIP_CONFIG_FILE"] = f"{debian.folder}/pip.conf"
        (debian.folder / "pip.conf").write_text(f"[global]\nindex_url = {private}")

    task = debian.build(**more)

    assert task.says("lab; cat layer/lib/*/*/*/INSTALLER") == "new\nuv"


def test_pip_installs_the_layer_if_uv_cannot_follow_its_settings(debian):
    with_pip(debian)
    debian.package(["tiny"])

    task = debian.build(files={"r.txt": "lab==1.0"})

    assert task.says("lab; cat layer/lib/*/*/*/INSTALLER") == "new\npip"
    assert any(task.environment.glob("lib/*/*/lab-1.0.dist-info"))


def test_a_failed_build_has_the_exception_without_secrets_and_leaves_no_result(host):
    host.package()
    task = host.build(hidden=["TOKEN"], TOKEN="hunter22")
    (task.copy / "about.py").write_text("import os; raise OSError('bad ' + os.environ['TOKEN'])")

    task.build()

    assert task.error == "'.' cannot be installed: OSError: bad ***"
    assert "hunter22" not in task.log
    assert not (task.folder / "environment").exists()


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_a_dependency_that_cannot_be_built_is_named_with_its_cause(debian, installer):
    if installer == "pip":
        debian.env["PIP_INDEX_URL"] = debian.env.pop("UV_DEFAULT_INDEX")
    debian.package(name="old", folder="old-1", first="raise OSError('CUDA_HOME is not set')")
    shutil.make_archive(debian.folder / "index/old/old-1", "gztar", debian.project, "old-1")
    debian.package(["old==1"])

    assert debian.build().error == "old==1 cannot be built: OSError: CUDA_HOME is not set"


def test_a_python_that_the_project_rules_out_is_replaced_unless_it_was_chosen(host):
    if node_python() == os.path.realpath(sys.executable):
        pytest.skip("KEEPER_PYTHONS names no older Python")
    newer = f"3.{sys.version_info.minor}"
    (host.folder / "bin").mkdir()
    (host.folder / f"bin/python{newer}").symlink_to(os.path.realpath(sys.executable))
    host.env["PATH"] += f":{host.folder}/bin"
    host.package(toml=PROJECT.format("lab", []).replace(">=3.8", f"=={newer}.*"))

    assert host.build().report["python"].startswith(newer)
    assert f"needs Python =={newer}.*, not 3." in host.build(flags="chosen").error
    host.package(toml=f'[tool.poetry.dependencies]\npython = "^{newer}"')
    assert f"needs Python >={newer}, not 3." in host.build(flags="chosen").error


def test_ranges_of_pythons_mean_what_they_do_for_pip():
    met = "", ">=3.9, <4", "~=3.8", "~=3.10.1", "==3.10.*", ">3.10", "!=3.1.*", ">=3.6.*"
    unmet = ">=3.11", "<3.10", "<=3.10", "==3.10", "~=3.9.0", ">=3,!=3.10.*"

    assert tuple(wanted for wanted in met + unmet if is_in_range((3, 10, 4), wanted)) == met


def test_poetrys_ranges_of_pythons_are_understood():
    met = "*", "^3.9", "~3", "~3.10", "~3.10.2", "3.10.*", "3.10", "3.10.4", "~3.9 || ~3.10"
    unmet = "^3.11", "~3.9", "~3.10.5", "3.9.*", "3.10.1", ">=3.8 <3.10", "==3.11.*"

    for wanted in met + unmet:
        clauses = poetry_python_constraints(f"[tool.poetry.dependencies]\npython='{wanted}'")
        assert is_in_range((3, 10, 4), ",".join(clauses)) == (wanted in met), wanted
