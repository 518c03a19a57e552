"""A later command has other credentials than the one that rented.  No machine is started."""

import pytest

from tests.kits.clouds.fake_vast import KEY, FakeVast
from tests.kits.clouds.vast_api_kit import TAGS, error_of, fake, machines_of, own_user, rent
from tests.kits.clouds.vast_kit import Project

__all__ = ["fake", "own_user"]

NEW = "the-key-of-a-later-command"

JOB = "image = 'a'\ncommand = 'true'\nrestart = 'never'"


@pytest.fixture
def project(tmp_path):
    with FakeVast(speed=200, load=1000) as cloud:
        made = Project(tmp_path, cloud)
        yield made
        made.kill()
    assert not cloud.faults


def rent_and_get_killed(project):
    project.up()
    project.until(lambda: "loads the image" in project.run("status")[1], "its machine is known")
    project.kill()


@pytest.mark.process
def test_an_unset_registry_login_variable_prevents_starting_a_vast_run_but_not_stopping_it(project):
    project.env["LOGIN"] = "-u me -p the-token ghcr.io"
    project.write(JOB, provider="image_login = 'env:LOGIN'")
    rent_and_get_killed(project)
    del project.env["LOGIN"]

    code, said = project.run("down")

    assert (code, project.fake.existing()) == (0, []), said
    code, said = project.run("up")
    assert (code, len(project.fake.rentals)) == (2, 1), said
    assert "image_login = env:LOGIN: the variable LOGIN is not set" in said


@pytest.mark.process
def test_down_command_with_another_vast_accounts_key_fails_until_the_local_rental_record_is_deleted(
    project, tmp_path
):
    project.write(JOB)
    rent_and_get_killed(project)
    project.fake.accounts, project.env["VAST_API_KEY"] = {NEW: 2}, NEW
    note = tmp_path / "state/cluster-reconciler/vast/7000"

    project.up()
    project.until(lambda: "account 1" in project.said(), "the takeover names the account")
    project.kill()
    project.log.write_text("")
    project.start("down", "--timeout", "1h")
    project.until(lambda: f"delete 7000 in {note.parent}" in project.said(), "`down` gives advice")
    project.kill()
    code, said = project.run("down", "--timeout", "1ms")

    assert code != 0 and len(project.fake.rentals) == 1, said
    assert "account 1" in project.said()
    note.unlink()
    assert project.run("down")[0] == 0


def taken_over(fake, account, count=1):
    """What a later process with the key `NEW` knows, and the machines that `KEY` has rented."""
    first, fake.accounts = machines_of(fake), {NEW: account}
    machines = [rent(first) for _ in range(count)]
    first.list(TAGS)
    later = machines_of(fake, NEW)
    later.instances.labels.update(first.instances.labels)
    return later, machines


@pytest.mark.slow
@pytest.mark.parametrize("restricted", [[], [KEY], [NEW]])
def test_listing_or_destroying_a_vast_machine_fails_with_another_accounts_api_key(fake, restricted):
    fake.restricted = restricted
    later, [machine] = taken_over(fake, account=2)

    errors = error_of(later.list, TAGS), error_of(later.destroy, machine)

    assert all(one.error.needs_user and f"delete {machine} in" in str(one) for one in errors)
    assert later.list({"team": "of another run"}) == []
    assert machines_of(fake).destroy(machine) and not fake.existing()


def test_a_deleted_vast_machine_is_recognized_as_gone_with_a_new_api_key_of_the_same_account(
    fake, tmp_path
):
    later, [machine] = taken_over(fake, account=1)
    fake.answer("DELETE", f"/api/v0/instances/{machine}/", {}, {}, KEY)

    assert later.list(TAGS) == [] and later.destroy(machine)
    assert not [*tmp_path.glob("state/*/vast/*")]


def test_a_restricted_vast_api_key_can_confirm_a_deletion_from_a_nonempty_machine_list(
    fake,
):
    fake.restricted = [KEY, NEW]
    later, [gone, left] = taken_over(fake, account=1, count=2)
    fake.answer("DELETE", f"/api/v0/instances/{gone}/", {}, {}, KEY)

    assert [one.id for one in later.list(TAGS)] == [left]
    assert later.destroy(gone) and later.destroy(left)


def test_a_restricted_vast_key_can_confirm_the_deletion_of_a_machine_that_it_rented(fake, tmp_path):
    fake.restricted = [KEY]
    machine = rent(machines_of(fake))
    fake.answer("DELETE", f"/api/v0/instances/{machine}/", {}, {}, KEY)

    [note] = tmp_path.glob("state/*/vast/*")
    assert KEY not in note.read_text()
    assert machines_of(fake).destroy(machine)
