"""Kinds that users write: how `up` finds and makes them, and what it says when it cannot."""

import json
import sys
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterEvent, EventKind, ProviderError
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.client.repeated_failures import RepeatedFailureCounter
from cluster_reconciler.executors.kinds.plug_in_proxy import PlugInProxy
from cluster_reconciler.executors.provider import DescribesNodes, LocksRuns
from cluster_reconciler.executors.providers.extras import install_command
from cluster_reconciler.messages import Disposition, Step

WHOLE = """
from cluster_reconciler.executors.providers.memory import MemoryProvider

class Cloud(MemoryProvider):
    def __init__(self, login):
        assert login == {"keys": ["open-sesame"]}
        super().__init__(kind="fixed")

    def describe_node(self, identity):
        return {"console": "here"}

    def destroy_lease(self, identity, handle):
        assert handle.provider == "fixed"
        return super().destroy_lease(identity, handle)
"""


@pytest.fixture
def given(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("WORD", "open-sesame")

    def write(code, keys="", kind="own_kind:Cloud"):
        (tmp_path / "own_kind.py").write_text(code)
        text = f'[groups.w]\nprovider = "lab"\n[providers.lab]\nkind = "{kind}"\n{keys}'
        (tmp_path / "cluster.toml").write_text(text)

    yield write
    sys.modules.pop("own_kind", None)


@pytest.fixture
def installed(given, tmp_path):
    info = tmp_path / "site/offer-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: offer\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[cluster_reconciler.providers]\noffer = own_kind:Cloud")
    sys.path.append(str(info.parent))


@pytest.mark.parametrize("kind", ["own_kind:Cloud", "offer"])
def test_a_plug_in_provider_runs_under_its_configured_name(given, installed, capsys, kind):
    given(WHOLE, 'login.keys = ["env:WORD"]', kind)
    assert main(["up", "--once", "--json", "--drain-timeout", "20s"]) == 0
    report = json.loads(capsys.readouterr().out)
    [node] = report["nodes"]
    assert (node["provider"], node["details"], report["warnings"]) == (
        "lab",
        {"console": "here"},
        [],
    )


@pytest.mark.parametrize("kind", ["own_kind:Cloud", "own_kind.part:Cloud", "offer"])
def test_validate_and_plan_run_no_plug_in_code_and_mask_its_secrets(
    given, installed, capsys, tmp_path, kind
):
    given("", 'word = "a"\npassword = "written-out"', kind)
    (tmp_path / "cluster.toml").rename("old.toml")
    given("open('ran', 'w').close()", 'word = "env:WORD"', kind)
    assert main(["validate", "--strict"]) == main(["plan", "--from", "old.toml"]) == 0
    out = capsys.readouterr().out
    assert '"a" -> "env:WORD"' in out and '"***" -> nothing' in out
    assert not (tmp_path / "ran").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "keys", "told"),
    [
        ("import no_such_sdk", "", "cannot be imported: ModuleNotFoundError: No module named 'no_"),
        ("\ndef (", "", "own_kind.py, line 2)"),
        ("raise SystemExit(0)", "", "cannot be imported: SystemExit"),
        ("class Clouds: ...", "", 'own_kind.py has no "Cloud" (did you mean "Clouds"?)'),
        ("Cloud = 1", "", "is not a class or function"),
        (
            "class Cloud:\n create = list = print",
            "",
            "does not implement address, destroy; a Machines needs",
        ),
        (
            "import cluster_reconciler as c\nclass Cloud(c.Machines): ...",
            "",
            "does not implement create, list",
        ),
        (
            "class Cloud:\n create_lease = print",
            "",
            "does not implement kind, settle_time, find_lease",
        ),
        ("def Cloud(zone): ...", "zome = 1", 'has no key "zome" (did you mean "zone"?)'),
        ("def Cloud(zone): ...", "", "needs zone; add"),
        ("def Cloud(a): ...", 'a = "env:NOT_SET_HERE"', "the variable NOT_SET_HERE is not set"),
        ("def Cloud(a): {}[a]", 'a = "env:WORD"', "could not be made: KeyError: '***' ("),
    ],
)
def test_a_plug_in_that_fails_to_load_exits_2_with_a_single_line_error(
    given, capsys, code, keys, told
):
    given(code, keys)
    assert main(["up", "--once", "--json"]) == 2
    out, errors = capsys.readouterr()
    [line] = json.loads(out)["error"].splitlines()
    assert line.startswith("providers.lab: ") and told in line
    assert "open-sesame" not in out + errors


def test_a_providers_missing_optional_package_is_reported_with_its_install_command(
    given, capsys, monkeypatch
):
    given("", 'image = "a"', "docker")
    monkeypatch.setitem(sys.modules, "docker", None)
    assert main(["validate"]) == 0
    assert "warning: docker is not installed" in capsys.readouterr().out
    assert main(["up", "--once", "--json"]) == 2
    assert install_command("docker") in json.loads(capsys.readouterr().out)["error"]


def test_secrets_are_masked_in_errors_from_a_provider_plugins_optional_methods():
    class Locking:
        def lock_run(self, run_id):
            raise ProviderError("bad open-sesame", Disposition.AMBIGUOUS, 3)

    proxy = PlugInProxy(Locking(), "lab", ["open-sesame"])
    assert isinstance(proxy, LocksRuns) and not isinstance(proxy, DescribesNodes)
    with pytest.raises(ProviderError) as raised:
        proxy.lock_run(1)
    assert (
        raised.value.error
        == ProviderError("bad ***", Disposition.AMBIGUOUS, timedelta(seconds=3)).error
    )


def test_sys_exit_in_a_plugin_raises_an_error_with_its_source_location_and_with_secrets_redacted():
    class Exiting:
        def create(self):
            sys.exit("bad open-sesame")

    with pytest.raises(Exception, match=r"^bad \*\*\* \(.*test_plug_ins.py, line \d+\)$"):
        PlugInProxy(Exiting(), "lab", ["open-sesame"]).create()


REFUSED = ClusterEvent(datetime.now(UTC), EventKind.RETRY, "w-0", 1, "", cause="busy")


def machine(node, attempt):
    return ClusterEvent(REFUSED.at, EventKind.STAGE, node, attempt, "", step=Step.MACHINE_REACHABLE)


@pytest.mark.parametrize(
    ("events", "gives_up"),
    [
        ([REFUSED] * 4, False),
        ([REFUSED] * 5, True),
        ([machine("w-0", 1), *[REFUSED] * 5], False),
        ([*[REFUSED] * 4, machine("w-1", 2), REFUSED], False),
        ([machine("w-1", 2), *[REFUSED] * 4, machine("w-1", 3), REFUSED], True),
        ([replace(REFUSED, step=Step.TRANSIENT_FAILURE)] * 5, False),
    ],
)
def test_up_with_the_once_flag_gives_up_after_five_refused_machine_requests_with_no_progress_in_between(
    events, gives_up
):
    assert any(map(RepeatedFailureCounter().count_failure_and_why_give_up, events)) == gives_up
