"""A grid with `reuse` whose tasks report all that they find in their folder."""

GRID = """
matrix = { lr = ['1e-3', '1e-4'], seed = [1, 2] }
parallel = 2
reuse = true
copy = '.'
setup = 'mkdir env && pwd -P >env/home && echo set up'
command = 'sh train.sh'
restart = 'on-failure'
summary = 'metrics.json'
outputs = ['seen']
"""
TRAIN = """set -e
test "$(cat env/home)" = "$(pwd -P)"
found=$(find . -type f | sort; cat notes); echo "$found" >seen
echo "by $lr $seed" | tee -a notes >scratch; mkdir env/cache; touch env/cache/$seed
echo "{\\"score\\": $seed}" >metrics.json; echo "trained $CLUSTER_RECONCILER_NODE"
"""


def write_code(folder):
    (folder / "train.sh").write_text(TRAIN)
    (folder / "notes").write_text("as written\n")


def assert_took_turns(folder, said, group):
    """`said`: by `up --logs`.  A machine that comes late may have been given back unused."""
    assert 1 <= said.count("| set up") <= 2, said
    for node in (f"{group}-{n}" for n in range(4)):
        seen = (folder / "outputs" / node / "seen").read_text().splitlines()
        assert seen == ["./cluster.toml", "./env/home", "./notes", "./train.sh", "as written"]
        assert said.count(f"| trained {node}") == 1, said
