"""What a run reports to Prefect: artifacts and events. Without Prefect, there is nobody to report to."""

from __future__ import annotations

import re
from collections.abc import Iterable

from tasks.findings import Finding
from tasks.output import tables
from tasks.output.blocks import Block
from tasks.output.markdown import format_markdown
from tasks.output.tables import format_narrow_table, join_markdown, markdown_bullets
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


def publish_findings(name: str, cluster: str, found: Iterable[Finding], description: str, advice: str = "") -> None:
    """Publish findings, and how to fix them, as an artifact of the run; ``advice`` is what to do first."""
    seen = tuple(found)
    remedies = (line.strip() for line in (advice, *tables.format_remedies(cluster, seen)) if line)
    publish_table(
        name, cluster, format_narrow_table(tables.findings_table(seen, every="all hosts")), description, remedies
    )


def artifact_key(name: str, cluster: str) -> str:
    """Key of an artifact. Prefect allows lowercase letters, digits and dashes."""
    return re.sub(r"[^a-z0-9-]+", "-", f"{cluster}-{name}".lower()).strip("-")


def publish_markdown(key: str, text: str, description: str) -> None:
    """Publish a Markdown text as an artifact of the run. Returns immediately."""
    current_run().publish(key, text, description)
