"""A job with `copy` and no `outputs` fetches what it has made, on real local nodes."""

from pathlib import Path

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, up
from cluster_reconciler.executors.node import files
from cluster_reconciler.executors.providers.process import ProcessProvider
from cluster_reconciler.executors.providers.state_dir import default_state_dir

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    Path("project").mkdir()
    monkeypatch.chdir("project")
    Path("train.sh").write_text("echo weights >model; echo '{\"loss\": 1}' >m.json")


def write(keys="", command="sh train.sh"):
    Path("cluster.toml").write_text(
        f"[groups.t]\nrestart = 'never'\ncopy = '.'\ncommand = '{command}'\n{keys}"
    )


def fetched(node):
    folder = Path("outputs", node)
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("keys", ["", "summary = 'm.json'", "checkpoints = ['model']"])
def test_the_files_are_fetched_and_do_not_make_the_job_stale(user, keys):
    write(keys)

    said = user("up")

    assert fetched("t-0") == {"model", "m.json"}
    assert "kept" not in said and "warning" not in said
    assert "would run 0 of 1" in user("plan --stale")
    assert files.ALL_MADE not in user("status --json") + user("results --json")


def test_an_empty_list_beside_a_summary_fetches_only_the_summary(user):
    write("outputs = []\nsummary = 'm.json'")

    user("up")

    assert fetched("t-0") == {"m.json"}


def test_a_result_stays_current_when_the_empty_list_is_removed(user):
    Path("outputs").mkdir()
    Path("outputs/notes.txt").write_text("These are copied while nothing is fetched.")
    write("outputs = []")
    user("up")

    write()

    assert "would run 0 of 1" in user("plan --stale")


def test_a_job_that_makes_nothing_leaves_no_folder(user):
    write(command="true")

    assert "warning" not in user("up")

    assert not Path("outputs/t-0").exists()


def test_a_later_step_gets_the_files_and_does_not_fetch_its_inputs_again(user):
    Path("../data").write_text("rows\n")
    write(
        "[groups.eval]\nrestart = 'never'\ncopy = '.'\nafter = ['t']\ninputs.data = '../data'\n"
        "command = 'cat data outputs/t-0/model >outputs/score'"
    )

    user("up")

    assert fetched("eval-0") == {"outputs/score"}
    assert Path("outputs/eval-0/outputs/score").read_text() == "rows\nweights\n"


def test_a_file_that_is_too_large_is_named_as_missing_and_kept(user, monkeypatch):
    monkeypatch.setattr(files, "CARRIED_MAX", 100)
    write(command="sh train.sh; head -c 101 /dev/zero >large")

    said = user("up")

    assert fetched("t-0") == {"model", "m.json"}
    assert "such as large; list its results in `outputs`" in said
    assert "missing outputs: large" in user("status")
    assert [*default_state_dir().glob("unfetched/*/large")]


def test_run_fetches_into_the_current_folder(user):
    user("run --copy . -- sh train.sh")

    assert fetched("job-0") == {"model", "m.json"}


@pytest.mark.parametrize(("keys", "names"), [({}, {"model", "m.json"}), ({"outputs": []}, set())])
def test_a_group_in_python_has_the_same_default(keys, names):
    keys = {"command": "sh train.sh", "copy": ".", "restart": "never", **keys}
    shape = ClusterShape(groups=[Group("own", **keys)])

    with Cluster.start(shape, providers=[ProcessProvider()]) as cluster:
        cluster.wait_finished()
    up([Group("served", **keys)], name="served").wait()

    assert fetched("own-0") == fetched("served-0") == names


def test_a_group_that_turns_out_to_be_a_service_fetches_only_what_it_names():
    keys = {"command": "sleep 1000", "copy": ".", "checkpoints": ["state"]}
    client = Group("client", command="sleep 1000", env={"DB": "address:db-0"})

    db = ClusterShape(groups=[Group("db", **keys), client]).canonical().groups[0]

    assert (db.group_id, db.boot.lifecycle.outputs) == ("db", ("state",))


def test_outputs_in_the_long_form_replace_the_default(user):
    write("boot.lifecycle.outputs = ['model']")

    user("up")

    assert fetched("t-0") == {"model"}


@pytest.mark.parametrize(
    ("keys", "restored"),
    [
        ("", set()),
        ("count = 2\ntogether = true", set()),
        ("checkpoints = ['ck/*.pt']", {"ck/1.pt"}),
        ("checkpoints = ['last']", {"last", "ck/1.pt"}),
        ("outputs = ['cache', 'ck*']", {"cache", "ck/1.pt", "ck/tmp"}),
    ],
)
def test_a_failed_job_resumes_with_only_the_files_that_it_names(user, keys, restored):
    Path("train.sh").write_text(
        "mkdir ck; echo 1 >ck/1.pt; ln -s ck/1.pt last; echo half | tee cache >ck/tmp\n"
        "[ $CLUSTER_RECONCILER_NODE = t-0 ] || exec sleep 1000; exit 1"
    )
    write(keys)
    assert ("left files from which" in user("up", code=5)) == bool(restored)
    assert Path("outputs/t-0/cache").read_text() == "half\n"
    Path("train.sh").write_text("find . ! -type d | cut -c3- >../seen; mv ../seen cache")

    user("up --resume")

    assert {*Path("outputs/t-0/cache").read_text().split()} - {
        "train.sh",
        "cluster.toml",
    } == restored
    assert [path.read_text() for path in Path().glob("outputs/earlier/t-0-*/cache")] == ["half\n"]
    assert ("would run 0 of" in user("plan --stale")) == (not restored)


def test_a_link_to_a_file_that_is_too_large_does_not_fetch_it(user, monkeypatch):
    monkeypatch.setattr(files, "CARRIED_MAX", 100)
    write(command="sh train.sh; head -c 101 /dev/zero >large; ln -s large best")

    user("up")

    assert fetched("t-0") == {"model", "m.json"}


@pytest.mark.parametrize("keys", ["", "outputs = ['mod*']", "checkpoints = ['model']"])
@pytest.mark.parametrize("line", ["up", "up --stale"])
def test_the_previous_result_of_a_job_that_makes_nothing_moves_to_earlier(user, keys, line):
    write(keys)
    user("up")

    Path("train.sh").write_text("echo nothing")
    said = user(line)

    (old,) = Path("outputs/earlier").glob("t-0-*")
    assert not Path("outputs/t-0").exists() and (old / "model").exists()
    assert "made no output this time" in said
    assert "t-0" in user(f"origin {old}")
    assert old.name in user("results --all --json") and old.name not in user("results --json")
    assert "would run 0 of 1" in user("plan --stale")
    user("up --resume")
    assert not Path("outputs/t-0").exists()


@pytest.mark.parametrize(
    ("keys", "code"), [("require_outputs = false", 0), ("outputs = ['model']", 5)]
)
def test_the_previous_result_stays_if_nothing_is_required_or_the_job_fails(user, keys, code):
    write(keys)
    user("up")

    Path("train.sh").write_text("echo nothing")
    user("up", code=code)

    assert "model" in fetched("t-0")


def test_a_job_that_makes_nothing_leaves_a_folder_of_the_user(user):
    Path("outputs/t-0").mkdir(parents=True)
    Path("outputs/t-0/notes").touch()
    write(command="true")

    user("up")

    assert fetched("t-0") == {"notes"}


@pytest.mark.parametrize(("keys", "place"), [("outputs = ['par*']", "t-0"), ("", "earlier/t-0-*")])
def test_a_job_that_makes_nothing_leaves_a_failed_try_in_place_if_it_continued_from_it(
    user, keys, place
):
    write(keys)
    Path("train.sh").write_text("touch part; false")
    user("up", code=5)

    Path("train.sh").write_text("rm -f part")
    user("up --resume")

    (part,) = Path("outputs").rglob("part")
    assert part.match(f"outputs/{place}/part")
