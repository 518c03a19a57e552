"""Which laws CI checks for which kind.

SSH hosts, Slurm, Kubernetes and the clouds run the same agent and keeper.  CI checks all laws on SSH
hosts.  Slurm repeats all but `OF_THE_NODE`, for the provider that the others share.  A law that CI
leaves out on a kind is a proof there.
"""

from cluster_reconciler.executors.conformance import LAWS, machine_laws

OF_A_KIND = [
    *(law for law in LAWS if hasattr(machine_laws, f"law_{law}")),
    "a_node_joins",
    "a_start_on_a_destroyed_machine_fails",
    "a_secret_is_in_no_answer",
    "a_secret_is_in_no_error",
    "a_running_life_is_taken_over",
    "outputs_are_fetched",
    "no_life_runs_twice",
    "a_stopped_life_is_no_success",
    "earlier_outputs_are_never_overwritten",
    "an_overtaken_call_creates_nothing",
]
"""The laws that CI checks on every kind: they call the kind's own code, or protect results."""
OF_A_MACHINE = [
    "variables_arrive_unchanged",
    "an_exit_code_is_that_of_the_command",
    "an_end_after_the_hand_over_is_noticed",
    "cancel_ends_every_process",
    "destroy_ends_every_process",
    "a_secret_is_on_no_command_line",
    "a_description_is_text_without_secrets",
    "a_listing_has_the_digest",
    "an_expected_machine_may_be_gone",
    "a_running_node_is_taken_over",
    "an_ended_command_is_not_run_again",
    "the_end_of_a_life_keeps_the_machine",
    "the_main_process_gets_the_stop_signal_first",
    "a_visit_runs_as_the_node_does",
    "files_are_copied_after_a_crash",
]
"""These depend on what a machine is, such as a pod, and on how it is entered."""
OF_THE_NODE = [
    "a_failed_check_stops_the_start",
    "a_node_joins_only_when_ready",
    "a_node_joins_only_when_its_url_answers",
    "output_is_numbered_by_stream",
    "arguments_arrive_unchanged",
    "a_node_that_ignores_term_is_killed",
    "files_stay_between_lives",
    "a_life_gets_its_variables",
    "a_life_ends_at_its_time_limit",
    "a_node_that_ignores_its_stop_signal_is_killed",
    "before_stop_runs_once_before_the_signal",
    "the_signal_follows_a_failed_before_stop",
    "a_before_stop_that_hangs_leaves_time_for_the_signal",
    "before_stop_runs_only_for_its_running_command",
    "a_life_that_before_stop_ends_is_no_success",
    "a_missing_output_is_named",
    "no_output_leads_out_of_its_folder",
    "a_visit_ends_with_its_client_or_its_node",
]
"""These depend only on the agent, the keeper and their client, whatever the machine is."""


def others(*checked):
    """Return the laws that are in none of the given lists."""
    return [law for law in LAWS if not any(law in laws for laws in checked)]
