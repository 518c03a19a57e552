"""What a script has set in its own modules reaches its calls and their keys, and nothing else does."""

import importlib
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster_reconciler.actors.functions.calls import CallPacker
from cluster_reconciler.actors.functions.outcomes import read_outcome
from cluster_reconciler.actors.functions.state import changes, reach

pytestmark = pytest.mark.process


class Script:
    """A script in this process with the module `conf`, whose calls run in another folder."""

    def __init__(self, node):
        self.node = node
        self.scope = {"__name__": "__main__"}
        self.cells = itertools.count()
        self.packer = CallPacker()

    def begin(self, module):
        Path("conf.py").write_text(module)
        importlib.invalidate_caches()
        self.run("import conf")

    def run(self, source):
        file = self.node.with_name(f"cell-{next(self.cells)}.py")
        file.write_text(source)
        exec(compile(source, file, "exec"), self.scope)

    def call(self):
        return self.packer.pack(self.scope.get("f") or sys.modules["conf"].f, (), {})

    def value_of(self, call, **env):
        call.save(self.node / "file")
        subprocess.run([sys.executable, "-S", "file"], cwd=self.node, env=env, check=False)
        return read_outcome(self.node, call.key, call.classes, trust=True)


@pytest.fixture
def script(tmp_path, monkeypatch):
    for name in ("project", "node"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.syspath_prepend(tmp_path / "project")
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    yield Script(tmp_path / "node")
    sys.modules.pop("conf", None)


@pytest.mark.parametrize(
    ("module", "change"),
    [
        ("N = 1\ndef f(): return N", "conf.N = ?"),
        ("C = {'n': [1]}\ndef f(): return C['n'][0]", "conf.C['n'][0] = ?"),
        ("def f(): return globals().get('N', 1)", "conf.N = ?"),
        ("class C: _n = 1\ndef f(): return C()._n", "conf.C._n = ?"),
        ("C = {'n': 1}\ndef f(c=C): return c['n']", "conf.C['n'] = ?"),
        (
            "import threading\nC = {'n': 1, 'lock': threading.RLock()}\ndef f(): return C['n']",
            "conf.C['n'] = ?",
        ),
        (
            "import threading\nC = threading.local()\ndef f(): return vars(C).get('n')",
            "conf.C.n = ?",
        ),
        ("class C:\n __slots__ = 'n',\nc = C()\ndef f(): return c.n", "conf.c.n = ?"),
        ("class C(dict): n = 1\nc = C()\ndef f(): return c.n", "conf.c.n = ?"),
        ("PAD_TOKEN = '1'\ndef f(): return int(PAD_TOKEN)", "conf.PAD_TOKEN = '?'"),
        ("import os\nD = os.path.abspath('1')\ndef f(): return int(D[-1])", "conf.D = '/?'"),
        ("def f(): return f.n\nf.n = 1", "conf.f.n = ?"),
        (
            "class C:\n def __call__(s): return 1\ndef f(): return C()()",
            "conf.C.__call__ = lambda s: ?",
        ),
        (
            "import functools\nN = 1\n@functools.cache\ndef g(): return N\ndef f(): return g()",
            "conf.N = ?",
        ),
    ],
)
def test_a_changed_variable_arrives_and_gives_the_call_a_new_key(script, module, change):
    script.begin(module)
    calls = [script.call()]

    for value in "232":
        script.run(change.replace("?", value))
        calls.append(script.call())

    assert script.value_of(calls[2]) == 3
    assert len({call.key for call in calls}) == 3 and calls[1].key == calls[3].key
    assert not any(call.warnings for call in calls)


def test_a_change_that_the_call_cannot_read_and_a_renewed_secret_keep_the_key(script):
    script.begin("OTHER, API_KEY = 1, ''\ndef g(): return OTHER\ndef f(): return API_KEY")
    script.run("conf.API_KEY = 'old'")
    before = script.call()

    script.run("conf.OTHER, conf.API_KEY = 2, 'new'")

    assert script.call().key == before.key
    assert script.value_of(script.call()) == "new"


def test_a_value_that_a_module_computes_for_its_machine_stays_the_nodes_own(script):
    script.begin("""
import os
DEVICE = "cuda" if "GPU" in os.path.expandvars("$KIND") else "cpu"
RATE = 1
def f(): return DEVICE, RATE
""")
    script.run("conf.RATE = 5")

    assert script.value_of(script.call(), KIND="GPU") == ("cuda", 5)


def test_a_timestamp_is_named_and_is_in_no_key_even_beside_a_changed_field(script):
    script.begin("""
import time, types
STAMP = time.strftime("%H:%M")
current = types.SimpleNamespace(rate=1, began=time.time())
def f(): return STAMP and current.rate
""")
    script.run("conf.STAMP = 'a minute ago'; conf.current.rate = 5")
    before = script.call()

    script.run("conf.STAMP = 'now'; conf.current.began += 1")

    assert script.call().key == before.key and script.value_of(before) == 5
    assert ["conf.STAMP, conf.current.began, as" in text for text in before.warnings] == [True]


def test_what_the_script_has_not_changed_in_a_variable_keeps_its_identity(script):
    script.begin("""
import enum
Mode, MISSING, FAST = enum.Enum("Mode", "A B"), object(), object()
C = {"mode": Mode.A, "limit": MISSING, "speed": None}
def f(limit=MISSING): return C["mode"] is Mode.B, C["limit"] is limit is MISSING, C["speed"] is FAST
""")
    script.run("conf.C.update(mode=conf.Mode.B, speed=conf.FAST)")

    assert script.value_of(script.call()) == (True, True, True)


@pytest.mark.parametrize("name", ["A", "z"])
@pytest.mark.parametrize("chosen", ["conf.SIZES['large']", "{'n': 2}"])
def test_choosing_another_preset_leaves_the_default_preset_as_it_is(script, name, chosen):
    script.begin(f"""
SIZES = dict(small=dict(n=1), large=dict(n=2))
SMALL = {name} = SIZES["small"]
def f(): return {name}["n"], SMALL["n"], SIZES
""")
    script.run(f"conf.{name} = {chosen}")

    assert script.value_of(script.call()) == (2, 1, {"small": {"n": 1}, "large": {"n": 2}})


@pytest.mark.parametrize("change", ["del C['a']", "C['a'] = C.pop('a')", "C['c'] = 3"])
def test_a_dict_arrives_with_the_keys_and_the_order_that_it_has_in_the_script(script, change):
    script.begin("C = {'a': 1, 'b': 2}\ndef f(): return [*C]")
    script.run(f"C = conf.C; {change}")

    assert script.value_of(script.call()) == [*script.scope["C"]]


def test_a_connection_that_the_script_has_opened_is_named_and_the_call_opens_its_own(script):
    script.begin("""
import sqlite3
_db, _is_ready = None, False
def f():
    global _db, _is_ready
    if not _is_ready:
        _db, _is_ready = sqlite3.connect(":memory:"), True
    return _db.execute("select 7").fetchone()[0]
""")
    script.run("conf.f()")
    call = script.call()
    script.run("conf._db.close()")

    assert script.value_of(call) == 7
    assert (
        "conf._db cannot be pickled, so calls get conf._db, conf._is_ready as" in call.warnings[0]
    )


@pytest.mark.parametrize(
    ("cleaning", "why"),
    [
        ("open(HERE / 'out/a', 'w').close()", ""),
        ("open(os.path.abspath('out/a'), 'a').write('more')", ""),
        ("shutil.rmtree(HERE / 'out', ignore_errors=True)", "may change"),
        ("sqlite3.connect(HERE / 'out/a').close()", "may change"),
        ("os.chdir(HERE); shutil.rmtree('out')", "may change"),
        ("import tempfile; tempfile.NamedTemporaryFile().close()", ""),
        ("import tempfile; tempfile.TemporaryDirectory().cleanup()", ""),
        ("os.system(f'rm -r {HERE}/out')", "starts another program"),
    ],
)
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_fresh_import_changes_no_file_of_the_user(script, cleaning, why):
    Path("out").mkdir()
    script.begin(f"""
import os, pathlib, shutil, sqlite3
HERE = pathlib.Path(__file__).parent
{cleaning}
def f(): return HERE
""")
    Path("out").mkdir(exist_ok=True)
    Path("out/a").write_text("a result")

    warnings = script.call().warnings

    assert Path("out/a").read_text() == "a result"
    assert ["conf.HERE" in text and why in text for text in warnings] == [True] * bool(why)


def test_a_module_that_reads_a_file_of_the_project_at_its_import_can_be_compared(script):
    Path("rate.txt").write_text("1")
    script.begin("with open('rate.txt') as file: N = int(file.read())\ndef f(): return N")

    assert not script.call().warnings and os.listdir().count("rate.txt") == 1


def test_a_notebook_does_not_undo_an_edit_of_a_module_with_the_old_value(script):
    script.begin("N = 1\ndef f(): return N")
    script.call()

    Path("conf.py").write_text("N = 22\ndef f(): return N")

    assert script.value_of(script.call()) == 22
    assert "conf.py was edited after its import and not" in script.call().warnings[0]
    importlib.reload(sys.modules["conf"])
    assert not script.call().warnings


def test_a_module_of_definitions_and_constants_is_not_imported_again(script, monkeypatch):
    monkeypatch.setattr(changes, "fingerprint_fresh_import", None)
    script.begin("""
import logging, os.path as paths
from math import sqrt
log, RATE = logging.getLogger(), 0
SIZES = [1, 2]
class Net:
    @property
    def size(self): return SIZES
    @staticmethod
    def make(depth=3): return Net()
def f(): return log.info(sqrt(Net.make().size[0])), paths.sep
""")

    assert not script.call().warnings


def test_a_list_of_loaders_is_not_taken_for_data_that_the_module_has_read(script):
    script.begin("def load_a(): return 1\nloaders = [load_a]\ndef f(): pass")

    assert not script.call().unchecked


@pytest.mark.parametrize(("seed", "is_named"), [("0", True), ("", False)])
def test_a_modules_generator_is_named_if_calls_would_draw_the_same(script, seed, is_named):
    script.begin(f"import random\nrng = random.Random({seed})\ndef f(): return rng.random()")

    first, second = script.call(), script.call()

    assert (script.value_of(first) == script.value_of(second)) == is_named
    assert not first.warnings and len(second.warnings) == is_named


def test_a_pool_of_threads_that_the_script_has_used_still_works_in_the_call(script):
    script.begin("""
import concurrent.futures
POOL = concurrent.futures.ThreadPoolExecutor(2)
def f(): return POOL.submit(abs, -7).result(30)
""")
    script.run("conf.f()")
    call = script.call()
    script.run("conf.POOL.shutdown()")

    assert script.value_of(call) == 7


@pytest.mark.parametrize(
    ("module", "change"),
    [
        (
            "S, B = {'n': 1}, {'n': 9}\nALL, A = [S, B], S\ndef f(): return A, ALL",
            "conf.A = conf.B",
        ),
        ("C = {'n': 1}\ndef f(c=C): return C, c", "conf.C = {'n': 5}"),
        ("_NO = object()\nN = _NO\ndef f(x=_NO): return N, x is _NO", "conf.N = 5"),
        ("A = B = [1]\ndef f(a=A): return A, B, a, A is B", "conf.A.append(2)"),
    ],
)
def test_variables_that_share_an_object_or_no_longer_do_arrive_as_they_are(script, module, change):
    script.begin(module)
    script.run(change)

    assert script.value_of(script.call()) == sys.modules["conf"].f()


def test_a_change_beside_a_lock_in_a_dict_with_other_keys_than_strings_is_named(script):
    script.begin("import threading\nSTEPS = {0: threading.Lock(), 1: 1}\ndef f(): return STEPS[1]")
    assert not script.call().warnings

    script.run("conf.STEPS[1] = 5")

    assert "conf.STEPS cannot be pickled" in script.call().warnings[0]


@pytest.mark.parametrize(
    "module",
    [
        "_on = False\ndef g():\n global _on\n if not _on: SET_UP; _on = True",
        "ON = False\ndef g():\n global ON\n if ON: return\n SET_UP; ON = True",
        (
            "_d = None\ndef g():\n global _d\n if _d is None: SET_UP; _d = 'cpu'\n"
            "def reset():\n global _d\n _d = None"
        ),
        (
            "class C:\n _on = False\n @classmethod\n def g(cls):\n"
            "  if not cls._on: SET_UP; cls._on = True\ng = lambda: C.g()"
        ),
        (
            "_on = False\ndef once(h):\n def wrapper():\n  global _on\n  if not _on: h(); _on = True\n"
            " return wrapper\n@once\ndef g(): SET_UP"
        ),
        "def g():\n if not g.done: SET_UP; g.done = True\ng.done = False",
        "_on, LOG = False, []\ndef g():\n global _on\n if not _on: SET_UP; _on = True; LOG.append(1)",
    ],
)
def test_a_function_that_the_script_has_tried_sets_itself_up_again(script, module, monkeypatch):
    monkeypatch.setenv("MODE", "")
    module = module.replace("SET_UP", "os.environ['MODE'] = 'set up'")
    script.begin(f"import os\n{module}\ndef f(): g(); return os.getenv('MODE')")
    untried = script.call()

    script.run("conf.f()")
    tried = script.call()

    assert script.value_of(tried) == "set up" and tried.key == untried.key
    assert ["as imported; if" in text for text in tried.warnings] == [True]


@pytest.mark.parametrize("loading", ["ROWS.extend([1])", "add()", "fill(ROWS)"])
def test_a_flag_is_sent_with_what_its_function_has_filled(script, loading):
    script.begin(f"""
ROWS, _done = [], False
def add(): ROWS.append(1)
def fill(rows): rows.append(1)
def f():
    global _done
    if not _done: {loading}; _done = True
    return ROWS
""")
    script.run("conf.f()")
    call = script.call()

    assert script.value_of(call) == [1]
    assert ["conf._done, and run again" in text for text in call.warnings] == [True]


@pytest.mark.parametrize(("name", "change"), [("N", "conf.N = 128"), ("_n", "conf.use(128)")])
def test_a_setting_arrives_although_the_function_would_fill_in_a_default(script, name, change):
    script.begin(f"""
{name} = None
def use(n):
    global {name}
    {name} = n
def f():
    global {name}
    if {name} is None: {name} = 32
    return {name}
""")
    script.run(change)

    assert script.value_of(script.call()) == 128


TIMED = """
import collections, functools, time
TIMES = collections.defaultdict(list)
def timed(function):
    @functools.wraps(function)
    def wrapper():
        now = time.perf_counter()
        {}
        return function()
    return wrapper
@timed
def f(): return 7
def report(): return TIMES
"""


@pytest.mark.parametrize(
    ("adding", "definition"),
    [
        ("TIMES['f'].append(now)", ""),
        ("TIMES['f'].append(now)", "@conf.timed\ndef f(): return 7"),
        ("TIMES.setdefault(function.__name__, []).append(now)", ""),
        ("TIMES['f'] = TIMES.get('f', 0) + now", ""),
        ("if 'f' not in TIMES: TIMES['f'] = 0\n        TIMES['f'] += now", ""),
    ],
)
def test_timings_that_a_call_only_adds_to_are_not_in_its_key(script, adding, definition):
    script.begin(TIMED.format(adding))
    script.run(definition or "f = conf.f")
    untried = script.call()

    script.run("f()")
    tried = script.call()

    assert (tried.key, tried.warnings, script.value_of(tried)) == (untried.key, (), 7)


@pytest.mark.parametrize(
    "reader",
    [
        "def g(): return C['n']",
        "def g(): return C.setdefault('n', 1)",
        "def g(c=C): return c['n']",
        "ALL = [C]\ndef g(): return ALL[0]['n']",
        "OTHER = C\ndef g(): return OTHER['n']",
        "def g(): return globals()['c'.upper()]['n']",
        "def g():\n import conf as this\n return this.C['n']",
    ],
)
def test_a_container_that_a_call_adds_to_and_reads_stays_in_its_key(script, reader):
    script.begin(f"C = {{}}\n{reader}\ndef f():\n C['seen'] = True\n return g()")
    script.run("conf.C['n'] = 2")
    before = script.call()

    script.run("conf.C['n'] = 3")

    assert script.call().key != before.key and script.value_of(script.call()) == 3


@pytest.mark.parametrize(
    "module",
    [
        "M = {}\ndef f(n=2):\n if n not in M: M[n] = n\n return M[n]",
        (
            "class C:\n on = False\n def go(self):\n  if not self.on: self.on = True\n"
            "M = C()\ndef f(): M.go()"
        ),
        (
            "class T:\n def __enter__(t): t.began = 1\n def __exit__(*_): pass\n"
            "M = T()\ndef f():\n with M: pass"
        ),
    ],
)
def test_other_working_memory_that_the_script_has_filled_is_named(script, module):
    script.begin(module)
    script.run("conf.f()")

    assert ["a copy of conf.M, and" in text for text in script.call().warnings] == [True]


@pytest.mark.parametrize(
    ("value", "field"),
    [
        ("types.SimpleNamespace(n=1)", ".n"),
        ("types.SimpleNamespace(n=1, began=time.time())", ".n"),
        ("{'n': 1}", "['n']"),
        ("{}", "['n']"),
        ("[1]", "[0]"),
        ("{'a': {'n': 1}}", "['a']['n']"),
    ],
)
def test_a_module_sees_what_the_scripts_function_sets_in_its_object(script, value, field):
    script.begin(f"import time, types\ncfg = {value}\ndef train(): return cfg{field}")
    script.run(f"from conf import cfg\ndef f():\n cfg{field} = 5\n return conf.train()")

    assert script.value_of(script.call()) == 5


def test_a_shared_object_has_the_scripts_settings_and_the_nodes_device(script):
    script.begin("""
import os, types
cfg = types.SimpleNamespace(n=1, epochs=1, device=os.path.expandvars("$KIND"), data=os.getcwd())
def train(): return cfg.n, cfg.epochs, cfg.device
""")
    script.run("from conf import cfg\ncfg.epochs = 9")
    script.run("def f():\n cfg.n = 5\n return conf.train(), cfg.data")

    assert script.value_of(script.call(), KIND="GPU") == ((5, 9, "GPU"), os.getcwd())


def test_a_long_list_is_walked_again_only_after_a_change(script, monkeypatch):
    script.begin("""
ROWS = [{"tags": [n]} for n in range(2000)]
N = 1
def size(): return N
def f(): return ROWS[0]["tags"][0]()
""")
    script.call()
    with monkeypatch.context() as patch:
        patch.setattr(reach, "_scan_container", None)
        script.call()

    script.run("conf.ROWS[0]['tags'][0] = conf.size; conf.N = 5")

    assert script.value_of(script.call()) == 5


@pytest.mark.parametrize(
    "function",
    [
        "def f(c=None):\n c, n = c or cfg, 5\n c.n = n",
        "def f(c=cfg):\n setattr(c, 'n', 5)",
        "def f():\n conf.tune(5, c=cfg)",
        "def f():\n cfg.use(5)",
        "def f():\n conf.Tuner(cfg).go()",
    ],
)
def test_a_write_under_another_name_reaches_even_a_closure_of_the_module(script, function):
    script.begin("""
class Config:
    def use(self, n): self.n = n
class Tuner:
    def __init__(self, c): self.c = c
    def go(self): self.c.n = 5
def tune(n, c): c.n = n
cfg = Config()
read = (lambda c: lambda: c.n)(cfg)
def train(): return cfg.n, read()
""")
    script.run(f"from conf import cfg\n{function}\n return conf.train()")

    assert script.value_of(script.call()) == (5, 5)


def test_an_object_that_is_only_read_stays_the_nodes_own_for_its_module(script):
    script.begin("import os\nC = {'d': os.path.expandvars('$KIND')}\ndef g(): return C.get('d')")
    script.run("from conf import C\ndef f(): return C['d'], conf.g()")

    assert script.value_of(script.call(), KIND="GPU") == ("$KIND", "GPU")


def test_a_container_that_is_read_to_compute_its_new_item_stays_in_the_key(script):
    script.begin("C = {}\ndef f(): C['loss'] = print(C['rate'])")
    script.run("conf.C['rate'] = 2")
    before = script.call()

    script.run("conf.C['rate'] = 3")

    assert script.call().key != before.key


def test_a_boolean_that_the_function_would_never_choose_is_a_setting(script):
    script.begin("AMP = None\ndef f():\n global AMP\n if AMP is None: AMP = True\n return AMP")
    script.run("conf.AMP = False")

    assert script.value_of(script.call()) is False


def test_a_function_without_source_also_shares_the_object_that_it_writes(script):
    script.begin("C = {'n': 1}\ndef g(): return C['n']")
    exec("from conf import C\ndef f():\n C['n'] = 5\n return conf.g()", script.scope)

    assert script.value_of(script.call()) == 5


def test_a_callable_object_shares_the_configuration_that_it_holds(script):
    script.begin("C = {'n': 1}\ndef g(): return C['n']")
    script.run("""
class Objective:
    def __call__(self):
        self.config |= {"n": 5}
        return conf.g()
f = Objective()
f.config = conf.C
""")

    assert script.value_of(script.call()) == 5
