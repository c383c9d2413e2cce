"""Publish blocks as artifacts of a run. Without Prefect, nothing is published."""

import re
from collections.abc import Iterable

from tasks.base.output.blocks import Block
from tasks.base.output.markdown import format_markdown
from tasks.base.run import current_run


def publish_blocks(name: str, cluster_name: str, blocks: Iterable[Block], description: str) -> None:
    """Publish blocks as the run's artifact ``CLUSTER-NAME``. Returns immediately.

    Tables are Markdown, too: Prefect's own tables hide what does not fit into the view, and all rows after the tenth.
    """
    current_run().publish(artifact_key(name, cluster_name), format_artifact(blocks), description)


def format_artifact(blocks: Iterable[Block]) -> str:
    """Format blocks as Markdown for Prefect's UI, with their commands as the current run shows them."""
    return format_markdown(current_run().format_messages_in(blocks))


def artifact_key(name: str, cluster_name: str) -> str:
    """Key of an artifact. Prefect allows lowercase letters, digits and dashes."""
    return re.sub(r"[^a-z0-9-]+", "-", f"{cluster_name}-{name}".lower()).strip("-")
