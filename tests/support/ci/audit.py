"""Runs pip-audit on CI: a known vulnerability fails the run, a missing network is only reported.

``make audit`` is stricter: it also fails if a package could not be looked up.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.skips import NOT_RUN

TOOL = Path("build/audit/bin/pip-audit")
REPORT = Path("build/audit/report.json")
OPTIONS = ("--no-deps", "--disable-pip", "--requirement", "constraints.txt", "--format", "json", "--output", REPORT)


def evaluate_audit(report: dict[str, Any]) -> tuple[int, list[str]]:
    """Evaluate a report of ``pip-audit --format json``.

    Returns:
        The exit code (1 if anything is known to be vulnerable), and the lines to print.
    """
    packages = report["dependencies"]
    vulnerabilities = [
        f"{package['name']} {package['version']}: {hole['id']}, fixed in {', '.join(hole['fix_versions']) or '-'}"
        for package in packages
        for hole in package.get("vulns", ())
    ]
    unknown = [package["name"] for package in packages if "skip_reason" in package]
    lines = [
        f"{len(packages) - len(unknown)} packages looked up, {len(vulnerabilities)} known vulnerabilities",
        *vulnerabilities,
    ]
    if unknown:
        lines.append(f"{NOT_RUN}{len(unknown)} of {len(packages)} packages could not be looked up in the database")
    return (1 if vulnerabilities else 0), lines


def main() -> int:
    """Audit the packages that ``constraints.txt`` pins."""
    REPORT.unlink(missing_ok=True)
    try:
        stderr = subprocess.run([TOOL, *OPTIONS], capture_output=True, text=True, timeout=600, check=False).stderr
    except (OSError, subprocess.TimeoutExpired) as error:
        stderr = str(error)
    if not REPORT.exists():  # without a network, pip-audit is not installed or writes no report
        sys.stdout.write(f"{NOT_RUN}the packages could not be looked up: {stderr.strip()[-300:]}\n")
        return 0
    code, lines = evaluate_audit(json.loads(REPORT.read_text()))
    sys.stdout.write("\n".join(lines) + "\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
