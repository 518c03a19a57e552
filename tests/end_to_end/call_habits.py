"""Small scripts in the ways that people write them, which `habit_starts.py` runs.

Each defines `f(x)`.  `<A|B>` stands for A at first, and for B after the edit.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Habit:
    script: str
    files: dict[str, str] = field(default_factory=dict)
    words: str = ""
    """The script's command line."""
    env: dict[str, str] = field(default_factory=dict)
    keys: str = ""
    """Further arguments of the executor."""
    told: str = ""
    """The message that names the cause, if a call cannot give the script's value."""
    shared: str = ""
    """The variable that a warning must name, because both the script and its calls change it."""
    is_reset: bool = False
    """The call gets that variable as imported.  Version 0.6.0 sent it, which may have been wrong."""
    repeats: bool = False
    """That variable is in the key, and differs at each start."""


CONFIG = """
from dataclasses import dataclass, field
@dataclass
class Config:
    rate: float = 1.0
    layers: list = field(default_factory=lambda: [8, 8])
current = Config()
"""
REGISTRY = """
MODELS = {}
def register(name):
    def add(model):
        MODELS[name] = model
        return model
    return add
def build(name, x): return MODELS[name](x)
"""
PARSER = """
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--rate", type=int, default=1)
"""
TIMED = """
import collections, functools, time
TIMES = collections.defaultdict(list)
def timed(function):
    @functools.wraps(function)
    def wrapper(*args):
        began = time.perf_counter()
        value = function(*args)
        TIMES[function.__name__].append(time.perf_counter() - began)
        return value
    return wrapper
"""
TRY = "from lib import f\nf(1)"

CONFIGURATION = {
    "a constant of the script": Habit("RATE = <2|3>\ndef f(x): return x * RATE"),
    "a constant of a module": Habit(
        "import conf\ndef f(x): return x * conf.RATE", {"conf.py": "RATE = <2|3>"}
    ),
    "a constant that the script overrides": Habit(
        "import conf\nfrom model import f\nconf.RATE = <2|3>",
        {"conf.py": "RATE = 1", "model.py": "import conf\ndef f(x): return x * conf.RATE"},
    ),
    "a constant that is derived from an override": Habit(
        "import conf\nconf.RATE = <2|3>\nfrom model import f",
        {
            "conf.py": "RATE = 1",
            "model.py": "from conf import RATE\nSTEP = RATE / 2\ndef f(x, r=RATE): return r, STEP",
        },
    ),
    "a configuration object": Habit(
        "import conf\nconf.current.rate = <2|3>\ndef f(x): return x * conf.current.rate",
        {"conf.py": CONFIG},
    ),
    "a configuration object that modules import by name": Habit(
        "from conf import current\nfrom model import f\ncurrent.layers.append(<2|3>)",
        {
            "conf.py": CONFIG,
            "model.py": "from conf import current\ndef f(x): return current.layers",
        },
    ),
    "a configuration object that the function sets": Habit(
        "import model\nfrom conf import current\ncurrent.layers.append(<2|3>)\n"
        "def f(x):\n current.rate = x\n return model.train()",
        {
            "conf.py": CONFIG,
            "model.py": "from conf import current\n"
            "def train(): return current.rate, current.layers",
        },
    ),
    "a configuration dict that the function sets": Habit(
        "import model\nfrom conf import cfg\n"
        "def f(x):\n cfg['rate'] = x * <2|3>\n return model.train()",
        {
            "conf.py": "cfg = {'rate': 1}",
            "model.py": "from conf import cfg\ndef train(): return cfg['rate']",
        },
    ),
    "a configuration that the function sets and passes on": Habit(
        "import model\nfrom conf import current\n"
        "def f(x):\n current.rate = x * <2|3>\n return model.train(current)",
        {"conf.py": CONFIG, "model.py": "def train(config): return config.rate"},
    ),
    "a dict with attributes that is merged from a file": Habit(
        "import json, conf\nconf.cfg.update(json.load(open('run.json')))\nf = conf.scaled",
        {
            "conf.py": "class Node(dict):\n def __getattr__(s, name):\n"
            "  if name in s: return s[name]\n  raise AttributeError(name)\n"
            "cfg = Node(rate=1)\ndef scaled(x): return x * cfg.rate",
            "run.json": '{"rate": <2|3>}',
        },
    ),
    "a class as the configuration": Habit(
        "from conf import Config, f\nConfig.rate = <2|3>",
        {"conf.py": "class Config:\n rate = 1\ndef f(x): return x * Config().rate"},
    ),
    "a setter": Habit(
        "from backend import f, use\nuse(<2|3>)",
        {"backend.py": "_n = 1\ndef use(n):\n global _n\n _n = n\ndef f(x): return x * _n"},
    ),
    "a singleton": Habit(
        "from conf import Settings, f\nSettings.get().rate = <2|3>",
        {
            "conf.py": "class Settings:\n _one = None\n @classmethod\n def get(cls):\n"
            "  cls._one = cls._one or cls()\n  return cls._one\n"
            "def f(x): return x * getattr(Settings.get(), 'rate', 1)"
        },
        shared="Settings",
    ),
    "a setting with a computed name": Habit(
        "import conf\nconf.rate_4 = <2|3>\ndef f(x): return getattr(conf, f'rate_{x}')",
        {"conf.py": "rate_4 = 1"},
    ),
    "an enum and a dataclass of the script": Habit("""
import dataclasses, enum
class Mode(enum.Enum):
    FAST = <2|3>
@dataclasses.dataclass
class Result:
    mode: Mode
    size: int
def f(x): return Result(Mode.FAST, x * Mode.FAST.value)
"""),
    "a module that a function imports": Habit(
        "import conf\nconf.RATE = <2|3>\ndef f(x):\n import late\n return late.g(x)",
        {"conf.py": "RATE = 1", "late.py": "from conf import RATE\ndef g(x): return x * RATE"},
    ),
}
REGISTRIES = {
    "a registry that the script fills": Habit(
        "import zoo\n@zoo.register('a')\ndef a(x): return x * <2|3>\n"
        "def f(x): return zoo.build('a', x)",
        {"zoo.py": REGISTRY},
    ),
    "a registry that an import fills": Habit(
        "import nets, zoo\ndef f(x): return zoo.build('a', x)",
        {"zoo.py": REGISTRY, "nets.py": "import zoo\n@zoo.register('a')\ndef a(x): return <2|3>"},
    ),
    "a registry of subclasses": Habit(
        "from zoo import Model, f\nclass Mine(Model):\n size = <2|3>",
        {
            "zoo.py": "class Model:\n known = {}\n def __init_subclass__(cls):\n"
            "  Model.known[cls.__name__] = cls\ndef f(x): return Model.known['Mine'].size"
        },
    ),
    "a patched function": Habit(
        "import model\nmodel.loss = lambda x: x * <2|3>\nf = model.train",
        {"model.py": "def loss(x): return x\ndef train(x): return loss(x)"},
    ),
    "a class that a string names": Habit(
        "import importlib\ndef f(x): return importlib.import_module('nets.small').SIZE",
        {"nets/__init__.py": "", "nets/small.py": "SIZE = <2|30>"},
    ),
    "a partial of a cached function": Habit(
        "import functools\n@functools.cache\ndef power(n, x): return x ** n\n"
        "f = functools.partial(power, <2|3>)"
    ),
}
COMMAND_LINES = {
    "argparse at the top of the script": Habit(
        f"{PARSER}args = parser.parse_args()\ndef f(x): return x * args.rate", words="--rate <2|3>"
    ),
    "argparse at the top of a module": Habit(
        "from options import f",
        {"options.py": f"{PARSER}args = parser.parse_args()\ndef f(x): return x * args.rate"},
        words="--rate <2|3>",
    ),
    "argparse in the function": Habit(
        f"{PARSER}def f(x): return x * parser.parse_args().rate",
        words="--rate <2|3>",
        told="f may read sys.argv",
    ),
    "a variable that is passed on": Habit(
        "import os\ndef f(x): return os.environ['RATE']",
        env={"RATE": "<2|3>"},
        keys="env={'RATE': os.environ['RATE']}",
    ),
    "an inherited variable": Habit(
        "import os\ndef f(x): return os.getenv('RATE', 1)", env={"RATE": "<2|3>"}
    ),
    "a variable that the script sets": Habit(
        "import os\nos.environ['RATE'] = '<2|3>'\ndef f(x): return os.getenv('RATE', 1)"
    ),
    "a variable that is not inherited": Habit(
        "import os\ndef f(x): return os.getenv('RATE', 1)",
        env={"RATE": "<2|3>"},
        keys="inherit_env=False",
        told="this script's value of RATE",
    ),
}
DATA = {
    "data beside the script": Habit(
        "from pathlib import Path\nHERE = Path(__file__).resolve().parent\n"
        "def f(x): return (HERE / 'data.txt').read_text()",
        {"data.txt": "<2|3>"},
    ),
    "data beside a module": Habit(
        "from words.count import f",
        {
            "words/count.py": "import os\nPATH = os.path.join(os.path.dirname(__file__), 'stop')\n"
            "def f(x): return open(PATH).read()",
            "words/stop": "<2|3>",
        },
    ),
    "data that a module loads at its import": Habit(
        "from table import f",
        {
            "table.py": "import csv, pathlib\n"
            "ROWS = [*csv.reader(pathlib.Path(__file__).with_name('t.csv').open())]\n"
            "def f(x): return ROWS",
            "t.csv": "a,<2|3>",
        },
    ),
    "a folder of data": Habit(
        "import glob, os\nDATA = os.path.abspath('data')\n"
        "def f(x): return sorted(open(name).read() for name in glob.glob(f'{DATA}/*.txt'))",
        {"data/a.txt": "1", "data/<a|b>.txt": "2"},
    ),
    "a relative path among the inputs": Habit(
        "def f(x): return open('data.txt').read()",
        {"data.txt": "<2|30>"},
        keys="inputs={'data.txt': 'data.txt'}",
    ),
    "a relative path": Habit(
        "def f(x): return open('data.txt').read()", {"data.txt": "<2|3>"}, told="lacks data.txt"
    ),
    "an optional file": Habit(
        "import os\ndef f(x): return os.path.exists('own.ini')",
        {"own.ini": "<2|3>"},
        told="lacks own.ini",
    ),
    "large data in a global": Habit("DATA = bytes([<2|3>]) * 2**21\ndef f(x): return DATA[x]"),
}
OTHERS = {
    "a seed for each call": Habit(
        "import random\ndef f(x):\n random.seed(x * <2|3>)\n return random.random()"
    ),
    "a generator of the script": Habit(
        "import random\nrng = random.Random(<2|3>)\ndef f(x): return rng.random()",
        told="a copy of the generator rng",
    ),
    "a generator inside an object": Habit(
        "import random\nclass Walk:\n rng = random.Random(<2|3>)\n"
        " def step(self, x): return self.rng.random()\nf = Walk().step",
        told="a copy of the generator inside an object",
    ),
    "a logger and a timestamp in a module": Habit(
        "import logging\nlogging.basicConfig(level='INFO')\nfrom model import f",
        {
            "model.py": "import logging, time\nlog = logging.getLogger(__name__)\n"
            "BEGAN = time.time()\ndef f(x):\n log.info(time.time() - BEGAN)\n return x * <2|30>"
        },
    ),
    "the order of a set under a fixed hash seed": Habit(
        "import labels\ndef f(x): return ''.join(labels.NAMES), <2|3>",
        {"labels.py": "NAMES = list(set('abcdefghijklmnop'))"},
        env={"PYTHONHASHSEED": "0"},
    ),
}
TRIED = {
    "tried: a setup behind a flag": Habit(
        TRY,
        {
            "lib.py": "import decimal\n_ready = False\ndef f(x):\n global _ready\n"
            " if not _ready:\n  decimal.getcontext().prec = <5|10>\n  _ready = True\n"
            " return str(decimal.Decimal(x) / 3)"
        },
        shared="_ready",
        is_reset=True,
    ),
    "tried: a device that is chosen once": Habit(
        TRY,
        {
            "lib.py": "import decimal\n_device = None\ndef device():\n global _device\n"
            " if _device is None:\n  decimal.getcontext().prec = <5|10>\n  _device = 'cpu'\n"
            " return _device\ndef f(x): return device(), str(decimal.Decimal(x) / 3)"
        },
        shared="_device",
        is_reset=True,
    ),
    "tried: a private counter": Habit(
        TRY,
        {"lib.py": "_calls = 0\ndef f(x):\n global _calls\n _calls += 1\n return x * <2|30>"},
        shared="_calls",
        is_reset=True,
    ),
    "tried: rows that are loaded behind a flag": Habit(
        TRY,
        {
            "lib.py": "ROWS = []\n_loaded = False\ndef f(x):\n global _loaded\n"
            " if not _loaded:\n  ROWS.extend([1, <2|30>])\n  _loaded = True\n return x * sum(ROWS)"
        },
        shared="ROWS",
    ),
    "tried: a timing decorator": Habit(
        "from timing import timed\n@timed\ndef f(x): return x * <2|3>\nf(1)", {"timing.py": TIMED}
    ),
    "tried: a timing decorator with functools.wraps in a module": Habit(
        TRY,
        {
            "timing.py": TIMED,
            "lib.py": "from timing import timed\n@timed\ndef f(x): return x * <2|30>",
        },
    ),
    "tried: a timing decorator in a module": Habit(
        TRY,
        {
            "timing.py": "import time\nTIMES = {}\ndef timed(g):\n def wrapper(x):\n"
            "  TIMES.setdefault(g.__name__, []).append(time.time())\n  return g(x)\n"
            " return wrapper",
            "lib.py": "from timing import timed\n@timed\ndef step(x): return x * <2|30>\n"
            "def f(x): return step(x)",
        },
    ),
    "tried: a history that is only added to": Habit(
        TRY, {"lib.py": "SEEN = []\ndef f(x):\n SEEN.append(x)\n return x * <2|30>"}
    ),
    "tried: a history that is also read": Habit(
        "from lib import f\nf(<2|3>)",
        {"lib.py": "SEEN = []\ndef f(x):\n SEEN.append(x)\n return sum(SEEN)"},
        shared="SEEN",
    ),
    "tried: a memo": Habit(
        TRY,
        {
            "lib.py": "MEMO = {}\ndef f(x):\n if x not in MEMO: MEMO[x] = x * <2|30>\n return MEMO[x]"
        },
        shared="MEMO",
    ),
    "tried: a memo with timestamps": Habit(
        TRY,
        {
            "lib.py": "import time\nMEMO = {}\ndef f(x):\n"
            " if x not in MEMO: MEMO[x] = x * <2|30>, time.time()\n return MEMO[x][0]"
        },
        shared="MEMO",
        repeats=True,
    ),
    "tried: settings that are built lazily": Habit(
        f"{TRY}\nimport lib\nlib.settings()['rate'] = <2|3>",
        {
            "lib.py": "_settings = None\ndef settings():\n global _settings\n"
            " if _settings is None: _settings = {'rate': 1}\n return _settings\n"
            "def f(x): return x * settings()['rate']"
        },
        shared="_settings",
    ),
    "tried: a model that is built lazily": Habit(
        f"{TRY}\nimport lib\nlib._model.weight = <2|3>",
        {
            "lib.py": "class Model:\n weight = 1\n_model = None\ndef f(x):\n global _model\n"
            " if _model is None: _model = Model()\n return x * _model.weight"
        },
        shared="_model",
    ),
    "tried: a setting over a lazy default": Habit(
        f"import lib\nlib.BATCH = <128|256>\n{TRY}",
        {
            "lib.py": "BATCH = None\ndef f(x):\n global BATCH\n"
            " if BATCH is None: BATCH = 32\n return x * BATCH"
        },
        shared="BATCH",
    ),
    "tried: a setter": Habit(
        f"import lib\nlib.use(<2|3>)\n{TRY}",
        {"lib.py": "_n = None\ndef use(n):\n global _n\n _n = n\ndef f(x): return x * (_n or 1)"},
    ),
    "tried: a setter that also sets the default": Habit(
        f"import lib\nlib.use(<2|3>)\n{TRY}",
        {
            "lib.py": "_n = None\ndef use(n):\n global _n\n _n = n\n"
            "def f(x):\n if _n is None: use(1)\n return x * _n"
        },
        shared="_n",
    ),
    "tried: a setter over a private lazy default": Habit(
        f"import lib\nlib.use(<2|3>)\n{TRY}",
        {
            "lib.py": "_n = None\ndef use(n):\n global _n\n _n = n\n"
            "def f(x):\n global _n\n if _n is None: _n = 1\n return x * _n"
        },
        shared="_n",
    ),
    "tried: an empty configuration that the script fills": Habit(
        f"import lib\nlib.CONFIG['rate'] = <2|3>\n{TRY}",
        {"lib.py": "CONFIG = {}\ndef f(x): return x * CONFIG.get('rate', 1)"},
    ),
    "tried: an empty configuration with defaults": Habit(
        f"import lib\nlib.CONFIG['rate'] = <2|3>\n{TRY}",
        {"lib.py": "CONFIG = {}\ndef f(x): return x * CONFIG.setdefault('rate', 1)"},
        shared="CONFIG",
    ),
}
ORDINARY = {
    "tried: a logger, tqdm and parsed arguments": Habit(
        f"""{PARSER}
import logging, model
from tqdm import tqdm
logging.basicConfig(level="INFO", format="%(name)s: %(message)s")
log = logging.getLogger("mine")
args = parser.parse_args()
def f(x):
    log.info("rate %s", args.rate)
    return sum(model.epoch(x, args) for _ in tqdm(range(2), desc="mine"))
f(1)
""",
        {
            "model.py": "import logging\nfrom tqdm.auto import tqdm\n"
            "log = logging.getLogger('mine.model')\ndef epoch(x, args):\n log.info('an epoch')\n"
            " return sum(n * args.rate for n in tqdm(range(x), desc='mine'))"
        },
        words="--rate <2|3>",
    )
}
"""Each line that these scripts write to stderr themselves begins with `mine`."""
HABITS = CONFIGURATION | REGISTRIES | COMMAND_LINES | DATA | OTHERS | TRIED | ORDINARY
