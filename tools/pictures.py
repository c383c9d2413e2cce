"""The screenshots in docs/ui.md: ``make pictures`` retakes them from Prefect's real UI.

It runs three members on loopback and ``etcd-flows serve``, and restores the cluster in Chromium: it fills in the form,
reviews the plan, types a wrong and then the right cluster name, and opens the report. It fails if a page lacks an
expected text, so it also tests the UI. It is not part of the test suite, because Chromium may be missing.
"""

from __future__ import annotations

import base64
import io
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from PIL import Image
from playwright.sync_api import Locator, Page, ViewportSize, expect, sync_playwright

from deployments.cli.commands import demo
from deployments.cli.commands.demo import list_signing_key, render_demo_cluster_file
from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from flows.declarations.deployments import deployment_name
from tests.lab import releases
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parents[1]
IMAGES = ROOT / "docs" / "images"
CLI = (sys.executable, "-m", "deployments.cli.main")
CLUSTER = "prod-a"
#: Milliseconds that a page may take: the machine may be busy.
TIMEOUT_MS = 60_000
#: Milliseconds until a graph is drawn; it is a canvas, so there is no element to wait for.
GRAPH_MS = 10_000
#: Number of colours in a picture, which makes it a third as large; this method keeps the colours of
#: small things, such as a line.
COLOURS, QUANTIZE_METHOD = 128, Image.Quantize.FASTOCTREE
WIDTH, HEIGHT = 1300, 760
#: The width for the dependency grid, which has one column for each phase.
WIDE_WIDTH = 1920
#: The height for the list of snapshots, which would otherwise open upwards and cover the name of its field.
TALL_HEIGHT = 860
#: As wide as a README, and high enough for the graph to draw its labels in full size.
README_WINDOW: ViewportSize = {"width": 800, "height": 760}
#: In this window, the approval's required fields have to be visible without scrolling.
LAPTOP_WINDOW: ViewportSize = {"width": 1440, "height": 900}


@dataclass
class DemoSite:
    """A directory with a cluster file, the members' directories, a store, and the state of `serve`."""

    directory: Path
    port: int

    @property
    def url(self) -> str:
        """The URL of the UI."""
        return f"http://127.0.0.1:{self.port}"

    @property
    def auth(self) -> str:
        """The UI's login, as ``user:password``."""
        return (self.directory / "state/etcd-flows.server/auth").read_text().strip()

    @property
    def environ(self) -> dict[str, str]:
        """The environment of the command line."""
        places = {"ETCD_FLOWS_CLUSTERS": str(self.directory / "clusters"), "HOME": str(self.directory)}
        return {**os.environ, **places, "XDG_STATE_HOME": str(self.directory / "state")}

    def run(self, *words: str) -> str:
        """Run the command line, and return its output."""
        result = subprocess.run([*CLI, *words], env=self.environ, capture_output=True, text=True, check=False)  # noqa: S603
        if result.returncode:
            raise RuntimeError(f"{words}: {result.stdout}{result.stderr}")
        return result.stdout

    def write_keys(self, *names: str) -> None:
        """Write one key for each name."""
        for name in names:
            self.run("etcdctl", CLUSTER, "--", "put", f"/services/{name}", "1")

    def request(self, path: str, body: Any = None) -> Any:
        """Send a request to Prefect's API; retry on 503, which it returns while its SQLite database is busy."""
        until = time.monotonic() + TIMEOUT_MS / 1000
        while True:
            try:
                return self._request_once(path, body)
            except urllib.error.HTTPError as error:
                if error.code != 503 or time.monotonic() > until:
                    raise
                time.sleep(1)

    def _request_once(self, path: str, body: Any) -> Any:
        token = base64.b64encode(self.auth.encode()).decode()
        headers = {"content-type": "application/json", "authorization": f"Basic {token}"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/api{path}", data, headers)  # noqa: S310
        with urllib.request.urlopen(request, timeout=60) as answer:  # noqa: S310
            return json.load(answer)


@contextmanager
def run_demo_site() -> Iterator[DemoSite]:
    """Run a healthy cluster during the block, after one backup, one drill and one check."""
    directory = Path(tempfile.mkdtemp(prefix="efl-", dir="/tmp"))
    running_site = DemoSite(directory, free_port())
    server = None
    try:
        write_cluster_file(directory)
        with (directory / "serve.log").open("wb") as log:
            server = subprocess.Popen(  # noqa: S603
                [*CLI, "serve", "--port", str(running_site.port)],
                env=running_site.environ,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        while SERVE_READY_MESSAGE not in (directory / "serve.log").read_text():
            if server.poll() is not None:
                raise RuntimeError((directory / "serve.log").read_text())
            time.sleep(0.5)
        yield running_site
    finally:
        if server is not None and server.poll() is None:
            server.send_signal(signal.SIGTERM)
            server.wait(120)
        demo.stop_processes_under(directory)
        shutil.rmtree(directory, ignore_errors=True)


def write_cluster_file(directory: Path) -> None:
    """Write the demo's cluster file, with a schedule and a recovery time objective."""
    for name in ("clusters", "backups", "offsite"):
        (directory / name).mkdir()
    text = render_demo_cluster_file(directory, releases.VERSIONS[0]).replace("name: demo", f"name: {CLUSTER}")
    text = text.replace("source: ./release", f"source: {releases.ensure_mirror()}")
    text = re.sub(r"\./(cache|operator|backups)", f"{directory}/\\1", text)
    text = text.replace("/backups}]", f"/backups}}, {{name: offsite, directory: {directory}/offsite}}]")
    text = text.replace("snapshots:\n", "snapshots:\n  schedule: 0 */6 * * *\n")
    file = directory / "clusters" / f"{CLUSTER}.yaml"
    file.write_text("drill: {rto: 0.05m}\n" + text)
    list_signing_key(file)


class Pictures:
    """A browser on Prefect's UI that takes screenshots."""

    def __init__(self, site: DemoSite, page: Page) -> None:
        self.site = site
        self.page = page
        page.set_default_timeout(TIMEOUT_MS)

    def log_in(self) -> None:
        """Log in with the password of `serve`."""
        self.page.goto(self.site.url)
        self.page.locator("input").fill(self.site.auth)
        self.page.keyboard.press("Enter")
        self.page.wait_for_url("**/dashboard**")

    def open_page(self, path: str) -> None:
        """Open a page, and wait until it has loaded."""
        self.page.goto(f"{self.site.url}/v2/{path}")
        self.page.wait_for_load_state("networkidle")

    def take(self, name: str, *expected_texts: str) -> None:
        """Write docs/images/NAME.png.

        Args:
            expected_texts: Texts that the page must show.
        """
        for text in expected_texts:
            expect(self.page.get_by_text(text).first).to_be_visible(timeout=TIMEOUT_MS)
        self.page.wait_for_timeout(1500)  # animations
        shot = Image.open(io.BytesIO(self.page.screenshot()))
        shot.convert("RGB").quantize(COLOURS, QUANTIZE_METHOD).save(IMAGES / f"{name}.png", optimize=True)
        click.echo(f"{name}: {(IMAGES / name).with_suffix('.png').stat().st_size // 1024} KiB")

    def open_run_form(self, flow: str) -> None:
        """Open the run form of a flow's deployment."""
        deployment = self.site.request(f"/deployments/name/{deployment_name(flow, CLUSTER)}")
        self.open_page(f"deployments/deployment/{deployment['id']}/run")
        expect(self.page.get_by_role("button", name="Submit")).to_be_visible(timeout=TIMEOUT_MS)

    def open_artifact(self, key: str) -> None:
        """Open the newest artifact with this key."""
        query = {"artifacts": {"key": {"any_": [key]}}, "sort": "CREATED_DESC", "limit": 1}
        self.open_page(f"artifacts/artifact/{self.site.request('/artifacts/filter', query)[0]['id']}")

    def wait_for_restore_state(self, *states: str) -> dict[str, Any]:
        """Wait until the newest restore is in one of these states, and return the run."""
        query = {"flows": {"name": {"any_": ["disaster-restore"]}}, "sort": "START_TIME_DESC", "limit": 1}
        until = time.monotonic() + 300
        while time.monotonic() < until:
            for run in self.site.request("/flow_runs/filter", query):
                if run["state_type"] in {"FAILED", "CRASHED"} - set(states):
                    raise RuntimeError(run["state"]["message"])
                if run["state_type"] in states:
                    return dict(run)
            time.sleep(1)
        raise RuntimeError(f"no restore is in {states}: {self.site.request('/flow_runs/filter', query)}")

    def open_approval_form(self, run: str) -> Locator:
        """Open the form in which a paused run asks for the cluster's name."""
        self.open_page(f"runs/flow-run/{run}")
        self.page.locator("main button[aria-haspopup=menu], button[aria-haspopup=menu]").last.click()
        self.page.get_by_role("menuitem", name="Resume").click()
        dialog = self.page.get_by_role("dialog")
        expect(dialog.locator("textarea").first).to_be_visible(timeout=TIMEOUT_MS)
        return dialog


def restore(pictures: Pictures) -> None:
    """Start a restore in the UI, and approve it after first typing a wrong cluster name."""
    page = pictures.page
    pictures.open_run_form("disaster-restore")
    page.set_viewport_size({"width": WIDTH, "height": TALL_HEIGHT})
    page.get_by_text("the default", exact=True).first.click()
    pictures.take("ui-restore-form", "Plan only (Optional)", "UTC · safety · 5 keys · before a restore")
    page.get_by_role("option", name="before the upgrade").click()
    page.set_viewport_size({"width": WIDTH, "height": HEIGHT})
    page.get_by_label("Requested by (Optional)").fill("J. Doe")
    page.get_by_label("Reason (Optional)").fill("a bad write at 14:20")
    page.get_by_role("button", name="Submit").click()
    run = pictures.wait_for_restore_state("PAUSED")["id"]
    pictures.open_artifact(f"{CLUSTER}-disaster-restore-plan")
    pictures.take("ui-plan", "stop all members")
    dialog = pictures.open_approval_form(run)
    dialog.locator("textarea").first.fill("prod-b")
    dialog.get_by_role("button", name="Resume").click()
    expect(dialog).to_be_hidden(timeout=TIMEOUT_MS)
    time.sleep(5)
    pictures.wait_for_restore_state("PAUSED")
    dialog = pictures.open_approval_form(run)
    expect(dialog).to_contain_text("'prod-b' was typed, which is not this cluster's name", timeout=TIMEOUT_MS)
    expect(dialog.get_by_text("Who you are")).to_have_count(1)
    dialog.locator("textarea").first.fill(CLUSTER)
    page.set_viewport_size(LAPTOP_WINDOW)
    expect(dialog.locator("textarea").nth(1)).to_be_in_viewport(ratio=1)  # the reason
    pictures.take("ui-approval", "Resume Flow Run", "serving clients")
    dialog.get_by_role("button", name="Resume").click()
    finished_run = pictures.wait_for_restore_state("COMPLETED", "FAILED", "CRASHED", "CANCELLED")
    if finished_run["state_type"] != "COMPLETED":
        raise RuntimeError(str(finished_run["state"]))
    page.set_viewport_size({"width": WIDE_WIDTH, "height": HEIGHT})
    pictures.open_page(f"runs/flow-run/{run}")
    page.locator("button:has(svg.lucide-cog)").last.click()
    page.get_by_text("Dependency grid").click()
    page.keyboard.press("Escape")
    page.wait_for_timeout(GRAPH_MS)
    pictures.take("ui-restore-approved", f"restore {CLUSTER} from 2", "Completed")
    page.set_viewport_size({"width": WIDTH, "height": HEIGHT})
    pictures.open_artifact(f"{CLUSTER}-restore")
    pictures.take("ui-report", "clients could write", "Members")
    undo_command = page.locator("code", has_text="snapshot=").first
    expect(undo_command).to_be_in_viewport(ratio=1)  # not cut off


def restore_by_api(pictures: Pictures) -> None:
    """Run a restore that is confirmed, and so waits for no approval."""
    pictures.site.run("trigger", "disaster-restore", CLUSTER, "-p", "snapshot=latest", "-p", f"confirm={CLUSTER}")
    show_graph(pictures, pictures.wait_for_restore_state("COMPLETED")["id"])


def show_graph(pictures: Pictures, run: str) -> None:
    """Take the README's picture: only the graph of a run, which fills the window."""
    page = pictures.page
    page.set_viewport_size(README_WINDOW)
    pictures.open_page(f"runs/flow-run/{run}")
    page.locator("button:has(svg.lucide-expand)").last.click()
    page.wait_for_timeout(GRAPH_MS)
    page.locator("button:has(svg.lucide-crosshair)").last.click()
    page.mouse.move(0, 0)  # no tooltip
    page.wait_for_timeout(GRAPH_MS)
    pictures.take("ui-restore-done")
    page.set_viewport_size({"width": WIDTH, "height": HEIGHT})


def list_deployments(pictures: Pictures) -> None:
    """Give the cluster a monitoring host, without which enable-monitoring has no deployment, and show all of them.

    This comes last: nothing is installed on that host, which checks and backups would report.
    """
    with (pictures.site.directory / "clusters" / f"{CLUSTER}.yaml").open("a") as cluster_file:
        cluster_file.write("monitoring: {host: {machine: local}}\n")
    pictures.site.run("deploy")
    pictures.open_page("deployments")
    main_flows = ("bootstrap-cluster", "enable-monitoring", "snapshot-backup", "disaster-restore")
    pictures.take("ui-deployments", *main_flows)


def main() -> None:
    """Retake all pictures."""
    with run_demo_site() as running_site, sync_playwright() as playwright:
        running_site.run("trigger", "bootstrap-cluster", CLUSTER)
        running_site.write_keys("web", "db", "cache")
        running_site.run("trigger", "snapshot-backup", CLUSTER, "-p", "reason=before the upgrade")
        running_site.write_keys("queue")
        for flow in ("restore-drill", "restore-drill", "restore-drill", "snapshot-backup", "check-cluster"):
            running_site.run("trigger", flow, CLUSTER)
        running_site.write_keys("mistake")
        browser = playwright.chromium.launch(
            executable_path=os.environ.get("CHROMIUM") or shutil.which("chromium"),
            args=["--no-sandbox", "--disable-gpu", "--disable-background-networking"],
        )
        pictures = Pictures(running_site, browser.new_page(viewport={"width": WIDTH, "height": HEIGHT}))
        pictures.log_in()
        pictures.open_artifact("clusters")
        pictures.take("ui-clusters", "No cluster needs attention", "healthy")
        pictures.open_artifact(f"{CLUSTER}-drills")
        pictures.take("ui-drills", "result", "passed")
        pictures.open_artifact(f"{CLUSTER}-check")
        pictures.take("ui-check", "etcd is running")
        pictures.open_run_form("replace-member")
        pictures.page.get_by_text("Select", exact=True).first.click()
        pictures.take("ui-member-form", "etcd-03")
        restore_by_api(pictures)  # first, so that the form has a safety snapshot
        pictures.open_artifact(f"{CLUSTER}-snapshots")
        pictures.take("ui-snapshots", "before a restore", "after a restore", "offsite")
        restore(pictures)
        list_deployments(pictures)
        browser.close()


if __name__ == "__main__":
    main()
