"""What the errors of a plug-in say after its proxy has masked them."""

import pytest

from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.provider import MachineOff, ProviderError


@pytest.mark.parametrize(
    "error", [MachineOff("it is stopped"), ProviderError("no answer", is_away=True)]
)
def test_a_provider_error_raised_by_a_plug_in_reaches_the_caller_with_its_type_and_details_intact(
    error,
):
    class PlugIn:
        def stop_command(self):
            raise error

    with pytest.raises(ProviderError) as raised:
        wrap_plug_in(PlugIn(), "mine", []).stop_command()

    assert (type(raised.value), raised.value.error) == (type(error), error.error)
