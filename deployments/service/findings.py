"""What ``doctor`` adds for the service's cluster files: it runs outside the unit, and sees more than that does."""

from collections.abc import Mapping
from pathlib import Path

from deployments.service.file_values import ClusterText
from deployments.service.layout import is_hidden_from_unit, is_service_file
from deployments.service.unit import choose_unit
from tasks.base.config.values import PathContext
from tasks.base.findings import Finding
from tasks.base.messages import Command


def hidden_path_findings(name: str, file: Path, environ: Mapping[str, str]) -> list[Finding]:
    """An error for each path in a valid cluster file of the service that its unit can't see."""
    if not is_service_file(file) or not choose_unit().file.exists() or choose_unit().sees_homes:
        return []
    text = ClusterText(file.read_bytes().decode("utf-8-sig"), PathContext(file.parent, environ))
    remedy = Command("service install", cluster=file.stem)
    return [
        Finding("error", "service", f"scheduled runs can't see {named.path}", name, remedy)
        for named in text.list_paths()
        if is_hidden_from_unit(named.path)
    ]
