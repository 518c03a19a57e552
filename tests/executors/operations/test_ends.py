"""A stop is answered without a call if its provider has said that the life's end needs none."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.messages import (
    BootstrapStarted,
    CommandEnded,
    CommandStopped,
    EndCause,
    Lifecycle,
    LifeEnd,
    LifeSpec,
    StartBootstrap,
    StopCommand,
)
from tests.kits.executors_kit import FACTS, FIRST, SECOND, Rig, create, effect, session

EXIT = LifeEnd(1, EndCause.EXIT, "exited with code 0", 0)


def start(number):
    return StartBootstrap(replace(session(lifecycle=Lifecycle("never")), life=LifeSpec(number)))


def after(ended):
    rig = Rig()
    rig.submit(create(1), effect(2, start(1)))
    rig.world.sessions[0].context.report(ended)
    return rig


def test_stopping_a_command_that_ended_with_nothing_to_clean_up_skips_the_provider_call():
    rig, waits = after(CommandEnded(FIRST, EXIT, needs_stop=False)), []
    rig.executors.before = waits.append

    rig.executors.submit(effect(3, StopCommand(FACTS, 1)))

    assert rig.outcomes[2:] == [CommandStopped(EXIT)]
    assert not waits and not rig.spawner.queued and "stop_command" not in rig.world.story()


def test_a_restarted_command_is_stopped_on_request_even_if_its_previous_exit_needed_no_cleanup():
    rig = after(CommandEnded(FIRST, EXIT, needs_stop=False))
    rig.submit(effect(3, StopCommand(FACTS, 1)))

    assert rig.run(effect(4, start(2))) == BootstrapStarted(SECOND)
    assert rig.run(effect(5, StopCommand(FACTS, 2))).end.life == 2


@pytest.mark.parametrize(("needs_stop", "life"), [(True, 1), (False, 2)])
def test_the_provider_is_still_asked_to_stop_an_exited_command_if_processes_may_remain(
    needs_stop, life
):
    rig = after(CommandEnded(FIRST, EXIT, needs_stop))

    rig.submit(effect(3, StopCommand(FACTS, life)))

    assert rig.world.story()[-1] == "stop_command"
