"""Subcommands through a controller, as the user of the laptop sees them."""

import json
import os
import shutil
import signal
import socket
import subprocess
import urllib.error
import urllib.request

import pytest

from tests.kits.clouds.fake_vast import KEY
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.ports import free_port
from tests.kits.ssh.controller import PROGRAM, laptop_in
from tests.kits.waiting import DEADLINE_S, until
from tests.kits.web.web_kit import Site

pytestmark = pytest.mark.server

SERVICE = """
name = "web"
controller = "h0"

[groups.w]
provider = "process"
copy = "app"
env_file = "app/.env"
command = "echo begun $WORD; exec python3 -m http.server -b 127.0.0.1 {port}"
ready.port = {port}
"""
JOB = """
name = "train"
controller = "h0"

[groups.job]
provider = "process"
copy = "."
command = "cp input result"
restart = "never"
outputs = ["result"]
"""
ODD = 'it\'s $(a) `b` "c" \\ ! * é\n-- %s'
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def serve(laptop):
    laptop.write("cluster.toml", SERVICE.format(port=(port := free_port())))
    laptop.write("app/page", "first")
    laptop.write("app/.env", "WORD=one")
    laptop("up", "-d")
    return port


def get(url, **headers):
    with DIRECT.open(urllib.request.Request(url, headers=headers), timeout=DEADLINE_S) as answer:
        return answer.read().decode()


class TestRunningService:
    """These tests share one service, and none of them restarts or stops it."""

    @pytest.fixture(scope="class")
    @staticmethod
    def laptop(tmp_path_factory, shared_lab):
        with laptop_in(tmp_path_factory.mktemp("service"), shared_lab) as laptop:
            yield laptop

    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def port(laptop):
        return serve(laptop)

    def test_status_in_a_subfolder_finds_the_run_with_one_ssh_login(self, laptop):
        logins = laptop.host.logins()

        run = json.loads(laptop("status", "--json", cwd=laptop.project / "app").stdout)["run"]

        assert laptop.host.logins() == logins + 1
        assert (run["file"], run["running"]) == (f"{laptop.project}/cluster.toml", 1)

    def test_status_gives_the_address_of_the_service(self, laptop, port):
        [node] = json.loads(laptop("status", "--json").stdout)["nodes"]

        assert node["service_address"] == f"127.0.0.1:{port}"

    def test_ps_lists_the_run_with_its_controller(self, laptop):
        (listed,) = json.loads(laptop("ps", "--json").stdout)["runs"]

        assert (listed["name"], listed["other_host"]) == ("web", "h0")
        assert " on h0" in laptop("ps", "-H", "h0", XDG_STATE_HOME=f"{laptop.state}2").stdout

    def test_an_unknown_run_or_node_is_named_in_the_error(self, laptop):
        assert ODD.partition("\n")[0] in laptop("status", ODD, code=2).stderr
        assert "nobody" in laptop("exec", "nobody", "--", "true", code=125).stderr

    def test_exec_passes_on_arguments_streams_and_the_exit_code(self, laptop):
        script = 'cat; printf %s "$0" >&2; exit 255'

        done = laptop("exec", "w-0", "--", "sh", "-c", script, ODD, stdin="typed", code=255)

        assert (done.stdout, done.stderr) == ("typed", ODD)

    def test_an_interactive_shell_gets_the_size_of_the_laptops_terminal(self, laptop):
        shell = laptop.on_terminal("exec", "web", "w-0", "--", "sh")

        shell.type_after("", "echo $(cat page) $(stty size); exit 7\n")

        shell.type_after("first 30 100")
        assert shell.process.wait(DEADLINE_S) == 7

    def test_cp_copies_a_large_file_from_the_laptop_to_a_node_and_back(self, laptop):
        data = os.urandom(12_000_000)
        (laptop.project / "large").write_bytes(data)

        laptop("cp", "large", "w-0:.")
        laptop("cp", "w-0:large", "back")

        assert (laptop.project / "back").read_bytes() == data

    def test_a_forwarded_connection_that_is_not_read_does_not_block_another(self, laptop, port):
        laptop("exec", "w-0", "--", "sh", "-c", "head -c 12000000 /dev/urandom >download")
        forward = laptop.start("port-forward", "web", "w-0", f"0:{port}", "--json")
        forward.wait_for("local_port")
        local = json.loads(forward.out)["local_port"]

        with socket.create_connection(("127.0.0.1", local)) as unread:
            unread.sendall(b"GET /download HTTP/1.0\r\n\r\n")
            assert get(f"http://127.0.0.1:{local}/page") == "first"

        forward.send(signal.SIGINT)
        assert forward.wait() == 130

    def test_the_dashboard_is_served_on_the_laptop_and_requires_its_token(self, laptop):
        page = laptop.start("dashboard", "--json")
        page.wait_for("token=")
        address, _, token = json.loads(page.out)["url"].partition("#token=")

        assert '"web"' in get(f"{address}api/runs", Authorization=f"Bearer {token}")
        with pytest.raises(urllib.error.HTTPError, match="401") as refused:
            get(f"{address}api/runs")

        refused.value.close()
        page.send(signal.SIGINT)
        assert page.wait() == 0

    def test_ctrl_c_stops_following_the_logs_and_leaves_the_service_running(self, laptop):
        following = laptop.on_terminal("logs", "-f")

        following.type_after("begun one", "\x03")

        assert following.process.wait(DEADLINE_S) == -signal.SIGINT
        assert "1 of 1" in laptop("status").stdout

    def test_piping_the_event_stream_into_head_exits_and_leaves_the_service_running(self, laptop):
        line = ["sh", "-c", '"$@" events -f | head -1', "sh", *PROGRAM]

        subprocess.run(
            line, cwd=laptop.project, env=os.environ | laptop.env, check=True, timeout=DEADLINE_S
        )

        assert "1 of 1" in laptop("status").stdout


def test_apply_on_a_remote_run_asks_for_confirmation_locally_and_deploys_the_new_code_and_env_vars(
    laptop,
):
    serve(laptop)
    laptop.write("app/page", "second")
    laptop.write("app/.env", "WORD=two")

    assert "confirmation without a terminal" in laptop("apply", code=2).stderr
    for answer, code in ("n", 2), ("y", 0):
        asking = laptop.on_terminal("apply")
        asking.type_after("[y/N] ", f"{answer}\n")
        assert asking.process.wait(DEADLINE_S) == code

    assert laptop("exec", "w-0", "--", "cat", "page").stdout == "second"
    until(lambda: "begun two" in laptop("logs").stdout)


def test_apply_without_restarts_gives_the_new_code_only_to_the_added_row(laptop):
    gate = laptop.project.parent / "go"
    sweep = JOB.replace("cp input", f"echo up; until [ -e {gate} ]; do sleep 0.1; done; cp input")
    laptop.write("cluster.toml", f"{sweep}matrix.x = [1]")
    laptop.write("input", "old")
    laptop("up", "-d", "--no-wait")
    until(lambda: "up" in laptop("logs").stdout)

    laptop.write("cluster.toml", f"{sweep}matrix.x = [1, 2]")
    laptop.write("input", "new")
    laptop("apply", "--no-restart", "--yes")
    gate.touch()
    laptop("wait")

    results = sorted(laptop.project.glob("outputs/job-*/result"))
    assert [file.read_text() for file in results] == ["old", "new"]


def test_fetch_command_downloads_the_latest_outputs_again_after_they_are_deleted_on_the_laptop(
    laptop,
):
    laptop.write("cluster.toml", JOB)
    for text, words in ("one", ["up"]), ("two", ["up", "-d"]):
        laptop.write("input", text)
        laptop(*words)
    folder = laptop.project / "outputs/job-0"
    assert json.loads(laptop("wait", "--json").stdout)["nodes"][0]["outputs"] == str(folder)

    assert laptop.outputs("result") == {"job-0": "two"}
    assert [one.read_text() for one in laptop.project.glob("outputs/earlier/*/result")] == ["one"]
    assert "no new outputs" in laptop("fetch").stderr
    shutil.rmtree(folder)
    assert laptop("fetch").stdout == "outputs/job-0\n"
    assert laptop.outputs("result") == {"job-0": "two"}


@pytest.fixture
def run_on_h0(laptop):
    """Let the controller log in to itself, and return the start of a `run` command that does."""
    (laptop.host.home / ".ssh").symlink_to(laptop.lab.folder)
    yield "run", "-H", "h0", "--hosts", "h0"
    (laptop.host.home / ".ssh").unlink()


def test_up_command_shows_the_logs_of_a_service_until_down_removes_the_run(laptop, tmp_path):
    script = f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo later; exec sleep 600"
    group = f'[groups.web]\nprovider = "process"\ncommand = "echo early; {script}"'
    laptop.write("cluster.toml", f'controller = "h0"\n{group}')
    laptop("up", "-d")

    up = laptop.start("up", "--logs")
    up.wait_for("web-0 | early")
    (tmp_path / "go").touch()
    up.wait_for("web-0 | later")
    laptop("down")

    assert list(laptop.there.glob("runs/*")) == []
    assert up.wait() == 0, up.errors


@pytest.fixture
def waiting_job(laptop, tmp_path):
    """Return the arguments of `run` for a job that writes its output once the file `go` exists."""
    laptop.write("../data/set", "cifar")
    laptop.write("../.env", "WORD=s3cret")
    script = f'echo begun; until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo "$0 $(cat data/set) $WORD" >out'
    options = "--inputs", tmp_path / "data", "--env-file", "../.env", "--outputs", "out"
    return *options, "--", "sh", "-c", script, ODD


def test_a_job_managed_from_a_remote_host_survives_ctrl_c_and_the_wait_command_fetches_its_outputs(
    laptop, run_on_h0, waiting_job, tmp_path
):
    run = laptop.start(*run_on_h0, *waiting_job)
    run.wait_for("| begun")

    run.send(signal.SIGINT)
    assert run.wait() == 130
    (tmp_path / "go").touch()
    laptop("wait")

    assert "Ctrl-C only detaches" in run.errors
    assert laptop.outputs("out") == {"job-0": f"{ODD} cifar s3cret"}


def test_wait_command_finds_a_detached_run_by_its_name(laptop, run_on_h0, waiting_job, tmp_path):
    assert "`wait -r far`" in laptop(*run_on_h0, "-d", "--name", "far", *waiting_job).stderr

    (tmp_path / "go").touch()
    laptop("wait", "-r", "far")

    assert laptop.outputs("out") == {"job-0": f"{ODD} cifar s3cret"}


def test_a_succeeded_and_a_failed_run_each_print_and_keep_only_the_output_of_their_job(
    laptop, run_on_h0
):
    succeeded = laptop(*run_on_h0, "--", "echo", "good")
    failed = laptop(*run_on_h0, "--", "sh", "-c", "echo bad; exit 3", code=5)

    assert (succeeded.stdout, failed.stdout) == ("job-0 | good\n", "job-0 | bad\n")
    assert "NODE" in succeeded.stderr and "NODE" in failed.stderr
    assert "--resume`" in failed.stderr
    ended = json.loads(laptop("ps", "--all", "-H", "h0", "--json").stdout)["runs"]
    logs = sorted(laptop("logs", run["id"]).stdout for run in ended)
    assert logs == ["job-0 | bad\n", "job-0 | good\n"]


def test_a_run_managed_from_a_remote_host_confirms_the_price_locally_and_saves_no_api_key_remotely(
    laptop, tmp_path
):
    (folder := tmp_path / "cloud").mkdir()
    with project_at_vast(folder) as project:
        table = f"[providers.vast]\n{project.fake.table()}\n[groups.job]\nimage = 'a'\ngpu = 'RTX 4090:1'"
        laptop.write("cluster.toml", JOB.replace("[groups.job]", table).replace("process", "vast"))
        laptop.write("input", "rented")
        laptop.write("../config/vastai/vast_api_key", KEY)
        env = {"XDG_CONFIG_HOME": str(tmp_path / "config"), "VAST_API_KEY": ""}
        assert "an hour" in laptop("offers", **env).stdout
        for answer, code in ("n", 2), ("y", 0):
            asking = laptop.on_terminal("up", **env)
            asking.type_after("[y/N] ", f"{answer}\n")
            until(lambda: asking.type_after("") or asking.process.poll() is not None)
            assert asking.process.returncode == code, asking.seen

    assert laptop.outputs("result") == {"job-0": "rented"}
    files = (path for path in laptop.host.home.rglob("*") if "releases" not in path.parts)
    assert [path for path in files if path.is_file() and KEY.encode() in path.read_bytes()] == []


def test_a_sweep_that_was_begun_on_the_laptop_is_resumed_on_the_controller(laptop, tmp_path):
    ran = tmp_path / "ran"
    sweep = JOB.replace("cp input", f"echo $x >> {ran}; cp input")
    laptop.write("input", "old")
    laptop.write("cluster.toml", sweep.replace('controller = "h0"', "") + "matrix.x = ['a']")
    laptop("up")

    laptop.write("cluster.toml", sweep + "matrix.x = ['b', 'a']")
    laptop("up", "--stale")

    assert ran.read_text().split() == ["a", "b"]
    assert laptop("plan", "--stale").stdout.startswith("job   2 done\n")
    assert not (laptop.project / "outputs/earlier").exists()

    laptop.write("input", "new")
    said = laptop("up", "--stale").said
    assert "copying the results" not in said
    assert laptop.outputs("result") == {"job-0": "new", "job-1": "new"}

    ran.write_text("")
    assert "`up -d --rerun job-0`" in laptop("restart", "job-0", code=2).said
    laptop("up", "--rerun", "x=b")
    assert ran.read_text().split() == ["b"]


def test_a_controller_with_older_results_resumes_from_the_laptops_newer_ones(laptop, tmp_path):
    # given a result of the controller, and then a local start that has numbered its rows anew
    ran = tmp_path / "ran"
    command = f"echo $x >> {ran}; echo $x >> result; [ $x != c ] || [ $(wc -l < result) = 2 ]"
    sweep = JOB.replace("cp input result", command) + "checkpoints = ['result']\n"
    laptop.write("cluster.toml", sweep + "matrix.x = ['a']")
    laptop("up")
    laptop.write("cluster.toml", sweep.replace('controller = "h0"', "") + "matrix.x = ['b', 'c']")
    laptop("up", code=5)
    laptop.write("cluster.toml", sweep + "matrix.x = ['a', 'b', 'c']")

    # when the first upload fails
    (laptop.mirror / "outputs/earlier").touch()
    assert "move the file that blocks the path" in laptop("up", "--resume", code=2).said
    (laptop.mirror / "outputs/earlier").unlink()
    laptop("up", "--resume")

    # then only the failed task has run again, from its saved file
    assert sorted(ran.read_text().split()) == ["a", "b", "c", "c"]
    assert laptop.outputs("result") == {"job-0": "b", "job-1": "c\nc", "job-2": "a"}
    assert laptop("plan", "--stale").stdout.startswith("job   3 done\n")


def test_a_controller_does_not_repeat_a_local_job_that_has_no_outputs(laptop, tmp_path):
    ran = tmp_path / "ran"
    sweep = JOB.replace("cp input result", f"echo $x >> {ran}").replace('outputs = ["result"]', "")
    laptop.write("cluster.toml", sweep.replace('controller = "h0"', "") + "matrix.x = ['a']")
    laptop("up")
    # The host has an unrelated folder where the record's relative path leads.
    (laptop.there.parent.parent / "project").mkdir(parents=True, exist_ok=True)

    laptop.write("cluster.toml", sweep + "matrix.x = ['a', 'b']")
    laptop("up", "--resume")

    assert ran.read_text().split() == ["a", "b"]


def test_a_controller_gets_the_older_checkpoints_of_a_job_that_was_killed_while_saving(laptop):
    job = JOB + "checkpoints = ['result']\n"
    for command in "echo whole > result; false", "echo half > result; kill -9 $$":
        local = job.replace('controller = "h0"', "")
        laptop.write("cluster.toml", local.replace("cp input result", command))
        laptop("up", "--resume", code=5)

    laptop.write("cluster.toml", job.replace("cp input result", "grep whole result"))
    laptop("up", "--resume", code=5)
    laptop("up", "--resume")

    assert laptop.outputs("result") == {"job-0": "whole"}


def test_downloaded_results_can_be_checked_for_staleness_while_the_controller_is_off(laptop):
    laptop.write("cluster.toml", JOB.replace("cp input result", "tee result < input"))
    laptop.write("input", "first\n")
    laptop("up", "-d")
    assert "not checked for changes: the files on your computer" in laptop("wait").said
    assert "stale" not in laptop("results").said

    laptop.write("input", "second\n")
    table = laptop("results").stdout
    assert "stale: input has changed" in table

    laptop.host.power_off()
    try:
        assert laptop("results").stdout == table
        assert laptop("logs", "job-0").stdout == "first\n"
        assert "train@" in laptop("results", "--all").stdout
    finally:
        laptop.host.power_on()


def test_the_dashboard_has_the_curve_of_a_job_on_the_controller_and_cancels_the_job(laptop):
    text = JOB.replace("cp input result", "touch result; echo loss 2; echo loss 1; exec sleep 300")
    laptop.write("cluster.toml", text + 'scalars = { loss = "loss {}" }')
    laptop("up", "-d")
    page = laptop.start("dashboard", "--json")
    page.wait_for("token=")
    report = json.loads(page.out)
    site = Site(report["port"], report["url"].partition("#token=")[2])
    run, curves = site.run("train"), [{"node": "job-0", "steps": [0, 1], "values": [2, 1]}]

    site.until(f"{run}/curves", lambda got: got["curves"] == curves, node="job-0", number="loss")
    site.post(f"{run}/cancel", names=["job-0"])

    site.until(run, lambda status: status["nodes"][0]["state"] == "cancelled")
    page.send(signal.SIGINT)
    assert page.wait() == 0


def test_a_secret_for_a_plug_ins_machines_is_refused_before_the_controller_gets_it(laptop):
    group = '[groups.t]\nprovider = "cloud"\ncopy = "."\ncommand = "true"\nrestart = "never"'
    laptop.write("cluster.toml", f'controller = "h0"\nproviders.cloud.kind = "mine:Cloud"\n{group}')
    laptop.write("mine.py", "")
    laptop.write(".env", "HF_TOKEN=made-up-value")

    said = laptop("up", code=2).said

    assert '".env" sets HF_TOKEN' in said and "made-up-value" not in said
    assert not (laptop.mirror / ".env").exists()
