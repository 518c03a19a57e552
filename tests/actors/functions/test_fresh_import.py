"""A fresh import leaves nothing in the project, and still tells what the script has set."""

import os
import sys
import time
from pathlib import Path

import pytest

from cluster_reconciler.actors.functions.calls import CallPacker

pytestmark = pytest.mark.process

MODULE = """
import glob, os, pathlib, shutil, sqlite3, tempfile
HERE = pathlib.Path(__file__).parent
NEW = HERE / "snapshots" / str(os.getpid())
RATE = 1
SEEN = None
def f(): return RATE, SEEN
"""


@pytest.fixture
def pack(tmp_path, monkeypatch):
    """Import a module that ends with some code, set its rate, and check that packing adds nothing."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    for name in ("data", "snapshots"):
        Path(name).mkdir()
    Path("data/a").write_text("data")

    def packed(code):
        Path("conf.py").write_text(MODULE + code)
        conf = __import__("conf")
        conf.RATE = 5
        before = sorted(tmp_path.rglob("*"))
        call = CallPacker().pack(conf.f, (), {})
        assert sorted(tmp_path.rglob("*")) == before
        return call

    yield packed
    sys.modules.pop("conf", None)


@pytest.mark.parametrize(
    "code",
    [
        "os.makedirs(NEW / 'b/c'); SEEN = open(shutil.copy(HERE / 'data/a', NEW / 'b')).read()",
        "shutil.copytree(HERE / 'data', NEW); SEEN = [p.read_text() for p in NEW.glob('*')]",
        "NEW.symlink_to(HERE / 'data'); os.link(NEW / 'a', f'{NEW}.a'); SEEN = NEW.resolve()",
        "NEW.touch(); NEW.write_text('own'); SEEN = NEW.rename(f'{NEW}.b').read_text()",
        "os.close(os.open(bytes(NEW), os.O_CREAT)); SEEN = NEW.exists()",
        "for db in NEW, f'file:{NEW}.db?mode=rwc': sqlite3.connect(db, uri=True).execute('vacuum').connection.close()",
        "os.rename(tempfile.mkdtemp(), NEW); (NEW / 'a').touch(); shutil.rmtree(NEW); NEW.mkdir()",
        "from os import listdir; SEEN = {'list': listdir, 'connect': sqlite3.connect}",
    ],
)
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_module_can_use_what_it_creates_and_only_the_scripts_setting_is_sent(pack, code):
    call = pack(code)

    assert (call.state, call.warnings) == (("conf.RATE",), ())


@pytest.mark.parametrize("end", ["os.remove(HERE / 'data/a')", "os.kill(os.getpid(), 9)"])
def test_an_import_that_is_refused_or_killed_leaves_nothing(pack, end):
    call = pack(f"shutil.copytree(HERE / 'data', NEW)\nif os.getpid() != {os.getpid()}: {end}")

    assert "because the check for changed module variables" in call.warnings[0]


@pytest.mark.parametrize("names", ["os.listdir(NEW.parent)", "glob.glob(f'{NEW.parent}/*')"])
def test_the_number_of_a_folder_that_each_import_adds_stays_out_of_the_key(pack, names):
    call = pack(f"SEEN = len({names}); os.mkdir(NEW.parent / str(SEEN))")

    assert call.state == ("conf.RATE",)


def test_a_setting_arrives_although_c_code_writes_into_the_folder_of_the_day(pack):
    call = pack("""
import io, time
DAY = NEW.parent / time.strftime("%z")
DAY.mkdir(exist_ok=True)
io.FileIO(DAY / "weights", "w").close() if not os.listdir(DAY) else None
""")

    assert call.state == ("conf.RATE",)
    assert os.listdir("snapshots") == [time.strftime("%z")]
