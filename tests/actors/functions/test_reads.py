"""A call's result is stale by what the call has read, and by nothing else."""

import glob
import multiprocessing
import os
import shutil
import sqlite3
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from cluster_reconciler.actors.functions.calls import CallPacker
from cluster_reconciler.actors.functions.errors import CallError
from cluster_reconciler.actors.functions.outcomes import read_outcome, recorded_reads
from cluster_reconciler.actors.functions.reuse import ReuseSummary
from cluster_reconciler.actors.functions.surroundings import ScriptSurroundings
from cluster_reconciler.actors.reports.staleness import stale_reasons_text
from cluster_reconciler.executors.node import call_reads
from cluster_reconciler.messages.reads import Reads
from cluster_reconciler.messages.verdicts import Done

pytestmark = pytest.mark.process

MODULES = glob, multiprocessing, os, sqlite3, subprocess


class Project:
    """The current directory with some data, whose calls run in a folder beside it."""

    def __init__(self, root):
        self.folder = root / "project"
        self.node = root / "node"
        self.site = root / "site-packages"
        for folder in (self.folder / "data", self.node, self.site):
            folder.mkdir(parents=True)
        for name in ("a", "b"):
            (self.folder / f"data/{name}.csv").write_text("old")
        self.is_local = True
        self.inherited = ()
        self.of_node = {}
        self.surroundings = None

    def call(self, source, *args):
        """Run `source` as a script, call its `f` on the node, and return the value."""
        scope = {"__name__": "__main__", "HERE": self.folder, "Path": Path}
        scope |= {module.__name__: module for module in MODULES}
        exec(source, scope)
        surroundings = self.surroundings or ScriptSurroundings({}, is_local=self.is_local)
        call = CallPacker("", surroundings).pack(scope["f"], args, {})
        call.save(self.node / "file")
        env = {name: os.environ[name] for name in ("PATH", *self.inherited)} | self.of_node
        env["PYTHONPATH"] = str(self.site)
        subprocess.run([sys.executable, "-S", "file"], cwd=self.node, env=env, check=False)
        return read_outcome(self.node, call.key, call.classes, trust=True)

    def verdict(self):
        return ScriptSurroundings({}, is_local=self.is_local).assess_staleness(
            recorded_reads(self.node)
        )

    def why_stale(self):
        verdict = self.verdict()
        return (
            "" if verdict in (Done(), Done(("inherited",))) else stale_reasons_text(verdict.reasons)
        )

    def lacks(self):
        return "\n".join(
            ScriptSurroundings({}, is_local=self.is_local).missing_input_warnings(
                recorded_reads(self.node)
            )
        )

    def install(self, name, version, package):
        for old in self.site.glob(f"{name}-*"):
            shutil.rmtree(old)
        (self.site / f"{name}-{version}.dist-info").mkdir()
        (self.site / f"{name}-{version}.dist-info/RECORD").write_text(f"{package}.py,,\n")
        (self.site / f"{package}.py").touch()


@pytest.fixture
def project(tmp_path, monkeypatch):
    made = Project(tmp_path)
    monkeypatch.chdir(made.folder)
    return made


@pytest.mark.parametrize(
    "body",
    [
        "(HERE / 'data/a.csv').read_text()",
        "open(HERE / 'data/a.csv', 'r+').close()",
        "subprocess.run(['cat', 'a.csv'], cwd=HERE / 'data', capture_output=True).stdout",
        "multiprocessing.get_context('fork').Pool(1).apply(Path.read_text, [HERE / 'data/a.csv'])",
    ],
)
def test_a_result_is_stale_only_while_a_file_that_it_has_read_has_other_content(project, body):
    project.call(f"def f(): return {body}")

    Path("data/b.csv").write_text("new")
    assert project.why_stale() == ""
    Path("data/a.csv").write_text("new")
    assert project.why_stale() == "data/a.csv has changed"
    Path("data/a.csv").write_text("old")
    assert project.why_stale() == ""


def test_a_path_argument_counts_as_read_even_outside_the_project(project, tmp_path):
    file = tmp_path / "weights.h5"
    file.write_text("old")
    project.call("def f(path): return 'read by C code'", file)

    file.unlink()

    assert project.why_stale() == f"{file} has changed"


def test_a_file_that_the_call_has_looked_for_in_vain_makes_it_stale_once_it_exists(project):
    project.call("def f():\n try: open(HERE / 'own.toml')\n except OSError: pass")
    assert project.why_stale() == ""

    Path("own.toml").touch()

    assert project.why_stale() == "own.toml has changed"


@pytest.mark.parametrize("files", ["(HERE / 'data').glob('*.csv')", "glob.glob(f'{HERE}/*/*.csv')"])
def test_a_new_file_in_a_listed_folder_counts_if_it_is_like_those_that_were_read(project, files):
    project.call(f"def f(): return [Path(file).read_text() for file in {files}]")

    Path("data/notes.txt").touch()
    Path("plot.py").touch()
    assert project.why_stale() == ""
    Path("data/c.csv").touch()
    assert project.why_stale() == "data/*.csv has changed"


@pytest.mark.parametrize(
    "body",
    [
        "file.write_text(file.read_text() + '!')",
        "file.read_text(), (HERE / 'part').write_text('new'), os.replace(HERE / 'part', file)",
        "os.system(f'echo more >> {file}')",
        "file.unlink(), sqlite3.connect(file).execute('create table t(a)').connection.close()",
        "os.makedirs(file.parent, exist_ok=True), os.listdir(file.parent), file.unlink()",
    ],
)
def test_a_file_that_the_call_has_written_makes_nothing_stale(project, body):
    project.call(f"def f(file): {body}", project.folder / "data/a.csv")

    Path("data/a.csv").write_text("written by the next call")

    assert project.why_stale() == ""


def test_a_file_that_was_edited_while_the_call_ran_makes_it_stale(project):
    edit = "os.system(f'echo >> {HERE}/data/a.csv')"

    project.call(f"def f(): (HERE / 'data/a.csv').read_text(), {edit}")

    assert project.why_stale() == "data/a.csv has changed"


def test_caches_and_the_source_for_a_traceback_make_nothing_stale(project):
    Path(".cache").mkdir()
    files = Path(".cache/index"), Path("train.py")
    for file in files:
        file.write_text("old")
    reads = "(HERE / '.cache/index').read_text(), linecache.getline(f'{HERE}/train.py', 1)"

    assert project.call(f"import linecache\ndef f(): return {reads}") == ("old", "old\n")
    for file in files:
        file.write_text("new")

    assert project.why_stale() == ""


def test_a_copy_of_the_project_compares_with_its_own_files(project, tmp_path):
    project.call("def f(): return (HERE / 'data/a.csv').read_text()")

    os.chdir(shutil.copytree(project.folder, tmp_path / "copy"))

    assert project.why_stale() == ""
    Path("data/a.csv").write_text("new")
    assert project.why_stale() == "data/a.csv has changed"


def test_a_file_too_large_to_hash_is_compared_by_its_size_and_time(project):
    os.truncate("data/a.csv", call_reads.HASHED_BYTES_MAX + 1)
    project.call("def f(): open(HERE / 'data/a.csv').close()")

    os.chmod("data/a.csv", 0o400)
    assert project.why_stale() == ""
    os.utime("data/a.csv", (1, 1))
    assert project.why_stale() == "data/a.csv has changed"


def test_the_files_of_a_call_that_opens_too_many_are_not_checked(project):
    project.call(f"""
def f():
    for number in range({call_reads.FILES_MAX + 1}):
        try: open(f"{{HERE}}/{{number}}")
        except OSError: pass
""")

    assert project.verdict() == Done(("files",))


def test_another_machines_file_at_the_same_path_is_not_checked(project, monkeypatch):
    project.is_local = False
    monkeypatch.setattr(call_reads, "inode_of", lambda _: 1)

    project.call("def f(file): return file.read_text()", project.folder / "data/a.csv")

    assert project.verdict() == Done(("files",))


def test_only_a_variable_that_the_users_code_reads_by_name_counts(project, monkeypatch):
    project.inherited = "RATE", "COPIED", "HF_TOKEN", "PGPASSWORD"
    for name in project.inherited:
        monkeypatch.setenv(name, f"hf_{'x' * 34}" if name == "HF_TOKEN" else "1")
    project.call("""
def copy(): dict(os.environ), os.environ.copy()
def f():
    os.getenv("RATE"), os.environ["HF_TOKEN"], os.environ["PGPASSWORD"], "UNSET" in os.environ
    copy()
""")
    assert (project.why_stale(), project.lacks()) == ("", "")

    for name in (*project.inherited, "UNSET"):
        monkeypatch.setenv(name, "2")

    assert project.why_stale() == "$RATE has changed; $UNSET has changed"


@pytest.mark.parametrize(
    ("name", "old", "new", "is_noticed"),
    [
        ("PAD_TOKEN", "<pad>", "<|reserved_special_token_0|>", True),
        ("MAX_TOKENS", "100", "200", True),
        ("DATA_MD5", "9e107d9d372bb6826bd81d3542a419d6", "e4d909c290d0fb1ca068ffaddf22cbd0", True),
        ("LAB_TOKEN", "0a1b" * 10, "2c3d" * 10, False),
        ("OPENAI", f"sk-{'a' * 20}", f"sk-{'b' * 20}", False),
    ],
)
def test_a_changed_setting_is_noticed_and_a_renewed_credential_is_not(
    project, monkeypatch, name, old, new, is_noticed
):
    project.inherited = (name,)
    monkeypatch.setenv(name, old)
    project.call(f"def f(): os.environ[{name!r}]")

    monkeypatch.setenv(name, new)

    assert project.why_stale() == (f"${name} has changed" if is_noticed else "")


def test_an_upgrade_of_an_imported_library_makes_the_result_stale(project):
    project.install("scikit_learn", "1.0", "sklearn")
    project.install("other", "1.0", "other")
    project.call("def f(): import sklearn")

    project.install("other", "2.0", "other")
    assert project.why_stale() == ""
    project.install("scikit_learn", "1.1", "sklearn")
    assert project.why_stale() == "the version of scikit_learn has changed"


@pytest.mark.parametrize(
    ("search", "is_local"),
    [
        ("glob.glob('data/*.csv')", True),
        ("glob.glob('data/*.csv')", False),
        ("[*glob.iglob('**/a.*', recursive=True)]", False),
        ("glob.glob('*.csv', root_dir='data')", True),
        ("[*Path('data').glob('*.csv')]", True),
        ("[*Path.cwd().rglob('*.csv')]", True),
        ("[*Path('data').iterdir()]", True),
        ("os.unlink('file'), os.listdir()", True),
        ("os.scandir(b'data')", True),
        ("[*os.walk('data')]", False),
        (
            "multiprocessing.get_context('fork').Pool(1).apply(exec, ['import os; os.listdir(\"data\")', {'__name__': '__main__'}])",
            True,
        ),
    ],
)
def test_a_search_that_finds_files_only_beside_the_script_fails_at_once(project, search, is_local):
    project.is_local = is_local

    with pytest.raises(CallError, match=r'has data.*copy="\."'):
        project.call(f"def f(): {search}; (HERE / 'went-on').touch()")

    assert not Path("went-on").exists()


def test_a_failed_search_fails_the_call_even_if_the_function_catches_the_error(project):
    with pytest.raises(CallError, match=r"no data/\* in its own folder"):
        project.call("def f():\n try: return os.listdir('data')\n except BaseException: return []")


@pytest.mark.parametrize(
    "search",
    [
        "glob.glob('data/*.jpg')",
        "glob.glob('*.csv')",
        "[*Path('data').glob('*.jpg')]",
        "[*Path().rglob('d*.csv')]",
        "glob.glob('data/a.csv')",
        "os.path.exists('data') or Path('data/a.csv').is_file()",
        "glob.glob('saved/*.pt') + glob.glob('*.png') + glob.glob('outputs/*')",
        "os.mkdir('data') or Path('data/c.csv').touch() or not glob.glob('data/*.csv')",
        "eval('glob.glob(\"data/*\")', {'__name__': 'library', 'glob': glob})",
    ],
)
def test_other_empty_searches_and_checks_for_a_file_do_not_fail(project, search):
    for name in "saved/last.pt", "plot.png", "outputs/f-0/plot.png":
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    keys = {"checkpoints": "saved/", "outputs": ["*.png"]}
    project.surroundings = ScriptSurroundings(keys, is_local=True)

    assert not project.call(f"def f(): return {search}")


@pytest.mark.parametrize("is_local", [True, False])
def test_what_a_call_reads_of_a_copy_is_compared_with_the_original(project, is_local):
    shutil.copytree("data", project.node / "data")
    project.surroundings = ScriptSurroundings({"copy": "."}, is_local=is_local)
    project.call("def f(): os.listdir('data'), open('data/a.csv').close(), open('data/x.csv', 'w')")
    assess = partial(project.surroundings.assess_staleness, recorded_reads(project.node))

    Path("data/b.csv").write_text("new")
    assert assess(is_copy_edited=True) == Done()
    Path("data/a.csv").write_text("new")
    Path("data/c.csv").touch()

    reasons = stale_reasons_text(assess(is_copy_edited=True).reasons)
    assert reasons == "data/a.csv has changed; data/*.csv has changed"
    assert assess(is_copy_edited=False) == Done()


def test_a_variable_that_the_nodes_python_environment_changes_repeats_nothing(project):
    project.of_node = {"PATH": "/of/requirements"}
    project.call("def f(): os.environ['PATH']")

    surroundings = ScriptSurroundings({"requirements": "requirements.txt"}, is_local=True)

    assert surroundings.assess_staleness(recorded_reads(project.node)) == Done()


def test_a_file_that_a_failed_call_names_and_lacks_is_named_though_it_was_never_opened(project):
    with pytest.raises(FileNotFoundError):
        project.call("def f(): os.stat('data/a.csv')")

    assert "lacks data/a.csv" in project.lacks()


def test_a_name_that_the_call_has_found_or_made_is_not_missed(project):
    for name in ("config.toml", "model.pt"):
        Path(name).touch()

    project.call("""
import tempfile
def f():
    (HERE / "config.toml").read_text(), Path("model.pt").touch(), "data/a.csv"
    with tempfile.TemporaryDirectory() as folder:
        os.mkdir(f"{folder}/data")
""")

    assert project.lacks() == ""


def test_a_variable_that_only_the_script_has_is_named_and_repeats_nothing(project, monkeypatch):
    monkeypatch.setenv("RATE", "5")

    assert project.call("def f(): return os.environ.get('RATE', 'default')") == "default"

    assert 'value of RATE; pass env={"RATE": os.environ["RATE"]}' in project.lacks()
    assert project.why_stale() == ""


def test_a_search_through_the_project_is_not_stale_by_new_results(project):
    Path("outputs/tune-0").mkdir(parents=True)
    project.call("def f(): return [file.read_text() for file in HERE.rglob('*.csv')]")

    Path("outputs/tune-1").mkdir()

    assert project.why_stale() == ""


def test_a_folder_of_data_counts_with_all_its_kinds_of_files_even_after_mkdir(project):
    Path("data/1.jpg").touch()
    project.call("""
def f():
    (HERE / "data").mkdir(exist_ok=True)
    return (HERE / "data/a.csv").read_text(), len([*HERE.glob("data/*.jpg")])
""")

    Path("data/2.jpg").touch()

    assert project.why_stale() == "data/*.jpg has changed"


def test_a_log_that_only_a_configuration_names_makes_nothing_stale(project):
    Path("run.log").touch()
    project.call("def f(config): pass", {"log": project.folder / "run.log"})

    Path("run.log").write_text("a line of the script")

    assert project.verdict() == Done(("files",))


@pytest.mark.parametrize(
    "run", ["read()", "multiprocessing.get_context('fork').Pool(1).apply(read)"]
)
@pytest.mark.usefixtures("inheriting")
def test_a_file_outside_the_project_that_nothing_names_is_reported_as_not_checked(project, run):
    Path("../other.txt").touch()
    read = "Path(os.getcwd()).with_name('other.txt').read_text"

    project.call(f"def f(): read = {read}; {run}")

    assert project.verdict() == Done(("files",))


def test_a_variable_from_an_earlier_scripts_reconciler_is_named_and_stale(project, monkeypatch):
    monkeypatch.setenv("TOKENIZER", "bert")
    project.of_node = {"TOKENIZER": "gpt2"}

    project.call("def f(): return os.environ['TOKENIZER']")

    assert "value of TOKENIZER" in project.lacks()
    assert project.why_stale() == "$TOKENIZER has changed"


def test_a_call_carries_nothing_from_which_a_variable_can_be_guessed(project, monkeypatch):
    monkeypatch.setenv("SSHPASS", "hunter2")

    project.call("def f(): os.environ['SSHPASS'] = 'own'; os.environ['SSHPASS']")

    assert call_reads.digest_of(b"hunter2")[:8].encode() not in (project.node / "file").read_bytes()
    assert project.lacks() == ""


@pytest.mark.parametrize(
    "body",
    [
        "os.system(f'cat {folder}/* >/dev/null')",
        "[os.system(f'cat {file} >/dev/null') for file in folder.iterdir()]",
    ],
)
@pytest.mark.usefixtures("inheriting")
def test_a_folder_whose_files_only_another_program_opens_is_not_checked(project, body):
    project.call(f"def f(folder): {body}", project.folder / "data")

    assert project.verdict() == Done(("files",))


def test_a_file_that_the_call_has_only_probed_is_named_or_makes_it_stale(project):
    project.call("def f(): os.path.isfile('data/a.csv'), (HERE / 'own.toml').exists()")
    assert project.why_stale() == ""
    assert "lacks data/a.csv" in project.lacks()

    Path("own.toml").touch()

    assert project.why_stale() == "own.toml has changed"


def test_a_variable_that_the_script_sets_after_the_runs_start_is_named_and_repeats_nothing(
    project, monkeypatch
):
    monkeypatch.setenv("LANG", "de")
    project.of_node = {"LANG": "de"}
    project.surroundings = ScriptSurroundings({}, is_local=True)
    monkeypatch.setenv("LANG", "fr")

    project.call("def f(): return os.environ['LANG']")

    assert "value of LANG" in project.lacks()
    assert project.why_stale() == ""


def test_a_call_can_use_os_stat_like_the_built_in_function(project):
    assert project.call("""
import pickle
def f():
    class Disk: stat = os.stat
    return Disk().stat(".") and pickle.loads(pickle.dumps(os.stat)) in os.supports_fd
""")


def test_a_file_beside_a_module_that_another_machine_lacks_is_named_with_copy(project):
    with pytest.raises(FileNotFoundError):
        project.call("def f(): open('.call-modules/data/a.csv')")

    assert 'not data/a.csv beside them; if it needs that, pass copy="."' in project.lacks()


def fetched(project, name):
    """Put the last call's outcome where a run keeps it, and return what the call has read."""
    return recorded_reads(shutil.copytree(project.node, project.folder / "outputs" / name))


@pytest.mark.parametrize(
    ("body", "added"),
    [
        ("(RUNS / f'version_{len(os.listdir(RUNS))}').mkdir()", "mine"),
        (
            "[*RUNS.glob(f'{n}*.pt')], (RUNS / 'part').touch(), (RUNS / 'part').rename(file)",
            "0a.pt",
        ),
        ("(RUNS / str(n)).mkdir(), [*RUNS.rglob('*.pt')], (RUNS / f'{n}/a.pt').touch()", "mine"),
        ("[(RUNS / f'{other}.pt').exists() for other in range(4)], file.touch()", "3.pt"),
        (
            "os.listdir(RUNS), sqlite3.connect(file).close(), os.symlink(file, f'{file}.best')",
            "3.pt",
        ),
    ],
)
def test_what_other_calls_have_made_is_no_change_and_a_file_of_the_user_is(project, body, added):
    Path("runs").mkdir()
    surroundings = ScriptSurroundings({}, is_local=True)
    reads = []
    for n, name in enumerate(["f-0", "earlier/f-1-20260101-120000", "f-1"]):
        project.call(f"RUNS = HERE / 'runs'\ndef f(n): file = RUNS / f'{{n}}.pt'; {body}", n)
        reads.append(fetched(project, name))
        assert {type(surroundings.assess_staleness(each)) for each in reads} == {Done}

    Path("runs", added).touch()

    assert not isinstance(surroundings.assess_staleness(reads[0]), Done)


def test_a_call_that_only_reads_a_folder_is_stale_once_another_call_adds_to_it(project):
    project.call("def f(): return [file.read_text() for file in HERE.glob('data/*.csv')]")
    reads = fetched(project, "f-0")

    project.call("def f(): (HERE / 'data/c.csv').touch()")
    fetched(project, "f-1")

    verdict = ScriptSurroundings({}, is_local=True).assess_staleness(reads)
    assert stale_reasons_text(verdict.reasons) == "data/*.csv has changed"


def test_a_call_is_stale_once_its_own_file_in_a_listed_folder_is_removed(project):
    project.call("def f(): os.listdir(HERE / 'data'), (HERE / 'data/c.csv').touch()")
    fetched(project, "f-0")

    Path("data/c.csv").unlink()

    assert project.why_stale() == "data/*.csv has changed"


def test_the_hash_seed_is_neither_missed_nor_a_change(project, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    of_older_release = Reads(
        variables={"PYTHONHASHSEED": ""}, lacking_variables=("PYTHONHASHSEED",)
    )
    surroundings = ScriptSurroundings({}, is_local=True)

    project.call("def f(): os.getenv('PYTHONHASHSEED')")

    for reads in recorded_reads(project.node), of_older_release:
        assert (
            surroundings.assess_staleness(reads),
            [*surroundings.missing_input_warnings(reads)],
        ) == (
            Done(),
            [],
        )


def test_the_numbered_folder_of_a_killed_call_is_no_change(project):
    Path("runs").mkdir()
    project.call("def f(): os.listdir(HERE / 'runs'), (HERE / 'runs/version_0').mkdir()")
    reads = fetched(project, "f-0")

    Path("runs/version_1").mkdir()

    assert isinstance(ScriptSurroundings({}, is_local=True).assess_staleness(reads), Done)


def rented(**keys):
    return ScriptSurroundings(keys, is_local=False, is_rented=True)


def test_a_rented_machine_is_told_nothing_about_this_computer(project, monkeypatch):
    monkeypatch.setenv("OF_THE_SCRIPT", "1")

    scope = rented(copy="data").settings_for_tracking_reads([f"{project.folder}"], ["data/a.csv"])

    assert [*filter(None, scope.values())] == ["<project>", "<copy>"]


def test_a_rented_machines_reads_are_compared_with_a_copy_below_the_project(project):
    shutil.copytree("data", project.node, dirs_exist_ok=True)
    project.surroundings = script = rented(copy="data")
    project.call("def f(): os.listdir(), open('a.csv').close(), os.environ.get('UNSET')")
    reads = script.reads_inside_copy(recorded_reads(project.node))

    Path("data/b.csv").write_text("new")
    assert script.assess_staleness(reads, is_copy_edited=True) == Done(("env", "libraries"))
    Path("data/a.csv").write_text("new")
    Path("data/c.csv").touch()

    reasons = stale_reasons_text(script.assess_staleness(reads, is_copy_edited=True).reasons)
    assert reasons == "data/a.csv has changed; data/*.csv has changed"


@pytest.mark.parametrize(
    "name", ["a.csv", "<copy>/../a", "<copy>/{}/a", "<copy>/link/a", "<copy>/a\0", "{}/data/a.csv"]
)
def test_a_rented_machines_path_outside_copy_is_not_looked_at(project, name):
    Path("data/link").symlink_to(project.folder)
    paths = {name.format(project.folder): "1 2 3"}

    reads = rented(copy="data").reads_inside_copy(Reads(paths, paths, paths, paths, made=(*paths,)))

    assert reads == Reads(unchecked=("files", "env", "libraries"))


@pytest.mark.parametrize(
    ("search", "fails"),
    [
        ("glob.glob('data/*.csv')", True),
        ("[*Path().rglob('*.csv')]", True),
        ("[*os.walk('data')]", True),
        ("glob.glob('data/*.png')", False),
        ("glob.glob('data/a.csv')", False),
        ("glob.glob('saved/*')", False),
    ],
)
def test_the_script_judges_the_empty_searches_of_a_rented_machine(project, search, fails):
    Path("saved").mkdir()
    Path("saved/last").touch()
    project.surroundings = script = rented(checkpoints="saved")

    assert project.call(f"def f(): return {search}") == []

    assert ("has data/a.csv" in script.failed_search(recorded_reads(project.node))) == fails
    assert bool(script.failed_search(recorded_reads(project.node))) == fails


def test_an_edit_of_copy_does_not_repeat_a_call_that_read_only_its_inputs(project):
    shutil.copytree("data", project.node / "sets")
    keys = {"copy": ".", "inputs": {"sets": "data"}}
    project.surroundings = script = ScriptSurroundings(keys, is_local=False)

    project.call("def f(): os.listdir('sets'), open('sets/a.csv').close()")

    assert script.assess_staleness(recorded_reads(project.node), is_copy_edited=True) == Done()


@pytest.fixture
def inheriting(project, monkeypatch):
    """A project whose calls inherit all of the script's few variables."""
    for name in os.environ.keys() - {"PATH"}:
        monkeypatch.delenv(name)
    for name in ("LR", "OTHER", "TERM", "SSH_TTY"):
        monkeypatch.setenv(name, "1")
    project.inherited = os.environ
    (project.node / "train.py").write_text("import os; os.getenv('LR'), os.getenv('TERM')")
    return project


def set_variables(monkeypatch, value, *names):
    for name in names:
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    "body",
    [
        f"subprocess.check_output([{sys.executable!r}, 'train.py'])",
        f"subprocess.check_output([{sys.executable!r}, '-m', 'train'])",
        "os.system('echo $LR $SSH_TTY >/dev/null')",
        "os.environ.copy().get('LR')",
        "{**os.environ}['LR']",
        "os.path.expandvars('$LR')",
    ],
)
def test_a_variable_that_a_call_names_counts_and_others_are_not_checked(
    inheriting, monkeypatch, body
):
    inheriting.call(f"def f(): {body}")
    assert inheriting.verdict() == Done()

    set_variables(monkeypatch, "2", "OTHER", "TERM", "SSH_TTY")
    assert inheriting.verdict() == Done(("inherited",))
    set_variables(monkeypatch, "2", "LR")
    assert inheriting.why_stale() == "$LR has changed"


@pytest.mark.parametrize(
    ("body", "unchecked"),
    [
        ("pass", ()),
        ("multiprocessing.get_context('fork').Pool(1).apply(os.getenv, ['LR'])", ("inherited",)),
    ],
)
def test_only_a_call_that_passes_on_its_variables_has_unchecked_ones(
    inheriting, monkeypatch, body, unchecked
):
    inheriting.call(f"def f(): {body}")

    set_variables(monkeypatch, "2", "LR")

    assert inheriting.verdict() == Done(unchecked)


@pytest.mark.parametrize(
    ("name", "unchecked"),
    [("DB_PASSWORD", ()), ("SSHPASS", ("inherited",)), ("SORT_KEY", ("inherited",))],
)
def test_nothing_recorded_depends_on_a_secret_that_a_command_names(
    inheriting, monkeypatch, name, unchecked
):
    reads = []
    for value in "hunter2hunter", "swordfish":
        set_variables(monkeypatch, value, name)
        inheriting.call(f"def f(): os.system('true ${name}')")
        reads.append(recorded_reads(inheriting.node))

    assert reads[0] == reads[1]
    assert inheriting.verdict() == Done(unchecked)


@pytest.mark.parametrize("path", ["data/a.csv", ".call-modules/data/a.csv"])
def test_a_call_that_lacked_a_file_is_stale_once_after_copy_is_added(project, path):
    source = f"def f(): os.path.exists({path!r})"
    project.call(source)
    project.surroundings = script = ScriptSurroundings({"copy": "."}, is_local=True)

    verdict = script.assess_staleness(recorded_reads(project.node))
    assert stale_reasons_text(verdict.reasons) == "data/a.csv was added"
    assert script.assess_staleness(Reads(lacking_files=(path,))) == Done()

    # The node lacks the file again, as it does if Git ignores it.
    project.call(source)
    assert script.assess_staleness(recorded_reads(project.node)) == Done()


def test_the_summary_gives_each_reason_once():
    reuse = ReuseSummary()
    reuse.mark_call_as_rerun("f-0", ["$A has changed", "$B has changed"])
    reuse.mark_call_as_rerun("f-1", ["$B has changed"])
    reuse.unchecked.add("inherited")

    assert str(reuse) == (
        "kept 0 results; 2 repeated ($B has changed; $A has changed); "
        "not checked for changes: inherited variables"
    )
