"""What a run reports to Prefect: artifacts and events. Without Prefect, there is nobody to report to."""

from __future__ import annotations

import re
from collections.abc import Iterable

from tasks.output.blocks import Block
from tasks.output.markdown import format_markdown
from tasks.output.tables import join_markdown, markdown_bullets
from tasks.run import current_run


def publish_blocks(name: str, cluster_name: str, blocks: Iterable[Block], description: str) -> None:
    """Publish blocks as the run's artifact ``CLUSTER-NAME``. Returns immediately.

    Tables are Markdown, too: Prefect's own tables hide what does not fit into the view, and all rows after the tenth.
    """
    current_run().publish(artifact_key(name, cluster_name), format_markdown(blocks), description)


def publish_table(name: str, cluster: str, table: str, description: str, notes: Iterable[str] = ()) -> None:
    """Publish a table as an artifact of the run.

    In Markdown: Prefect's own tables hide what does not fit into the view, and all rows after the tenth.
    """
    publish_markdown(artifact_key(name, cluster), join_markdown(table, markdown_bullets(notes)), description)


def artifact_key(name: str, cluster: str) -> str:
    """Key of an artifact. Prefect allows lowercase letters, digits and dashes."""
    return re.sub(r"[^a-z0-9-]+", "-", f"{cluster}-{name}".lower()).strip("-")


def publish_markdown(key: str, text: str, description: str) -> None:
    """Publish a Markdown text as an artifact of the run. Returns immediately."""
    current_run().publish(key, text, description)
