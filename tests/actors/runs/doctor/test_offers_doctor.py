"""`offers` and `doctor` ask the providers of a file, and rent nothing."""

import json
import shlex
import sys
from pathlib import Path

import pytest

from cluster_reconciler import load_shape
from cluster_reconciler.actors.runs.doctor.doctor import diagnose
from cluster_reconciler.actors.runs.prices.offers import offers_for
from cluster_reconciler.executors.kinds import docker
from cluster_reconciler.executors.providers.extras import install_command
from cluster_reconciler.executors.providers.process import spawning
from tests.kits.cli import selling_plug_in
from tests.kits.trace.trace_kit import run_verb

SHOP = 'kind = "tests.kits.cli.selling_plug_in:Shop", token = "env:SHOP_TOKEN"'
JOB = 'restart = "never"'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("SHOP_TOKEN", "open-sesame")
    selling_plug_in.calls.clear()
    selling_plug_in.answer.clear()
    yield
    selling_plug_in.answer.set()
    assert "create" not in selling_plug_in.calls


def write(*top, mood="", **groups):
    """`cluster.toml` with these groups, all in the shop."""
    tables = (f'[groups.{n}]\nprovider = "shop"\ncommand = "true"\n{g}' for n, g in groups.items())
    shop = f'providers.shop = {{ {SHOP}, mood = "{mood}" }}'
    Path("cluster.toml").write_text("\n".join((*top, shop, *tables)))


def report(*words):
    said = run_verb(*words, "--json")
    found = json.loads(said.out)
    assert found["exit_code"] == said.code
    return found


def test_offers_command_lists_matching_machines_their_cost_and_how_long_the_budget_lasts():
    write("budget = { per_hour = 2, total = 9 }", 'groups.web.command = "true"', w="count = 2")

    said = run_verb("offers")

    assert said.out.splitlines() == [
        "w: 2 machines from shop, for $0.90 an hour",
        "  RENT  PER HOUR  MACHINE      PLACE  SPOT  TRAFFIC   OFFER",
        "  1     $0.40     1x RTX 4090  Oslo         $0.01/GB  a",
        "  1     $0.50     1x RTX 4090  Lima                   b",
        "        $0.90     1x A100      Oslo   yes             c",
        "",
        "in all: $0.90 an hour, $21.60 a day",
        "budget: $2.00 an hour and $9.00 in total, which lasts 10h",
    ]
    assert (said.code, selling_plug_in.calls) == (0, ["close"])
    assert "leave out traffic" in said.err


def test_offers_command_lists_offers_only_for_the_named_group_and_up_to_the_given_limit():
    write(a="", b="count = 2")
    Path("cluster.toml").rename("other.toml")

    [group] = report("offers", "other.toml", "--limit", "1", "b")["groups"]

    assert (group["group"], group["found"], group["per_hour"]) == ("b", 3, 0.9)
    assert [offer["id"] for offer in group["offers"]] == ["a"]
    assert "and at least 2 more; --limit 0" in run_verb("offers", "other.toml", "--limit", "1").out
    wrong = run_verb("offers", "other.toml", "bb")
    assert wrong.code == 2 and 'no group "bb" (did you mean "b"?)' in wrong.err


@pytest.mark.parametrize(
    ("groups", "per_hour"),
    [
        ({"a": "", "b": ""}, 0.9),  # One offer is one machine.
        ({"a": JOB, "b": f'{JOB}\nafter = "a"\ncount = 2'}, 0.9),
        ({"a": "", "b": JOB, "c": f'{JOB}\nafter = "b"\ncount = 2'}, 1.8),
        ({"a": f"{JOB}\ncount = 50\nparallel = 2"}, 0.9),
        ({"a": "count = 0"}, 0),
    ],
)
def test_offers_command_sums_the_hourly_price_only_of_machines_that_run_at_the_same_time(
    groups, per_hour
):
    write(**groups)

    assert offers_for(load_shape("cluster.toml")).per_hour == per_hour


def test_offers_command_quotes_the_price_of_the_machines_it_would_rent_instead_of_the_cheapest():
    write(mood="types", w="count = 3")

    [group] = offers_for(load_shape("cluster.toml")).groups

    assert [(o.id, o.rank, o.machines) for o in group.offers] == [("small", 1, 0), ("large", 0, 3)]
    assert group.per_hour == 6
    assert offers_for(load_shape("cluster.toml"), limit=1).groups[0].offers[0].id == "large"


def test_offers_command_warns_when_a_gang_scheduled_job_needs_more_machines_than_are_available():
    write(w="count = 4\ntogether = true")

    said = run_verb("offers")

    assert "only 3 of the 4 machines of w are on offer now, and the gang would pay" in said.out
    assert "in all: $2.70 an hour" in said.out and "nothing limits the bill" in said.out


def test_offers_command_shows_other_groups_and_exits_1_when_a_group_has_no_match():
    write(a="max_price = 0.1", b="max_price = 0.45")

    said = run_verb("offers")

    assert said.code == 1
    assert "no offer costs at most 0.1; raise max_price" in said.out
    assert "b: 1 machine from shop, for $0.40" in said.out and "in all: not known" in said.out


@pytest.mark.parametrize(("mood", "text"), [("busy", "for $0.40"), ("closed", "; try again")])
def test_offers_command_retries_a_rate_limited_search_only_if_time_remains_before_its_timeout(
    mood, text
):
    write(mood=mood, w="")

    assert text in run_verb("offers").out


def test_offers_command_says_nothing_to_rent_for_local_nodes():
    Path("cluster.toml").write_text('groups.w.command = "true"')

    said = run_verb("offers")

    assert (said.code, said.out) == (
        0,
        "nothing to rent: these nodes run on process, at no price\n",
    )


@pytest.mark.parametrize("verb", ["offers", "doctor"])
def test_offers_and_doctor_call_no_provider_when_the_file_is_invalid(verb):
    write("budget.total = 0", w="")

    assert [fault["path"] for fault in report(verb)["faults"]] == ["budget.total"]
    assert (run_verb(verb).code, selling_plug_in.calls) == (2, [])


@pytest.mark.parametrize("verb", ["offers", "doctor"])
def test_offers_and_doctor_time_out_when_a_provider_hangs(verb):
    write(mood="hangs", w="")

    said = run_verb(verb, "--timeout", "300ms")

    assert said.code == 1 and "within 0.3 s" in said.out and "--timeout" in said.out


def test_doctor_command_reports_success_for_a_working_configuration():
    write("budget.total = 4", w='env.KEY = "env:SHOP_TOKEN"')

    said = run_verb("doctor")

    assert said.out.splitlines() == [
        "provider shop (tests.kits.cli.selling_plug_in:Shop)",
        "  ok       secrets: 1 reference can be read",
        "  ok       credentials: the token is accepted",
        "  ok       offers: w: 3 offers, from $0.40 an hour",
        "  ok       env: 1 reference can be read",
        "cluster.toml",
        "  ok       price: the machines would cost $0.40 an hour; the budget lasts 10h",
        "all checks passed; nothing was rented or started",
    ]
    assert (said.code, selling_plug_in.calls) == (0, ["close"])


def problems():
    found = diagnose(load_shape("cluster.toml"))
    every = [*(one for check in found.providers for one in check.findings), *found.findings]
    assert all(one.advice for one in every if one.level != "ok")
    assert found.ok == all(one.level != "error" for one in every)
    return [f"{one.level} {one.topic}: {one.text}" for one in every if one.level != "ok"]


def test_doctor_command_reports_each_unreadable_or_empty_secret_once(monkeypatch):
    write(w='env = { A = "file:none", B = "env:EMPTY" }')
    monkeypatch.delenv("SHOP_TOKEN")
    monkeypatch.setenv("EMPTY", "")

    token, file, empty = problems()

    assert token.startswith("error secrets: token = env:SHOP_TOKEN: the variable SHOP_TOKEN is not")
    assert file.startswith("error env: groups.w.env.A = file:") and "cannot be read" in file
    assert empty == "warning env: groups.w.env.B = env:EMPTY is empty"


@pytest.mark.parametrize("mood", ["refuses", "raises"])
def test_doctor_command_shows_no_secret(mood):
    write(mood=mood, w="")

    for said in run_verb("doctor"), run_verb("doctor", "--json"):
        assert said.code == 1 and "***" in said.out
        assert "open-sesame" not in said.out + said.err


def test_doctor_command_asks_all_providers_at_the_same_time():
    write(f'providers.other = {{ {SHOP}, mood = "meets" }}', mood="meets", w="")

    assert problems() == []


@pytest.mark.parametrize(
    ("groups", "problem"),
    [
        ({"a": "count = 2"}, None),
        ({"a": "count = 3"}, "error budget: 3 machines of a would cost $1.80 an hour, but"),
        ({"a": f"{JOB}\ncount = 3\ntogether = true"}, "error budget: 3 machines of the gang a"),
        ({"a": f"{JOB}\ncount = 3"}, "warning budget: all jobs at once would cost $1.80"),
        ({"a": "count = 2", "b": JOB}, "error budget: 2 machines of a, 1 machine of b, which must"),
        ({"a": "max_price = 0.1"}, "error offers: a: "),
    ],
)
def test_doctor_command_reports_groups_that_exceed_the_hourly_budget(groups, problem):
    write("budget.per_hour = 0.9", **groups)

    assert [text[: len(problem)] for text in problems()] == [problem] * bool(problem)


@pytest.mark.parametrize("kind", ["Shop", "Silent"])
def test_doctor_command_reports_an_error_if_a_budget_is_set_but_the_provider_gives_no_prices(kind):
    table = f'kind = "tests.kits.cli.selling_plug_in:{kind}"' + ', mood = "unpriced"' * (
        kind == "Shop"
    )
    file = f'providers.p = {{ {table} }}\ngroups.w.provider = "p"'
    Path("cluster.toml").write_text(file)
    assert problems() == []

    Path("cluster.toml").write_text(f"budget.total = 1\n{file}")

    [problem] = problems()
    assert problem.startswith("error") and ("cost" in problem or "price" in problem)


def test_doctor_command_shows_the_install_command_for_a_missing_optional_package(
    monkeypatch,
):
    monkeypatch.setattr(docker.KIND, "extras", {"docker": "not_installed"})
    Path("cluster.toml").write_text('[groups.w]\nprovider = "docker"\nimage = "a"\nenv.A = "$B_1"')

    extra, hazard = problems()

    assert extra == "error extra: not_installed is not installed (the extra [docker])"
    assert hazard == "error file: line 4: groups.w.env.A: $B_1 is not expanded in env"
    assert install_command("not_installed") in run_verb("doctor").out


@pytest.mark.parametrize(
    ("kind", "keys", "missing"),
    [
        ("ssh", 'hosts = ["a.invalid"]', "ssh"),
        ("vast", 'url = "http://127.0.0.1:1", api_key = "a", image = "a"', "ssh"),
        ("vast", 'url = "http://127.0.0.1:1", api_key = "a", image = "a"', "ssh-keygen"),
        ("ec2", 'region = "us-east-1", instance_type = "t3.micro"', "ssh"),
        ("ec2", 'region = "us-east-1", instance_type = "t3.micro"', "ssh-keygen"),
    ],
    ids=["ssh", "vast", "vast-keygen", "ec2", "ec2-keygen"],
)
def test_a_missing_openssh_program_is_reported_by_doctor_and_validate(
    kind, keys, missing, monkeypatch, tmp_path
):
    if missing != "ssh":
        (tmp_path / "ssh").touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    group = f'[groups.w]\nprovider = "{kind}"\ncommand = "true"'
    Path("cluster.toml").write_text(f"providers.{kind} = {{ {keys} }}\n{group}")
    cause = f"`{missing}` is not installed, or not on the PATH"

    checked = run_verb("validate")

    assert [text for text in problems() if cause in text] == [f"error program: {cause}"]
    assert checked.code == 0 and f"warning: {cause}" in checked.out
    if missing == "ssh":
        refused = report("up", "--once")
        assert (
            refused["exit_code"] == 2 and f"{cause}; install OpenSSH's client" in refused["error"]
        )


@pytest.mark.parametrize(
    ("pip", "command"), [(shlex, "{} -m pip install"), (None, "uv pip install --python {}")]
)
def test_doctor_command_suggests_pip_or_else_uv(monkeypatch, pip, command):
    monkeypatch.setattr(docker.KIND, "extras", {"docker": "not_installed"})
    monkeypatch.setitem(sys.modules, "pip", pip)  # Any module will do for an installed pip.
    Path("cluster.toml").write_text('[groups.w]\nprovider = "docker"\nimage = "a"')

    advice = " ".join(run_verb("doctor").out.split())

    assert f"{command.format(shlex.quote(sys.executable))} not_installed" in advice


def test_doctor_command_reports_an_unusable_state_directory_and_unavailable_pid_namespaces(
    monkeypatch, tmp_path
):
    file = (
        'groups.w.command = "true"\nproviders.process = {{ state_dir = "{}", containment = "{}" }}'
    )
    Path("cluster.toml").write_text(file.format("a/b", "subreaper"))
    assert problems() == [] and not Path("a").exists()

    Path("a").touch()
    Path("cluster.toml").write_text(file.format("a/b", "namespace"))
    monkeypatch.setattr(spawning, "unshare_command", lambda own_proc=True: None)

    assert problems() == [
        f"error state: {tmp_path / 'a'} is not a folder",
        "error containment: this machine does not allow creating PID namespaces",
    ]
