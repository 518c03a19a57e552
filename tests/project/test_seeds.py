"""A test run draws the same values every time, and others with another `TEST_SEED`."""

import os
import shutil
import subprocess
import sys

import pytest

DRAWING = """
import pathlib, random
from hypothesis import given, strategies

def test_draw():
    import imported_earlier
    examples = []

    @given(strategies.lists(strategies.integers()))
    def draw(numbers):
        examples.append(numbers)

    draw()
    pathlib.Path("drawn").write_text(f"{hash('text')}\\n{random.random()}\\n{examples}")
"""


@pytest.mark.proof
def test_hashes_random_numbers_and_generated_examples_depend_only_on_the_test_seed(
    repository, tmp_path
):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "kits").symlink_to(repository / "tests" / "kits")
    for name in ("tests/conftest.py", "pyproject.toml"):
        shutil.copy(repository / name, tmp_path / name)
    (tmp_path / "tests" / "test_drawing.py").write_text(DRAWING)
    plain = {k: v for k, v in os.environ.items() if k not in ("CI", "TEST_SEED", "PYTHONHASHSEED")}

    def drawn(module="", **variables):
        (tmp_path / "imported_earlier.py").write_text(module)
        command = [sys.executable, "-m", "pytest", "-n1"]
        subprocess.run(command, cwd=tmp_path, env=plain | variables, check=True)
        return (tmp_path / "drawn").read_text().splitlines()

    first = drawn()

    assert drawn(module="CONSTANTS = 12345, 67890", CI="true") == first
    assert set(drawn(TEST_SEED="7")).isdisjoint(first)
