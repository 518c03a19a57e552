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
from tests.kits.ssh.controller import PROGRAM
from tests.kits.waiting import until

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
    with DIRECT.open(urllib.request.Request(url, headers=headers), timeout=60) as answer:
        return answer.read().decode()


@pytest.mark.slow
def test_a_service_is_watched_entered_and_ended_from_the_laptop(laptop):
    serve(laptop)

    logins = laptop.host.logins()
    status = json.loads(laptop("status", "--json", cwd=laptop.project / "app").stdout)
    assert laptop.host.logins() == logins + 1
    assert (status["run"]["file"], status["run"]["running"]) == (
        f"{laptop.project}/cluster.toml",
        1,
    )

    script = 'cat; printf %s "$0" >&2; exit 255'
    done = laptop("exec", "w-0", "--", "sh", "-c", script, ODD, stdin="typed", code=255)
    assert (done.stdout, done.stderr) == ("typed", ODD)

    laptop("down")
    assert list(laptop.there.glob("runs/*")) == []


@pytest.mark.proof
def test_files_ports_and_the_dashboard_are_the_laptops(laptop):
    port, data = serve(laptop), os.urandom(12_000_000)
    (laptop.project / "large").write_bytes(data)

    laptop("cp", "large", "w-0:.")
    laptop("cp", "w-0:large", "back")
    assert (laptop.project / "back").read_bytes() == data

    forward = laptop.start("port-forward", "web", "w-0", f"0:{port}", "--json")
    forward.wait_for("local_port")
    local = json.loads(forward.out)["local_port"]
    with socket.create_connection(("127.0.0.1", local)) as unread:  # It holds no other up.
        unread.sendall(b"GET /large HTTP/1.0\r\n\r\n")
        assert get(f"http://127.0.0.1:{local}/page") == "first"
    forward.send(signal.SIGINT)
    assert forward.wait() == 130

    page = laptop.start("dashboard", "--json")
    page.wait_for("token=")
    address, _, token = json.loads(page.out)["url"].partition("#token=")
    assert '"web"' in get(f"{address}api/runs", Authorization=f"Bearer {token}")
    with pytest.raises(urllib.error.HTTPError, match="401") as refused:
        get(f"{address}api/runs")
    refused.value.close()
    page.send(signal.SIGINT)
    assert page.wait() == 0

    (listed,) = json.loads(laptop("ps", "--json").stdout)["runs"]
    assert (listed["name"], listed["other_host"]) == ("web", "h0")
    assert " on h0" in laptop("ps", "-H", "h0", XDG_STATE_HOME=f"{laptop.state}2").stdout
    assert ODD.partition("\n")[0] in laptop("status", ODD, code=2).stderr
    assert "nobody" in laptop("exec", "nobody", "--", "true", code=125).stderr


@pytest.mark.proof
def test_a_terminal_gets_questions_shells_and_ctrl_c(laptop):
    serve(laptop)
    laptop.write("app/page", "second")
    laptop.write("app/.env", "WORD=two")

    assert "no terminal to ask on" in laptop("apply", code=2).stderr
    for answer, code in ("n", 2), ("y", 0):
        asking = laptop.on_terminal("apply")
        asking.type_after("[y/N] ", f"{answer}\n")
        assert asking.process.wait(60) == code

    shell = laptop.on_terminal("exec", "web", "w-0", "--", "sh")
    shell.type_after("", "echo $(cat page) $(stty size); exit 7\n")
    shell.type_after("second 30 100")
    assert shell.process.wait(60) == 7

    following = laptop.on_terminal("logs", "-f")
    following.type_after("begun two", "\x03")
    assert following.process.wait(60) == -signal.SIGINT
    line = ["sh", "-c", '"$@" events -f | head -1', "sh", *PROGRAM]
    subprocess.run(line, cwd=laptop.project, env=os.environ | laptop.env, check=True, timeout=60)
    assert "1 of 1" in laptop("status").stdout


@pytest.mark.proof
def test_a_second_run_archives_the_first_result_and_fetch_restores_a_deleted_result(laptop):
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


@pytest.mark.proof
def test_run_detaches_at_ctrl_c_and_is_found_again(laptop, tmp_path):
    laptop.write("../data/set", "cifar")
    laptop.write("../.env", "WORD=s3cret")
    (laptop.host.home / ".ssh").symlink_to(laptop.lab.folder)
    script = f'echo begun; until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo "$0 $(cat data/set) $WORD" >out'
    words = "--inputs", tmp_path / "data", "--env-file", "../.env", "--outputs", "out"
    run = laptop.start("run", "-H", "h0", "--hosts", "h0", *words, "--", "sh", "-c", script, ODD)
    run.wait_for("| begun")

    run.send(signal.SIGINT)
    assert run.wait() == 130
    assert "Ctrl-C only detaches" in run.errors
    (tmp_path / "go").touch()
    laptop("wait")

    assert laptop.outputs("out") == {"job-0": f"{ODD} cifar s3cret"}
    failed = laptop(
        "run", "-H", "h0", "--hosts", "h0", "--", "sh", "-c", "echo bad; exit 3", code=5
    )
    assert "bad" in failed.stdout and "--failed`" in failed.stderr
    (tmp_path / "go").unlink()
    words = "-d", "--name", "far", *words, "--", "sh", "-c", script, "later"
    assert "`wait -r far`" in laptop("run", "-H", "h0", "--hosts", "h0", *words).stderr
    (tmp_path / "go").touch()
    laptop("wait", "-r", "far")
    assert laptop.outputs("out") == {"job-0": "later cifar s3cret"}
    ended = json.loads(laptop("ps", "--all", "-H", "h0", "--json").stdout)["runs"]
    logs = [laptop("logs", run["id"]).stdout for run in ended]
    assert logs == ["job-0 | begun\n", "job-0 | bad\n", "job-0 | begun\n"]
    (laptop.host.home / ".ssh").unlink()


@pytest.mark.proof
def test_the_price_is_confirmed_on_the_laptop_and_the_controller_stores_no_api_key(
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
