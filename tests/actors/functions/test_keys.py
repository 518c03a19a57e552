"""A call's key changes with whatever the call can see, and with nothing else."""

import importlib
import json
import sys
import threading
from pathlib import Path

import pytest

from cluster_reconciler.actors.functions import errors
from cluster_reconciler.actors.functions.calls import CallPacker
from cluster_reconciler.actors.functions.outcomes import read_outcome


def packed(source, packer=None):
    """Run `source` as a notebook's cell, and pack a call of its `f`."""
    scope = {"__name__": "__main__"}
    exec(source, scope)
    return (packer or CallPacker()).pack(scope["f"], (), {})


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "def f(): return ?",
        "f = lambda: [lambda: ? for _ in 'a']",
        "def f(x=?): return x",
        "def f(*, x=?): return x",
        "N = {'a': [?]}\ndef f(): return N",
        "def g(): return ? + f()\ndef f(): return g()",
        "def make(n): return lambda: n\nf = make(?)",
        "def f(): return f.n\nf.n = ?",
        "def f():\n class A: n = ?\n return A",
        "from functools import partial\nf = partial(max, ?)",
        "import functools\n@functools.cache\ndef f(): return ?",
        "import contextlib\n@contextlib.contextmanager\ndef f(): yield ?",
        "class A:\n def g(self): return ?\nclass B(A):\n def h(self): self.g()\nf = B().h",
        "class A:\n @property\n def n(self): return ?\ndef f(): return A().n",
        "class A:\n @classmethod\n def g(cls): return ?\nf = A.g",
        "class A:\n def __call__(self): return self.n\nf = A()\nf.n = ?",
        "import enum\nclass A(enum.Enum): X = ?\ndef f(): return A.X",
    ],
)
def test_an_edit_of_what_a_function_reaches_changes_its_key_and_an_edit_elsewhere_does_not(source):
    original = source.replace("?", "1")
    moved = "def unrelated(): pass\n" + original.replace("\n", "\n# note\n\n")

    assert packed(original).key == packed(moved).key != packed(source.replace("?", "2")).key


def test_the_state_of_a_generator_is_in_the_key_unless_it_is_the_global_one():
    shared = "from random import random, seed\nseed(?)\ndef f(): return random()"
    own = "from random import Random\nrandom = Random(?).random\ndef f(): return random()"

    assert packed(shared.replace("?", "1")).key == packed(shared.replace("?", "2")).key
    assert packed(own.replace("?", "1")).key != packed(own.replace("?", "2")).key


def test_the_level_of_logging_is_in_no_key(caplog):
    source = "import logging\nlog = logging.getLogger('trainer')\ndef f(): log.info('begun')"
    key = packed(source).key

    caplog.set_level("INFO", "trainer")

    assert packed(source).key == key


def test_arguments_that_a_function_can_tell_apart_have_different_keys():
    shared = []
    values = [1, 1.0, True, "1", b"1", Path("1"), 0.0, -0.0, None, [1], (1,), {1}, frozenset({1})]
    values += [{"a": 1, "b": 2}, {"b": 2, "a": 1}, ("ab", "c"), ("a", "bc"), [[], []], [shared] * 2]

    calls = [CallPacker().pack(repr, [value], {}) for value in values]

    assert not any(call.why_no_key for call in calls)
    assert len({call.key for call in calls}) == len(values)


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Make the package `mine` beside a notebook."""
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/__init__.py").touch()
    (tmp_path / "mine/model.py").write_text("def train():\n from . import deep")
    (tmp_path / "mine/deep.py").write_text("N = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    yield tmp_path / "mine"
    for name in ("mine", "mine.model", "mine.deep"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    "source",
    [
        "from mine.model import train as f",
        "import mine.model\ndef f(): mine.model.train()",
        "def f(): from mine import model",
        "def f(target='mine.${kind}.train'): pass",
        "def f(target='mine.model.train'): pass",
        "def f(target='mine.model.train.create'): pass",
        "import os\ndef f(n): os.system(f'python mine/model.py --rate {n}')",
        "import importlib\ndef f(name): importlib.import_module(name)",
    ],
)
@pytest.mark.process
def test_an_edit_of_a_reached_module_changes_the_key_and_a_comment_does_not(project, source):
    packer, keys = CallPacker(), []

    for text in ("N = 1", "# note\nN = 1", "N = 2"):
        (project / "deep.py").write_text(text)
        keys.append(packed(source, packer).key)

    assert keys[0] == keys[1] != keys[2]


def test_a_computed_import_covers_a_package_that_is_not_beside_the_script(project, monkeypatch):
    (project.parent / "scripts").mkdir()
    monkeypatch.chdir("scripts")
    source = "def f(name): __import__(f'mine.{name}')"
    before = packed(source).key

    (project / "deep.py").write_text("N = 2")

    assert before != packed(source).key == packed(source).key


def test_reinstalling_a_package_that_only_a_string_names_changes_the_key(tmp_path, monkeypatch):
    (about := tmp_path / "site-packages/mine-1.dist-info").mkdir(parents=True)
    (about / "direct_url.json").touch()
    monkeypatch.syspath_prepend(about.parent)
    keys = set()

    for digest in "aab":
        (about / "RECORD").write_text(f"mine/model.py,sha256={digest},1")
        keys.add(packed("def f(target='mine.model.Net'): pass").key)

    assert len(keys) == 2


@pytest.mark.parametrize(
    ("module", "source", "has_key"),
    [
        ("def g(): sys.path.append('lib')", "from mine.model import g as f", False),
        ("sys.path.append('lib')", "def f(): import mine.model", False),
        ("sys.path.append('lib')\ndef g(): pass", "from mine.model import g as f", True),
    ],
)
def test_a_call_has_no_key_if_a_module_extends_sys_path_only_on_the_node(
    project, module, source, has_key
):
    (project / "model.py").write_text(f"import sys\n{module}")

    assert (not packed(source).why_no_key) == has_key


def test_a_running_script_keeps_its_modules_until_it_reloads_them(project, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "script.py", raising=False)
    packer, source = CallPacker(), "from mine.model import train as f"
    before = packed(source, packer).key

    (project / "model.py").write_text("def train(): pass")

    assert packed(source, packer).key == before
    importlib.reload(sys.modules["mine.model"])
    assert packed(source, packer).key != before


def test_a_call_that_loads_unknown_code_has_no_key_and_says_why():
    first, second = (packed("def f(): exec(open('a.py').read())") for _ in range(2))

    assert first.key != second.key
    assert first.why_no_key == "f loads code with exec"
    assert "run_path" in packed("from runpy import run_path as f").why_no_key
    assert "sys.path" in packed("import sys\ndef f(): sys.path.append('lib')").why_no_key


def test_an_unpicklable_argument_is_named():
    with pytest.raises(errors.NotPicklable, match="the argument guard of print cannot be pickled"):
        CallPacker().pack(print, [1], {"guard": threading.Lock()})


@pytest.mark.parametrize(
    ("head", "kind"),
    [
        ({"kind": 1}, errors.CallLost),
        ({"kind": "returned"}, errors.UntrustedValue),
        ({"kind": "returned", "plain": '{"eval": "1"}'}, errors.NotPicklable),
        ({"kind": "returned", "plain": '{"numpy": ["|O8", [1], ""]}'}, errors.NotPicklable),
        *(
            ({"kind": "raised", "type": name, "plain": '[[], {"dict": []}]'}, errors.RemoteError)
            for name in ("builtins:SystemExit", "builtins:print", "this:Error")
        ),
    ],
)
def test_an_untrusted_outcome_runs_no_code(tmp_path, capsys, head, kind):
    prints = "cbuiltins\nprint\n(tR."
    (tmp_path / "call.outcome").write_text(f"{json.dumps({'key': 'k', **head})}\n{prints}")

    with pytest.raises(kind):
        read_outcome(tmp_path, "k", {}, trust=False)

    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    ("text", "reads"),
    [("N = os.environ['N']", 1), ("N = open('n').read()", 1), ("os.environ['N'] = '1'", 0)],
)
def test_a_call_names_the_settings_of_a_module_that_only_its_node_imports(project, text, reads):
    (project / "deep.py").write_text(f"import os\n{text}")

    assert packed("def f(): import mine.deep").unchecked == ("mine.deep.N",) * reads


@pytest.mark.parametrize(
    ("text", "counts"),
    [
        ("N = int(os.environ['N'])", True),
        ("with open('n') as file: N = {'n': file.read()}", True),
        ("def settings(): return {os.getenv('N')}\nN = settings()", True),
        ("N = {}\nN.update(n=os.getenv('N'))", True),
        ("os.environ.setdefault('N', '')\nSTAMP = os.urandom(8)", False),
        ("HF_TOKEN = os.getenv('N')", False),
    ],
)
@pytest.mark.process
def test_the_key_covers_what_a_module_reads_at_its_import(project, monkeypatch, text, counts):
    (project / "deep.py").write_text(f"import os\n{text}")
    calls = []

    for value in "112":
        monkeypatch.setenv("N", value)
        Path("n").write_text(value)
        importlib.reload(importlib.import_module("mine.deep"))
        calls.append(packed("from mine.model import train as f"))

    assert [call.key != calls[0].key for call in calls] == [False, False, counts]
    assert not calls[0].unchecked
