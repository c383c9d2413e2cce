"""Finding the names of deployments in pages and in output."""

import re

from flows.declarations import FLOWS_BY_NAME

#: ``FLOW/DEPLOYMENT``, also in a URL of the API.
_DEPLOYMENT_NAME = re.compile(rf"(?<![\w-])(?:{'|'.join(FLOWS_BY_NAME)})/[\w.@-]*\w")


def find_deployment_names(text: str) -> set[str]:
    """Return everything in a text that looks like the name of a deployment."""
    return set(_DEPLOYMENT_NAME.findall(text))
