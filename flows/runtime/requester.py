"""Who has requested a run, for the records that it writes."""

from tasks.base.local.user import describe_local_user
from tasks.base.run import current_run


def name_requester(typed_name: str) -> str:
    """Return the name that the proxy has verified, or the typed one, or the user of the command line.

    Empty for a run of a deployment that has neither: the worker's user has not requested it.
    """
    run = current_run()
    return run.verified_user or typed_name or ("" if run.deployed else describe_local_user())
