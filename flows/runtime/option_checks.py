"""The checks of a flow's options that follow from its declaration.

They need none of the flow's code, so the command line makes them before it imports that, which takes most of its time.
"""

import difflib

from flows.declarations.options import FlowOptions
from flows.runtime.approval import check_confirmation
from flows.runtime.option_times import check_option_times
from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import check_cluster_supports, find_host
from tasks.base.run import current_run
from tasks.errors import InputError


def check_command_line(cluster: Cluster, options: FlowOptions) -> None:
    """Make all checks of this module for a command.

    Raises:
        InputError, NotConfirmed: As its run would.
    """
    check_override_names(options)
    check_option_times(options, is_deployed=False)
    check_cluster_supports(cluster, options.flow.needs, options.flow.name)
    check_declared_confirmation(cluster, options)


def check_declared_confirmation(cluster: Cluster, options: FlowOptions) -> None:
    """Refuse a run that lacks the confirmation which its flow declares.

    Raises:
        InputError: It is for a member that does not exist, so a confirmation would not help.
        NotConfirmed: The confirmation is missing, wrong, or has expired.
    """
    values, confirmation = vars(options), options.flow.confirmation
    if not confirmation or values["plan_only"] or (confirmation == "or approval" and current_run().deployed):
        return
    if values.get("member"):
        find_host(cluster, values["member"])
    check_confirmation(cluster, values["confirm"])


def check_override_names(options: FlowOptions) -> None:
    """Validate the names of the safety checks to override.

    Raises:
        InputError: A name is unknown.
    """
    for declared in options.options():
        if declared.name != "accept" or not declared.choices or not getattr(options, declared.name):
            continue
        known = tuple(declared.choices())
        for word in getattr(options, declared.name):
            if word not in known:
                similar_names = difflib.get_close_matches(word.lower(), known, 1)
                no_match = "omit it: a check that refuses the run shows its name"
                remedy = f"did you mean {similar_names[0]}?" if similar_names else no_match
                raise InputError(
                    f"there is no safety check {word!r}; the ones that you can override are: {', '.join(known)}",
                    remedy=remedy,
                )
