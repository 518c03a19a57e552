"""What the service of a run makes of a job that lists providers."""

import pytest

from cluster_reconciler.actors.runs.manager.notify.delivery import secret_masker
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from tests.kits.control.customer import shop
from tests.kits.waiting import until

__all__ = ["shop"]
pytestmark = pytest.mark.process

SHOP = '{ name = "shop", parallel = 1 }'


def write(shop, *entries, count=1, command="true"):
    table = f'kind = "shop_kind:Shop"\nfolder = "{shop.folder}"\nstate_dir = "{shop.folder}/nodes"'
    (shop.user.folder / "cluster.toml").write_text(
        f"""name = "job"
        budget.total = 50
        [providers.shop]
        {table}
        [providers.other]
        {table}
        [providers.process]
        env.TOKEN = "env:OTHER_TOKEN"
        [groups.t]
        provider = [{", ".join(entries)}]
        count = {count}
        command = "{command}"
        restart = "never"
        """
    )


@pytest.fixture(autouse=True)
def token(monkeypatch):
    monkeypatch.setenv("OTHER_TOKEN", "a-very-private-word")


def test_a_refusal_by_one_provider_ends_no_run_whose_next_provider_opens_later(user, shop):
    shop.knobs(quota=0)
    write(shop, SHOP, '{ name = "process", wait = "4s" }')

    user("up -d -y")

    assert "succeeded" in user("wait")


@pytest.mark.parametrize("count", [2, pytest.param(1, marks=pytest.mark.proof)])
@pytest.mark.timeout(200)
def test_a_run_ends_if_every_provider_refuses_it(user, shop, count):
    shop.knobs(quota=0)
    write(shop, SHOP, SHOP.replace("shop", "other"), count=count)

    cause = "the quota is used up; ask for more"
    assert f"shop: {cause}; other: {cause}" in user("up -d -y", 2)


def test_a_queued_task_that_may_run_on_this_computer_needs_it_to_stay_on(user, shop):
    write(shop, SHOP, '{ name = "process", wait = "1h" }', count=2, command="sleep 300")
    user("up -d -y")
    until(lambda: user.json("status")["run"]["running"])

    leaving = user.json("status")["leaving"]

    assert (leaving["safe"], leaving["wait"]) == ("at_end", ["t-1"])
    user("down")


def test_notifications_mask_the_secrets_of_every_entry(user, shop):
    write(shop, SHOP, '"process"')

    mask = secret_masker(load("cluster.toml").loaded)

    assert "private" not in mask("it is a-very-private-word")
