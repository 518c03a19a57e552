"""A matrix that would not do what was meant gets a notice, and a right one gets none."""

import json
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.shape_file import load

GRID = "matrix.lr = [1, 2]"


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def notices(keys, command="train"):
    group = f"[groups.t]\nrestart = 'never'\nparallel = 1\ncommand = {json.dumps(command)}"
    Path("cluster.toml").write_text(f"{group}\n{keys}\n")
    loading = load("cluster.toml")
    assert not loading.faults
    assert all(isinstance(caution, LoggedNotice) for caution in loading.cautions)
    return [caution.text for caution in loading.cautions]


@pytest.mark.parametrize(
    ("command", "told"),
    [
        ("sh job.sh '$lr'", 'write "$lr"'),
        ("mkdir $lr && train '${lr}'", 'write "${lr}"'),
        ("train '--lr=$lr'", 'write "--lr=$lr"'),
        ("awk -v rate='$lr' '{print $rate}'", 'write "$lr"'),
        ("train --learning_rate $learning_rate", "does not use lr"),
        ('train rate="${rate}"', "$rate gets no value"),
        ("train $lr --out $lr_best.pt", "write ${lr}_best"),
        ("train $lR", "write $lr"),
    ],
)
def test_a_command_that_misses_the_value_of_its_row_gets_one_notice(command, told):
    [notice] = notices(GRID, command)

    assert told in notice


@pytest.mark.parametrize(
    "command",
    [
        """python -c "train('$lr')" """,
        "sh -c '$lr'",
        "sh -c 'train $lr'",
        "envsubst '$lr' < template",
        "train lr=$lr 'dir=runs/${lr}' name='${lr}'",
        """train '{"lr": '$lr'}'""",
        "python - <<END\ntrain('$lr')\nEND",
        "train # not '$lr' or $rate",
        "train $SCRATCH $1 ${rate:-1} \\$rate $http_proxy",
        "out=runs && train $out",
        "for seed in 1 2; do train $seed || exit; done",
        "read -r a b < pair && train $a $b",
        ". ./settings && train $rate",
        """train "$(awk '{print $n}' rates)" """,
    ],
)
def test_a_right_command_gets_no_notice(command):
    assert notices("matrix.lr = [1]", command) == []


@pytest.mark.parametrize(
    "keys",
    [
        "env.rate = '1'",
        "env_file = 'rates.env'",
        "inherit_env = true",
        "[providers.process]\nenv.rate = '1'",
        "[providers.process]\ninherit_env = true",
    ],
)
def test_a_variable_that_another_key_sets_gets_no_notice(keys, monkeypatch):
    Path("rates.env").write_text("rate=1\n")
    if "inherit_env" in keys:
        monkeypatch.setenv("rate", "1")

    assert notices(f"{GRID}\n{keys}", "train $lr $rate") == []


@pytest.mark.parametrize(
    ("table", "told"),
    [
        ("id,PATH\na,data/a.txt", ["PATH replaces"]),
        ("id,PATH\na,data/bins/a.txt", ["PATH replaces"]),
        ("HOME,AWAY\nLeeds,York", ["HOME replaces"]),
        ("id,n\na,1\n#b,2", ["line 3 begins with #"]),
        ("id\n# controls\na", ["line 2 begins with #"]),
        ("PATH,HOME\n/opt/new/bin:/bin,/opt/a", []),
        ("tag\n#cats\n#dogs", []),
        ("colour\nred\n#00ff00", []),
    ],
)
def test_a_table_gets_a_notice_for_a_name_of_the_system_or_a_comment(table, told):
    Path("rows.csv").write_text(table)

    first_name = table.split()[0].partition(",")[0]
    found = notices("matrix = 'rows.csv'", f"train ${first_name}")

    assert all(part in notice for part, notice in zip(told, found, strict=True))


@pytest.mark.parametrize(
    ("pattern", "target", "is_told"),
    [
        ("texts/**/*.txt", "../more", True),
        ("texts/**", "../more", True),
        ("texts/*/*.txt", "../more", False),
        ("texts/**/*.txt", "../images", False),
        ("texts/**/*.txt", "own", False),
        ("texts/**/*.txt", ".", False),
    ],
)
def test_a_link_to_a_folder_gets_a_notice_if_its_files_get_no_task(pattern, target, is_told):
    for file in map(Path, ["texts/own/a.txt", "more/b.txt", "images/c.png"]):
        file.parent.mkdir(parents=True)
        file.touch()
    Path("texts/link").symlink_to(target)

    found = notices(f"matrix.f.files = '{pattern}'")

    assert ['the files in "texts/link"' in notice for notice in found] == [True] * is_told


SEEDS = "copy = '.'\nmatrix = { lr = [1, 2], seed = [1, 2] }"


@pytest.mark.parametrize(
    "keys",
    [
        SEEDS,
        "matrix = [{ lr = 1, seed = 1 }, { lr = 2, seed = 2 }]",
        "matrix = [{ lr = 1 }, { lr = 1, seed = 2 }]",
        "matrix = 'rows.csv'",
    ],
)
def test_a_setting_that_the_command_leaves_out_gets_a_notice(keys):
    Path("rows.csv").write_text("lr,seed\n1,1\n1,2\n")
    Path("train.py").write_text("parser.add_argument('--seed')\nenv.seed(seed=args.seed)\n")

    [notice] = notices(keys, "python train.py --lr $lr")

    assert "uses $lr but not $seed" in notice
    assert "unless your program reads its environment" in notice


@pytest.mark.parametrize(
    ("keys", "command"),
    [
        (SEEDS, "lr=$lr seed=$seed train"),
        ("matrix.OMP_NUM_THREADS = [1, 2]", "train"),
        (SEEDS, "train $lr ${seed}"),
        (SEEDS, "train $lr $((seed + 1))"),
        (f"{SEEDS}\nsetup = 'split $seed'", "train $lr"),
        (f"{SEEDS}\noutputs = ['runs/$seed']", "train $lr"),
        (f"{SEEDS}\nenv.OPTIONS = '--seed $seed'", "train $lr"),
        ("matrix = { lr = [1, 2], data = 'c4' }", "train $lr"),
        ("matrix = { lr = [1, 2], OMP_NUM_THREADS = [1, 2] }", "train $lr"),
        ("matrix = { lr = [1, 2], part = { files = '*.csv' } }", "train $lr *.csv"),
        ("matrix = 'rows.csv'", "train $lr"),
    ],
)
def test_a_setting_that_has_another_use_gets_no_notice(keys, command):
    Path("rows.csv").write_text("lr,remark\n1,slow\n2,fast\n")
    Path("more.csv").touch()

    assert notices(keys, command) == []


@pytest.mark.parametrize(
    ("command", "file", "text"),
    [
        ("python train.py $lr", "train.py", 'os.environ["seed"]'),
        ("python -m lab.train $lr", "lab/train.py", "os.environ.get('seed', 0)"),
        ("./job.sh $lr", "job.sh", 'train --seed "$seed"'),
        ("Rscript fit.R $lr", "fit.R", 'Sys.getenv("seed")'),
    ],
)
def test_a_setting_that_the_commands_script_reads_gets_no_notice(command, file, text):
    Path("code/lab").mkdir(parents=True)
    Path("code", file).write_text(text)

    assert notices(SEEDS.replace("'.'", "'code'"), command) == []


def test_a_misspelt_setting_is_not_also_reported_as_left_out():
    [notice] = notices(SEEDS, "train $lr $sead")

    assert "correct the name" in notice


@pytest.mark.parametrize("name", ["lr", "BATCH_SIZE"])
def test_a_command_that_uses_no_setting_gets_the_text_to_add(name):
    [notice] = notices(f"matrix.{name} = [1, 2]", "python train.py")

    assert f"does not use ${name}" in notice and notice.endswith(f'--{name} "${name}"')


def test_a_script_that_reads_its_only_setting_itself_gets_no_notice():
    Path("train.py").write_text('lr = float(os.getenv("lr"))')

    assert notices(GRID, "python train.py") == []


def notices_of_pipeline(earlier, later, after="['trial']"):
    """Return the notices about missing rows in `later`, the matrix of a step after a sweep."""
    trial = f"[groups.trial]\nparallel = 1\ncommand = 'train'\nmatrix = {earlier}"
    texts = notices(f"after = {after}\n{later and 'matrix = '}{later}\n{trial}")
    return [text for text in texts if "repeats the matrix" in text]


@pytest.mark.parametrize(
    ("earlier", "later", "named"),
    [
        ("{ lr = [1, 2, 3] }", "{ lr = [2, 1] }", "lr=3"),
        ("{ lr = [1, 2, 3], seed = [1, 2] }", "{ lr = [1, 2] }", "lr=3"),
        ("{ lr = [1, 2, 3, 4, 5] }", "{ lr = [1, 2] }", "lr=3; lr=4; lr=5"),
        ("{ lr = [1, 2, 3], s = [1, 2] }", "{ s = [1, 2], lr = [1, 2] }", "lr=3 s=1; lr=3 s=2"),
        ("{ lr = [1, 2, 3] }", "{ lr = [1, 2], split = ['val', 'test'] }", "lr=3"),
        ("[{ a = 1 }, { a = 2, b = 1 }, { b = 3 }]", "[{ a = 1 }, { a = 2, b = 1 }]", "b=3"),
    ],
)
def test_a_step_that_repeats_a_matrix_is_told_which_rows_it_lacks(earlier, later, named):
    (text,) = notices_of_pipeline(earlier, later)

    assert f"t repeats the matrix of trial, but has no task for {named}; add" in text
    assert notices_of_pipeline(earlier, later, after="[]") == []


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        pytest.param("{ lr = [1, 2, 3] }", "{ lr = [3, 2, 1] }", id="the same rows"),
        pytest.param("{ lr = [1, 2, 3] }", "", id="one job for all"),
        pytest.param("{ lr = [1, 2], seed = [1, 2] }", "{ lr = [1, 2] }", id="a mean over seeds"),
        pytest.param("{ lr = [1, 2, 3] }", "{ split = [1, 2] }", id="other variables"),
        pytest.param("{ lr = [1, 2, 3] }", "{ lr = [2, 2.5, 3] }", id="a finer search"),
        pytest.param("{ f = { files = '*.csv' } }", "{ f = { files = 'a*.csv' } }", id="files"),
    ],
)
def test_an_ordinary_pipeline_gets_no_notice_about_missing_rows(earlier, later):
    for name in "a1", "a2", "b":
        Path(f"{name}.csv").write_text(name)

    assert notices_of_pipeline(earlier, later) == []
