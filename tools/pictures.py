"""The screenshots in docs/ui.md: ``make pictures`` retakes them from Prefect's real UI.

It runs three members on loopback and ``etcd-flows serve``, and restores the cluster in Chromium. It fails if a page
lacks an expected text; ``tests/component/test_browser.py`` is the test of the UI.
"""

import io
import re
from pathlib import Path

import click
from PIL import Image
from playwright.sync_api import ViewportSize, expect

from tests.support.prefect.browser import PrefectUi, open_browser
from tests.support.prefect.demo_site import CLUSTER, DemoSite, run_demo_site

IMAGES = Path(__file__).resolve().parents[1] / "docs" / "images"
#: Milliseconds until a graph is drawn; it is a canvas, so there is no element to wait for.
GRAPH_MS = 10_000
#: Number of colours in a picture, which makes it a third as large; this method keeps the colours of
#: small things, such as a line.
COLOURS, QUANTIZE_METHOD = 128, Image.Quantize.FASTOCTREE
WINDOW: ViewportSize = {"width": 1300, "height": 760}
#: For the dependency grid, which has one column for each phase.
WIDE_WINDOW: ViewportSize = {"width": 1920, "height": 760}
#: For the list of snapshots, which would otherwise open upwards and cover the name of its field.
TALL_WINDOW: ViewportSize = {"width": 1300, "height": 860}
#: As wide as a README, and high enough for the graph to draw its labels in full size.
README_WINDOW: ViewportSize = {"width": 800, "height": 760}
#: In this window, the approval's fields have to be visible without scrolling.
LAPTOP_WINDOW: ViewportSize = {"width": 1440, "height": 900}


def take_picture(ui: PrefectUi, name: str, *expected_texts: str) -> None:
    """Write docs/images/NAME.png once the page shows these texts, and go back to the usual size of the window."""
    ui.see(*expected_texts)
    ui.page.wait_for_timeout(1500)  # animations
    shot, file = Image.open(io.BytesIO(ui.page.screenshot())), IMAGES / f"{name}.png"
    shot.convert("RGB").quantize(COLOURS, QUANTIZE_METHOD).save(file, optimize=True)
    click.echo(f"{name}: {file.stat().st_size // 1024} KiB")
    ui.page.set_viewport_size(WINDOW)


def open_last_run(ui: PrefectUi, name_start: str) -> None:
    """Open the newest run of the cluster whose name starts with this text."""
    ui.open_overview()
    ui.follow("runs")
    ui.follow(re.compile(f"^{name_start}"))
    ui.page.wait_for_url("**/runs/flow-run/**")


def show_healthy_cluster(ui: PrefectUi, site: DemoSite) -> None:
    """Take backups, run drills and a check, and show their results."""
    site.write_keys("web", "db", "cache")
    site.run("snapshot-backup", CLUSTER, "--reason", "before the upgrade")
    site.write_keys("queue")
    for flow in ("restore-drill", "restore-drill", "snapshot-backup"):
        site.run(flow, CLUSTER)
    for flow in ("restore-drill", "check-cluster"):
        site.run("trigger", flow, CLUSTER)
    ui.open_overview()
    take_picture(ui, "ui-clusters", "No cluster needs attention", "healthy")
    open_last_run(ui, "restore drill")
    ui.open_report(f"{CLUSTER}-drills")
    take_picture(ui, "ui-drills", "result", "passed")
    open_last_run(ui, "check")
    ui.open_report(f"{CLUSTER}-check")
    take_picture(ui, "ui-check", "etcd is running")
    ui.open_form("replace-member", "forms for all clusters")
    ui.page.get_by_text("Select", exact=True).first.click()
    take_picture(ui, "ui-member-form", "etcd-03")


def show_confirmed_restore(ui: PrefectUi, site: DemoSite) -> None:
    """Run a restore that waits for no approval, and take the README's picture: its graph, which fills the window."""
    site.write_keys("mistake")
    site.run("trigger", "disaster-restore", CLUSTER, "-p", "snapshot=latest", "--confirm", CLUSTER)
    open_last_run(ui, f"restore {CLUSTER}")
    ui.page.set_viewport_size(README_WINDOW)
    ui.page.reload()
    ui.page.locator("button:has(svg.lucide-expand)").last.click()
    ui.page.wait_for_timeout(GRAPH_MS)
    ui.page.locator("button:has(svg.lucide-crosshair)").last.click()
    ui.page.mouse.move(0, 0)  # no tooltip
    ui.page.wait_for_timeout(GRAPH_MS)
    take_picture(ui, "ui-restore-done")
    ui.open_overview()
    ui.follow("snapshots")
    take_picture(ui, "ui-snapshots", "before a restore", "after a restore", "offsite")


def show_approved_restore(ui: PrefectUi, site: DemoSite) -> None:
    """Start a restore in its form, and approve it."""
    ui.open_form(f"{CLUSTER}-disaster-restore")
    ui.page.set_viewport_size(TALL_WINDOW)
    ui.page.get_by_text("the default", exact=True).first.click()
    take_picture(ui, "ui-restore-form", "Plan only (Optional)", "UTC · safety · 5 keys · before a restore")
    if not ui.page.get_by_role("listbox").is_visible():  # a new size of the window closes the list
        ui.page.get_by_text("the default", exact=True).first.click()
    ui.page.get_by_role("option", name="before the upgrade").click()
    ui.submit_form({"Requested by": "alice", "Reason": "a bad write at 14:20"})
    run_id, run_url = ui.run_id, ui.page.url
    site.wait_for_run(run_id)
    ui.page.reload()
    ui.open_report(f"{CLUSTER}-disaster-restore-plan")
    take_picture(ui, "ui-plan", "stop all members")

    ui.page.goto(run_url)
    ui.page.set_viewport_size(LAPTOP_WINDOW)
    ui.select_in_menu("Resume")
    dialog = ui.page.get_by_role("dialog")
    dialog.get_by_label("Who you are").fill("bob")
    dialog.get_by_label("type the cluster's name").fill(CLUSTER)
    expect(dialog.get_by_label("Reason")).to_be_in_viewport(ratio=1)
    take_picture(ui, "ui-approval", "Resume Flow Run", "serving clients")
    dialog.get_by_role("button", name="Resume").click()
    site.wait_for_run(run_id, "AwaitingApproval")

    ui.page.set_viewport_size(WIDE_WINDOW)
    ui.page.reload()
    ui.page.locator("button:has(svg.lucide-cog)").last.click()
    ui.page.get_by_text("Dependency grid").click()
    ui.page.keyboard.press("Escape")
    ui.page.wait_for_timeout(GRAPH_MS)
    take_picture(ui, "ui-restore-approved", f"restore {CLUSTER} from 2", "Completed")
    ui.open_report(f"{CLUSTER}-restore")
    take_picture(ui, "ui-report", "approved by bob", "Members")
    expect(ui.page.locator("code", has_text="Snapshot: ").first).to_be_in_viewport(ratio=1)  # the undo is not cut off


def show_deployments(ui: PrefectUi, site: DemoSite) -> None:
    """Give the cluster a monitoring host, without which enable-monitoring has no deployment, and show all of them.

    This comes last: nothing is installed on that host, which checks and backups would report.
    """
    with site.cluster_file.open("a") as cluster_file:
        cluster_file.write("monitoring: {host: {machine: local}}\n")
    site.run("deploy")
    ui.follow("Deployments")
    take_picture(ui, "ui-deployments", "bootstrap-cluster", "enable-monitoring", "snapshot-backup", "disaster-restore")


def main() -> None:
    """Retake all pictures."""
    with run_demo_site() as site, open_browser(site.port) as page:
        ui = PrefectUi(page, site.overview_url)
        page.set_viewport_size(WINDOW)
        ui.log_in(site.login)
        show_healthy_cluster(ui, site)
        show_confirmed_restore(ui, site)  # first, so that the form has a safety snapshot
        show_approved_restore(ui, site)
        show_deployments(ui, site)


if __name__ == "__main__":
    main()
