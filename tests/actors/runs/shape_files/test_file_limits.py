"""Each reader of a user's YAML or TOML file refuses the same excesses, and loads a large file."""

import os
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.control.run_dir.projects import declared_name
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.own_packages.declared import read_text_or_empty, toml_table
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.kubernetes.kubeconfig import resolve_target
from cluster_reconciler.executors.providers.kubernetes.template import load_pod_template
from cluster_reconciler.executors.sources.requirements import (
    UnusableRequirements,
    pack_requirements,
)


def nested_aliases(entry):
    lines = [f"a{n}: &a{n} {entry % ', '.join([f'*a{n - 1}'] * 9)}" for n in range(1, 12)]
    return "\n".join(["a0: &a0 {x: 1}", *lines])


EXPANDS, DEEP = "16 MiB of values with aliases expanded", "100 levels of nesting"
EXCESSES = {
    "aliases": (nested_aliases("[%s]"), EXPANDS),
    "merges": (nested_aliases("{<<: [%s]}"), EXPANDS),
    "aliases of a long text": (f"a: &a {'x' * 100_000}\nb: [{'*a, ' * 200}]", EXPANDS),
    "an alias of itself": ("a: &a [*a]", EXPANDS),
    "brackets": ("a: " + "[" * 100_000, DEEP),
    "dashes": ("a:\n" + "- " * 100_000, DEEP),
    "huge": (lambda file: (file.touch(), os.truncate(file, 9 * 2**20)), " MiB"),
    "pipe": (os.mkfifo, "a file"),
}


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("KUBECTL_KUBERC", raising=False)


@pytest.fixture(params=EXCESSES)
def cause(request):
    """Write `big.yaml` beyond one limit, and return the words that name the limit."""
    content, words = EXCESSES[request.param]
    file = Path("big.yaml")
    content(file) if callable(content) else file.write_text(f"dependencies: [python]\n{content}")
    return words


def write_kubeconfig(clusters):
    lines = ["current-context: c0", "clusters:"]
    for n in range(clusters):
        cluster = f"server: 'https://c{n}.invalid', certificate-authority-data: {'A' * 1500}"
        lines.append(f"- {{name: c{n}, cluster: {{{cluster}}}}}")
    lines += ["contexts:", "- {name: c0, context: {cluster: c0}}"]
    Path("config").write_text("\n".join(lines))


def test_a_shape_file_beyond_a_limit_is_refused_and_declares_no_name(cause):
    [fault] = map(str, load("big.yaml").faults)
    assert fault.startswith("big.yaml: ")
    assert cause in fault
    assert declared_name(Path("big.yaml")) is None


@pytest.mark.parametrize("read", [load_pod_template, resolve_target, pack_requirements])
def test_another_yaml_file_beyond_a_limit_is_refused_with_its_name_and_the_cause(read, cause):
    with pytest.raises(
        (ValueError, ProviderError, UnusableRequirements), match=f"big.yaml.*{cause}"
    ):
        read("big.yaml")


def test_a_kuberc_beyond_a_limit_is_refused_with_its_name_and_the_cause(cause, monkeypatch):
    write_kubeconfig(1)
    monkeypatch.setenv("KUBERC", "big.yaml")
    with pytest.raises(ProviderError, match=f"big.yaml.*{cause}"):
        resolve_target("config").kubectl_prefix()


@pytest.mark.parametrize(
    ("line", "words"),
    [("a = " + "[" * 5000, DEEP), ("a." * 900 + "a = 1", "key"), ("a = " + "1" * 9000, "number")],
    ids=["nesting", "key", "number"],
)
def test_a_pyproject_beyond_a_limit_is_refused_with_its_name_and_the_cause(line, words):
    text = f"[project]\ndependencies = []\n{line}"
    Path("pyproject.toml").write_text(text)
    with pytest.raises(UnusableRequirements, match=f"pyproject.toml.*{words}"):
        pack_requirements("pyproject.toml")
    assert toml_table(text, "project") == {}


@pytest.mark.parametrize("name", ["no", "012", "1:30"])
def test_a_name_that_yaml_1_1_would_convert_is_declared_as_written(name):
    Path("cluster.yaml").write_text(f"name: {name}\n")
    assert declared_name(Path("cluster.yaml")) == name


@pytest.mark.slow
def test_a_kubeconfig_with_a_thousand_clusters_loads():
    write_kubeconfig(1000)
    assert resolve_target("config").server == "https://c0.invalid"


def test_dev_null_counts_as_an_empty_kubeconfig_or_kuberc(monkeypatch):
    write_kubeconfig(1)
    monkeypatch.setenv("KUBERC", os.devnull)
    assert "--context=c0" in resolve_target(f"{os.devnull}:config").kubectl_prefix()


@pytest.mark.slow
def test_a_lock_of_several_megabytes_loads():
    entry = f'[[package]]\nname = "a"\nsdist = {{ url = "https://a.invalid/{"a" * 2000}" }}\n'
    Path("uv.lock").write_text(entry * 3000)
    assert len(toml_table(read_text_or_empty(Path("uv.lock")))["package"]) == 3000


@pytest.mark.slow
def test_a_thousand_groups_that_merge_long_defaults_load():
    lines = [f"x-all: &all {{count: 1, command: echo {'x' * 2000}}}", "groups:"]
    lines += (f"  g{n}: {{<<: *all}}" for n in range(1000))
    Path("cluster.yaml").write_text("\n".join(lines))
    assert not load("cluster.yaml").faults
