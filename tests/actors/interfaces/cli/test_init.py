"""What `init` chooses for a project, and the notices on the file that it writes."""

import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.shape_files.faults import shown_at_start
from cluster_reconciler.actors.runs.shape_files.shape_file import load

FILE = Path("cluster.toml")
CONDA = "channels: [conda-forge]\ndependencies:\n- python\n"
PROJECT = '[project]\nname = "lab"\nversion = "1"\ndependencies = ["tiny==1"]\n'
HATCH = PROJECT + '[build-system]\nbuild-backend = "hatchling.build"\n'
POETRY = (
    '[build-system]\nbuild-backend = "poetry.core.masonry.api"\n'
    '[tool.poetry]\nname = "lab"\ndependencies.tiny = "^1"\nextras.plots = []\n'
)
LOCK = {
    "uv.lock": 'requires-python = ">=3.9"\n[[package]]\nname = "lab"\nsource = { virtual = "." }\n'
    '[package.metadata]\nrequires-dist = [{ name = "tiny", specifier = "==1" }]'
}
SCRIPT = (
    "import setuptools\nopen('ran', 'w')\nsetuptools.setup(packages=[], extras_require={'gpu': []})"
)
SETUP = {"setup.py": SCRIPT}
CFG = {"setup.cfg": "[metadata]\nname = lab\n[options.extras_require]\nviz = a"}
TXT = "requirements.txt"
TOML = "pyproject.toml"
FLAT = {"lab/__init__.py": "", "configs/a.yaml": ""}


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def init(line):
    return main(["init", *shlex.split(line)])


def group():
    return tomllib.loads(FILE.read_text())["groups"]["worker"]


def notices(key):
    return [one.text for one in load(str(FILE), starts=True).cautions if one.path.endswith(key)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "requirements", "install", "said"),
    [
        ({}, None, None, "found no file"),
        ({TOML: "[tool.ruff]", "setup.py": "download()"}, None, None, "no package"),
        ({f"docs/{TXT}": "", "env/pong.yaml": "a: 1"}, None, None, f"may name docs/{TXT}\n"),
        ({"env/model.yml": CONDA, **SETUP}, "env/model.yml", ".", "env/model.yml"),
        ({"conda_environment.yaml": CONDA}, "conda_environment.yaml", None, ""),
        ({"cpu.yml": CONDA, "cuda.yml": CONDA}, "cuda.yml", None, "cpu.yml instead"),
        ({"environment.yml": CONDA, TXT: ""}, "environment.yml", None, f"{TXT} instead"),
        ({"binder/environment.yml": CONDA, TXT: ""}, TXT, None, "name binder/"),
        ({"binder/environment.yml": CONDA, **SETUP}, None, ".", "name binder/"),
        ({"binder/environment.yml": CONDA}, "binder/environment.yml", None, ""),
        ({"reqs/atari.txt": "", "reqs/base.txt": ""}, "reqs/base.txt", None, "atari"),
        ({f"code/{TXT}": "", "code/setup.py": SCRIPT}, f"code/{TXT}", None, "packages in code"),
        ({f"evaluation/{TXT}": "", **SETUP}, None, ".", "project has gpu"),
        ({TXT: "-e .[gpu]", **SETUP}, TXT, None, 'also installs ".[gpu]"'),
        ({"env.yml": f"{CONDA}- pip:\n  - -e .", **SETUP}, "env.yml", None, "also installs"),
        ({TOML: "", **CFG}, None, ".", "project has viz"),
        ({TOML: PROJECT, "src/lab.py": "", **FLAT}, None, ".", "install: this project"),
        ({TOML: PROJECT, "tests/a": "", ".gitignore": "configs/", **FLAT}, None, ".", ""),
        ({TOML: PROJECT, TXT: "", **FLAT}, TXT, None, f"{TOML} instead"),
        ({TOML: PROJECT, f"eval/{TXT}": "", **FLAT}, TOML, None, ""),
        ({TOML: PROJECT, "train.py": "", "model.py": ""}, TOML, None, ""),
        ({TOML: PROJECT, "main.py": "", **LOCK}, TOML, None, ""),
        ({TOML: HATCH, TXT: "", **LOCK, **FLAT}, TOML, ".", f"{TXT} instead"),
        ({TOML: HATCH, "corp/lab/__init__.py": ""}, None, ".", "install: this project"),
        ({TOML: POETRY, **FLAT}, None, ".", "project has plots"),
        ({TOML: f"{POETRY}package-mode = false", TXT: "", **FLAT}, TXT, None, "; run `poetry ex"),
    ],
)
def test_init_chooses_what_the_project_has_and_says_so(capsys, files, requirements, install, said):
    write(files)

    assert init("--job --host gpu1 -- python train.py") == 0

    assert said in capsys.readouterr().err
    assert (group().get("requirements"), group().get("install")) == (requirements, install)
    assert main(["validate", "--strict"]) == 0
    assert not Path("ran").exists()


def test_init_validate_and_plan_run_no_setup_py(tmp_path):
    ran = tmp_path / "ran"  # A run in a copy of the project would make it too.
    write({"setup.py": SCRIPT.replace("'ran'", repr(str(ran)))})

    assert init("--job --host gpu1 -- python train.py") == 0
    assert group()["install"] == "."
    FILE.write_text('[groups.w]\ncommand = "true"\ncopy = "."\ninstall = ".[gpu]"')
    assert (main(["validate"]), main(["plan"])) == (0, 0)

    assert not ran.exists()


@pytest.mark.parametrize("code", [FLAT, {"train.py": "", "model.py": ""}])
def test_dependencies_from_an_index_of_uv_are_refused_until_they_are_locked(capsys, code):
    write({TOML: f"{PROJECT}[[tool.uv.index]]\nurl = 'https://h'", **code})

    init("--job --host gpu1")

    said = capsys.readouterr()
    assert "cannot run yet" in said.out
    assert "run `uv lock`" in said.err and "install =" not in said.err
    assert main(["validate"]) == 2
    write(LOCK)
    assert main(["validate"]) == 0


@pytest.mark.parametrize(
    ("sources", "chosen"), [("", None), ("[tool.uv.sources]\ntiny.git = 'https://h/fork'", TOML)]
)
def test_an_outdated_lock_is_passed_over_unless_it_has_other_sources(capsys, sources, chosen):
    write({TOML: HATCH.replace("==1", "==2") + sources, **LOCK, **FLAT})

    init("--job --host gpu1")

    assert "uv.lock is outdated" in capsys.readouterr().err
    assert group().get("requirements") == chosen


@pytest.mark.parametrize("kind", ["", "--job"])
def test_without_a_host_the_same_lines_are_comments(kind):
    write({TXT: "", **SETUP})
    init(f"{kind} --host gpu1 {'--outputs model.pt' if kind else ''}")
    assert main(["validate", "--strict"]) == 0
    remote = tomllib.loads(FILE.read_text())
    FILE.unlink()

    init(kind)

    assert {*group()} <= {"command", "restart", "workdir", "count", "env"}
    keys = r"\[providers|(hosts|keep_cache|provider|copy|requirements|install|outputs) ="
    edited = re.sub(rf"(?m)^# (?={keys})|^(workdir|restart) .*", "", FILE.read_text())
    one_node = edited.replace("count = 2", "count = 1")
    assert tomllib.loads(one_node) == remote


def test_outputs_make_it_a_job_without_a_line_for_that():
    init("--outputs model.pt -- train")

    assert "restart" not in group()
    assert load(str(FILE)).loaded.shape.groups[0].boot.is_job


@pytest.mark.parametrize("hosts", ["", "--host a --host b", "--host a"])
def test_a_service_needs_no_key_for_safe_updates(hosts):
    init(hosts)

    assert not re.search("max_unavailable|min_healthy_time|restart_on", FILE.read_text())
    assert main(["validate", "--strict"]) == 0


@pytest.mark.parametrize("hosts", ["", "--host me@a:2222 --host 'gpu[1-2]'"])
def test_a_job_lists_its_outputs_and_needs_no_key_to_require_them(hosts):
    init(f"""--job {hosts} --outputs 'a "b"' --outputs 'runs/*.json'""")

    assert group()["outputs"] == ['a "b"', "runs/*.json"]
    assert "require_outputs" not in FILE.read_text()
    assert main(["validate", "--strict"]) == 0


@pytest.mark.parametrize(
    "line",
    [
        *(f"--host {host}" for host in ("''", "'a b'", "a:99999", "a:/work", "a --host a")),
        *(f"--inputs {path}" for path in ("''", "absent", ".", "../a=/usr")),
        *(f"--outputs {path}" for path in ("''", "/model", "../model", "$HOME/model", "\udcff")),
    ],
)
def test_a_bad_host_or_path_is_refused_before_anything_is_written(capsys, line):
    assert init(line) == 2

    assert line.split()[0] in capsys.readouterr().err
    assert not FILE.exists()


def test_on_macos_init_points_to_a_host(capsys, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")

    assert init("--job") == 0

    assert "init --host HOST" in capsys.readouterr().err


@pytest.mark.process
@pytest.mark.parametrize("matrix", ["env.n = 1", "matrix.n = [1]"])
@pytest.mark.parametrize(
    ("typed", "printed"),
    [
        ("echo '$n' 'dir=out/${name}'", "1 dir=out/${name}\n"),
        ("echo '$n' name=a 'dir=${name}/${now:%Y}'", "1 name=a dir=${name}/${now:%Y}\n"),
        ("""'echo $n "a ${name}" $name'""", "1 a ${name} $name\n"),
    ],
)
def test_a_variable_without_a_value_gets_the_line_that_keeps_its_text(
    capsys, monkeypatch, matrix, typed, printed
):
    monkeypatch.setenv("n", "1")
    init(f"--job -- {typed}")
    FILE.write_text(FILE.read_text() + matrix)

    [notice] = notices("command")
    assert notice in capsys.readouterr().err
    line = notice.partition(", write ")[2]
    FILE.write_text(re.sub(r"(?m)^command.*", lambda _: line, FILE.read_text()))

    assert subprocess.check_output(["sh", "-c", group()["command"]], text=True) == printed
    assert not notices("command")


@pytest.mark.parametrize(
    "command",
    ["a='x y' b=2 && t $b", "export a=1 b=2; t $b", "a=$(t x) b=2 && t $b", "t ${b:=1} $b"],
)
def test_a_variable_that_the_command_sets_gets_no_notice(command):
    main(["init", "--job", command])

    assert not notices("command")


@pytest.mark.parametrize("files", [[], ["plots/old.png"], ["plots/.gitkeep", "earlier/log"]])
def test_a_folder_that_the_outputs_leave_out_gets_the_line_that_makes_it(files):
    init("--job --host gpu1 --outputs results -- train")
    Path("results/plots").mkdir(parents=True)
    write({f"results/{name}": "" for name in files})

    [notice] = notices("outputs")

    assert "`mkdir -p results/plots &&`" in notice
    FILE.write_text(FILE.read_text().replace('"train"', '"mkdir -p results/plots && train"'))
    assert "mkdir" not in str(notices("outputs"))


@pytest.mark.parametrize(
    ("folder", "outputs", "command"),
    [
        ("images", "images", "mkdir -p images && train"),
        ("my plots/a", "'./my plots/'", "mkdir -p 'my plots/a' && train"),
        ("outputs", "outputs", "mkdir -p outputs && train"),
        ("images", "'images/*.png'", "train"),
        ("images", "model.pt", "train"),
    ],
)
def test_the_command_makes_an_output_folder_that_the_project_has(folder, outputs, command):
    write({f"{folder}/.gitkeep": "", "train.py": ""})

    init(f"--job --host gpu1 --outputs {outputs} -- train")

    assert group()["command"] == command
    assert not notices("outputs")


def test_a_job_with_outputs_in_the_project_gets_no_notice():
    init("--job --outputs model.pt -- train")

    assert not notices("")


@pytest.mark.parametrize(
    ("outputs", "folders"),
    [
        ("figures/", "figures"),
        ("'figures/*.pdf'", "figures"),
        ("figures/old/loss.pdf", "figures/old"),
        ("figures/new/loss.pdf", "figures"),
        ("figures --outputs logs --outputs tables", "figures logs tables"),
    ],
)
def test_the_command_makes_an_output_folder_that_git_ignores(outputs, folders):
    write({".gitignore": "figures/", "figures/old/a": "", "logs/.gitkeep": "", "tables/a": ""})

    init(f"--job --host gpu1 --outputs {outputs} -- train")

    assert group()["command"] == f"mkdir -p {folders} && train"


@pytest.mark.parametrize("kind", ["", "--job", "--job --host gpu1"])
def test_inputs_are_written_with_the_names_that_the_command_expects(kind, tmp_path_factory):
    write({"scans/a": "", "sets/é 1.csv": "", ".gitignore": "scans"})
    far = str(tmp_path_factory.mktemp("far"))

    init(f"{kind} --inputs ./scans/ --inputs 'sets/é 1.csv' --inputs more={far} -- t scans")

    assert group()["inputs"] == {"scans": "scans", "sets/é 1.csv": "sets/é 1.csv", "more": far}
    assert main(["validate", "--strict"]) == 0


@pytest.mark.process
@pytest.mark.parametrize("files", [{TXT: ""}, {"env/model.yml": CONDA}, SETUP])
def test_in_a_subfolder_init_prints_the_init_for_the_top(capsys, monkeypatch, files):
    subprocess.run(["git", "init", "-q"], check=True)
    write({**files, "demos/a b/scans/1": ""})
    monkeypatch.chdir("demos/a b")
    init("--job --host gpu1 --inputs scans --outputs model.pt -- train 'x y'")
    said = capsys.readouterr().err
    assert f"../../{next(iter(files))}" in said and "found no file" not in said

    [(top, line)] = re.findall(r"cd (\S+) && cluster-reconciler init (.*)`", said)
    monkeypatch.chdir(top)
    init(line)

    assert shlex.split(group()["command"]) == ["cd", "demos/a b", "&&", "train", "x y"]
    assert group()["outputs"] == ["demos/a b/model.pt"]
    assert group()["inputs"] == {"demos/a b/scans": "demos/a b/scans"}
    assert group().keys() & {"requirements", "install"}


@pytest.mark.process
@pytest.mark.parametrize(("folder", "way_up"), [("src", ".."), ("src/a", "../..")])
def test_outputs_above_a_subfolder_get_the_init_that_includes_them(
    capsys, monkeypatch, folder, way_up
):
    subprocess.run(["git", "init", "-q"], check=True)
    write({f"{folder}/train.py": ""})
    monkeypatch.chdir(folder)
    assert init(f"--job --host gpu1 --outputs {way_up}/../outside -- train") == 2
    assert "give a relative path" in capsys.readouterr().err
    assert init(f"--job --host gpu1 --outputs {way_up}/plots --outputs log -- train") == 2

    [(top, line)] = re.findall(r"cd (\S+) && \S+ init (.*)`", capsys.readouterr().err)
    monkeypatch.chdir(top)
    init(line)

    assert group()["command"] == f"cd {folder} && train"
    assert group()["outputs"] == ["plots", f"{folder}/log"]


@pytest.mark.process
def test_the_file_of_a_sibling_or_from_outside_the_repository_is_not_offered(capsys, monkeypatch):
    subprocess.run(["git", "init", "-q", "top"], check=True)
    write({TXT: "", f"top/other/{TXT}": "", "top/mine/train.py": ""})
    monkeypatch.chdir("top/mine")

    init("--job --host gpu1")

    assert "found no file" in capsys.readouterr().err


FORK = {"third_party/fork/setup.py": "import setuptools\nN = 'Tiny'\nsetuptools.setup(name=N)"}


@pytest.mark.parametrize(
    ("files", "others"),
    [
        ({TXT: "tiny[a]>=1"}, []),
        ({"environment.yml": f"{CONDA}- tiny=1"}, []),
        ({TOML: HATCH, **FLAT}, ["."]),
        ({TOML: POETRY, **FLAT}, ["."]),
        ({"setup.py": SCRIPT.replace("packages", "install_requires=['tiny'], packages")}, ["."]),
        ({TXT: "lab", f"vendor/a/{TOML}": PROJECT}, ["vendor/a"]),
    ],
)
def test_a_fork_of_a_dependency_is_installed_or_else_noticed(files, others):
    write(files | FORK)

    init("--job --host gpu1 --outputs m")

    assert group()["install"] == [*others, "third_party/fork"]
    assert not notices("")
    [line] = re.findall(r"(?m)^install = .*]", FILE.read_text())
    FILE.write_text(FILE.read_text().replace(line, f"install = {others}" if others else ""))
    [notice] = notices("")
    assert "get tiny from a package index" in notice and notice.endswith(line)
    FILE.write_text(FILE.read_text() + 'env.PYTHONPATH = "third_party/fork"')
    assert not notices("")


@pytest.mark.parametrize("line", ["tinyer", "tiny @ https://h/t.zip", "tiny\n-e third_party/fork"])
def test_an_inner_package_that_no_index_replaces_is_left_alone(line):
    write({TXT: line, **FORK})

    init("--job --host gpu1 --outputs m")

    assert "install" not in group()
    assert not notices("")


@pytest.mark.parametrize("files", [{}, SETUP, {TXT: "tiny>=1"}])
@pytest.mark.parametrize(
    ("lock", "export"),
    [
        ("poetry.lock", "poetry export"),
        ("Pipfile.lock", "pipenv requirements"),
        ("pdm.lock", "pdm export"),
    ],
)
def test_an_unread_lock_is_noticed_until_it_is_exported(capsys, files, lock, export):
    write({lock: "", **files})
    init("--job --host gpu1 --outputs m")
    assert capsys.readouterr().err.count(export) == 1
    assert len(notices("")) == len(files)

    write({TXT: "tiny==1"})
    FILE.unlink()
    init("--job --host gpu1 --outputs m")

    assert lock not in capsys.readouterr().err


def test_poetry_run_is_noticed_unless_the_setup_uses_poetry(capsys):
    write({TOML: POETRY, "poetry.lock": "", **FLAT})

    init("--job --host gpu1 --outputs m -- poetry run train")

    assert "remove `poetry run`" in capsys.readouterr().err
    assert "remove `poetry run`" in str(shown_at_start(load(str(FILE)).cautions))
    FILE.write_text(FILE.read_text() + 'setup = "poetry install"')
    assert not notices("")


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--inputs a b -- train", "--inputs b"),
        ("--inputs a b/labels.csv train", "--inputs b/labels.csv"),
        ("--inputs a more=b -- train", "--inputs more=b"),
        ("--outputs model.pt log.txt -- train", "--outputs log.txt"),
        ("--inputs a sh -- train", "--inputs sh"),
        ("--inputs a env -- train", "--inputs env"),
        ("--outputs a sh -- train", "--outputs sh"),
        ("--inputs a ./b/train -- x", None),
        ("--inputs a -- b train", None),
        ("--inputs a sh train.sh", None),
        ("--inputs a ./b/train", None),
        ("b train", None),
    ],
)
def test_a_second_path_that_becomes_the_command_gets_a_warning(line, advice, capsys):
    write({"a/1": "", "b/labels.csv": "", "b/train": "", "sh/1": "", "env": ""})
    Path("b/train").chmod(0o755)

    assert init(f"--job {line}") == 0

    said = capsys.readouterr()
    found = re.findall("remove cluster.toml, .* repeat the option: (.*)", said.err)
    assert found == ([advice] if advice else [])
    assert ("up --logs" in said.out) == (advice is None)


@pytest.mark.parametrize(
    ("flag", "kind"), [("--job", "a job"), ("--outputs m", "a job"), ("", "a service")]
)
def test_init_says_whether_it_wrote_a_job_or_a_service(flag, kind, capsys):
    init(f"{flag} -- train")

    assert f"it describes {kind}" in capsys.readouterr().err


@pytest.mark.process
@pytest.mark.parametrize(
    ("tracked", "untracked", "folder"),
    [
        ("outputs/seed1/score", "a", "fetched"),
        ("outputs/seed1/score", "fetched/a", "fetched-2"),
        ("outputs/worker-0/score", "outputs/.results/a", None),
        ("outputs/.gitkeep", "outputs/old/score", None),
    ],
)
def test_outputs_are_fetched_elsewhere_if_the_project_tracks_files_in_that_folder(
    tracked, untracked, folder
):
    write({tracked: "", untracked: ""})
    subprocess.run(f"git init -q && git add {tracked}", shell=True, check=True)

    init("--job --host gpu1 --outputs model.pt -- train")

    assert tomllib.loads(FILE.read_text())["groups"]["worker"].get("outputs_to") == folder


@pytest.mark.process
def test_init_gives_the_notices_that_validate_gives(capsys):
    write({"outputs/b.csv": "", "models/a": "", "elsewhere/w": ""})
    Path("models/mini").symlink_to(Path("elsewhere").absolute())
    subprocess.run("git init -q && git add outputs", shell=True, check=True)

    init("--job --host gpu1 --inputs models --outputs outputs -- train")

    said = capsys.readouterr().err
    assert 'left out of the copy: "outputs/b.csv"' in said and '"mini" (an absolute link)' in said
    assert all(str(caution) in said for caution in load(str(FILE)).cautions)


@pytest.mark.parametrize(
    ("kept", "output", "command"),
    [
        ("outputs/.gitkeep", "outputs/m.pt", "mkdir -p outputs && train"),
        ("outputs/.gitkeep", "outputs", "mkdir -p outputs && train"),
        ("outputs/logs/.gitignore", "m.pt", "mkdir -p outputs/logs && train"),
        ("outputs/worker-0/m.pt", "m.pt", "train"),
    ],
)
def test_the_command_makes_a_folder_that_the_project_keeps_in_outputs(kept, output, command):
    write({kept: ""})

    init(f"--job --host gpu1 --outputs {output} -- train")

    assert group()["command"] == command
