"""Prefect's UI is enough for the person on call, in a real browser.

The person knows only the link that ``serve`` prints, and clicks on what they see. The tests are the steps of one story,
on one cluster, so they run in this order.
"""

import re
import shutil
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta

import pytest
lazy from playwright.sync_api import expect

from deployments.cli.commands.demo import DEMO_MEMBERS, kill_processes_under
from tasks.base.local.user import describe_local_user
from tasks.base.output.promises import PROMISE_NAMES
from tests.lab.system import wait_until
from tests.support.prefect.browser import PrefectUi, find_chromium, open_browser
from tests.support.prefect.demo_site import CLUSTER, DemoSite, run_demo_site

# It takes five to ten minutes. test_serve.py and test_form_mistakes.py are like it, without a browser.
pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(900)]

BACKUP, DRILL, RESTORE = (f"{CLUSTER}-{flow}" for flow in ("snapshot-backup", "restore-drill", "disaster-restore"))


@pytest.fixture(scope="module")
def site() -> Iterator[DemoSite]:
    find_chromium()
    with run_demo_site() as running_site:
        yield running_site


@pytest.fixture(scope="module")
def ui(site: DemoSite) -> Iterator[PrefectUi]:
    with open_browser(site.port) as page:
        person = PrefectUi(page, site.overview_url)
        person.log_in(site.login)
        yield person


def wait_for_state(ui: PrefectUi, site: DemoSite, *earlier_states: str) -> str:
    """Wait until the run on the page has ended or needs a person, and return the state that the page then shows."""
    site.wait_for_run(ui.run_id, *earlier_states)
    return ui.read_state()


def start_run(ui: PrefectUi, site: DemoSite, deployment: str, values: Mapping[str, str]) -> str:
    ui.open_form(deployment)
    ui.submit_form(values)
    return wait_for_state(ui, site)


def read_signs(ui: PrefectUi) -> str:
    row = ui.read_overview()
    return "".join(row[name] for name in PROMISE_NAMES)


def wait_for_overview(ui: PrefectUi, text: str) -> None:
    """Reload the overview until the watcher has written this text."""

    def is_shown() -> bool:
        ui.page.wait_for_timeout(3000)
        ui.open_overview()
        return text in ui.text

    wait_until(f"the overview shows {text!r}", is_shown, 90)


def test_a_check_with_broken_promises_is_not_green(ui: PrefectUi, site: DemoSite) -> None:
    wait_until("the first check is published", lambda: site.count_runs("check-cluster", "FAILED", "COMPLETED") > 0, 240)
    assert read_signs(ui) == "✓✓✓✗✗", "there is no backup yet"
    ui.follow("runs")
    ui.follow(f"check {CLUSTER}")
    assert ui.read_state() == "Failed"
    assert "state-failed" in str(ui.state_badge.get_attribute("class"))
    ui.see_in_log("All clusters:")
    ui.follow(site.overview_url)
    ui.see("Runs update this page")
    ui.follow(re.compile(f"{BACKUP} with"))
    ui.see("The cluster, by the name of its file.")


def test_a_backup_updates_the_overview_and_its_report_leads_back_there(ui: PrefectUi, site: DemoSite) -> None:
    assert start_run(ui, site, BACKUP, {"Reason": " before the upgrade\n"}) == "Completed"
    ui.open_report(f"{CLUSTER}-backup")
    ui.see("stored size", re.compile(r"database \d"))
    ui.follow("All clusters")
    assert ui.read_overview()["is backed up"] == "✓"
    ui.follow("snapshots")
    ui.see(re.compile(r"^before.the.upgrade$"), re.compile("^database$"), re.compile("^All clusters$"))


def test_mistakes_in_forms_call_nobody_and_their_advice_can_be_pasted(ui: PrefectUi, site: DemoSite) -> None:
    started = datetime.now(UTC)
    ui.open_form("restore-keys", "forms for all clusters")
    ui.submit_form({"Undo": "5", "Undelete": "shop"})
    assert wait_for_state(ui, site) == "BadInput"
    ui.see_in_log('"Undelete" can\'t be combined with "Undo"')
    assert "Traceback" not in ui.text

    assert start_run(ui, site, DRILL, {"Snapshot": "lastest"}) == "BadInput"
    assert start_run(ui, site, DRILL, {"Snapshot": f"before {started:%Y-%m-%d %H:%M:%S}"}) == "BadInput"
    ui.see_in_log("has no time zone")
    suggestion = re.findall(r"write ('[^']+')", ui.text)[0]
    assert start_run(ui, site, DRILL, {"Snapshot": f"{suggestion} \n"}) == "Completed"
    ui.see_in_log("the cluster was not touched")
    wait_until("the events are stored", lambda: "etcd-flows.drill.completed" in site.list_events(started), 60)
    assert not [event for event in site.list_events(started) if event.endswith((".failed", ".opened"))]
    assert read_signs(ui) == "✓✓✓✓✓"


def test_a_rejected_restore_says_that_nothing_was_changed(ui: PrefectUi, site: DemoSite) -> None:
    assert start_run(ui, site, RESTORE, {"Snapshot": "latest"}) == "AwaitingApproval"
    ui.see_in_log("This plan has changed nothing, and without approval it won't", "select Resume or Cancel")
    ui.open_overview()
    ui.see("Waiting for approval")
    ui.follow(re.compile(f"^restore {CLUSTER}"))
    assert ui.read_state() == "AwaitingApproval"
    ui.select_in_menu("Cancel")
    ui.page.get_by_role("button", name="Cancel Flow Run").click()
    assert wait_for_state(ui, site, "AwaitingApproval", "Cancelled") == "Rejected"
    ui.see_in_log("No longer waiting for approval: the plan was rejected")
    ui.open_tab("Details")
    ui.see("it was not applied, and has changed nothing")
    wait_for_overview(ui, "No cluster needs attention")


def test_a_mistyped_name_is_refused_at_once_and_both_people_are_recorded(ui: PrefectUi, site: DemoSite) -> None:
    assert start_run(ui, site, RESTORE, {"Snapshot": "latest", "Requested by": "alice"}) == "AwaitingApproval"
    ui.select_in_menu("Resume")
    ui.see("Requested by alice", "To reject, close this dialog")
    dialog = ui.page.get_by_role("dialog")
    name, reason, approver = (
        dialog.get_by_label(title) for title in ("type the cluster's name", "Reason", "Who you are")
    )
    expect(approver).to_be_in_viewport(ratio=1)
    name.fill("prod-b")
    reason.fill("a bad write")
    approver.fill("bob")
    dialog.get_by_role("button", name="Resume").click()
    ui.see("'prod-b' does not match")
    assert (reason.input_value(), approver.input_value()) == ("a bad write", "bob")
    name.fill(f"{CLUSTER} ")
    dialog.get_by_role("button", name="Resume").click()
    assert wait_for_state(ui, site, "AwaitingApproval") == "Completed"
    ui.open_report(f"{CLUSTER}-restore")
    ui.see("requested by alice, approved by bob: a bad write")

    site.write_keys("mistake")
    site.run("disaster-restore", CLUSTER, "--snapshot", "latest", "--again", "--confirm", CLUSTER)
    restores = site.run("restores", "list", CLUSTER)
    assert "alice, approved by bob" in restores
    assert describe_local_user() in restores


def test_an_edited_schedule_stays_when_the_cluster_file_gets_a_comment(ui: PrefectUi, site: DemoSite) -> None:
    ui.open_deployment(BACKUP)
    ui.select_in_menu("Edit")  # the last menu is that of the schedule
    dialog = ui.page.get_by_role("dialog")
    dialog.locator("input[value='0 */6 * * *']").fill("0 */5 * * *")
    dialog.get_by_role("button", name="Save").click()
    ui.see("Deployment schedule updated")
    site.cluster_file.write_text(f"# a comment\n{site.cluster_file.read_text()}")
    wait_until("serve has read the file", lambda: "was edited in the UI, and stays so" in site.output, 120)
    ui.open_deployment(BACKUP)
    ui.see("every 5 hours")
    ui.open_tab("Description")
    ui.see("lasts until it is changed in the file")
    assert "instead of 0 */5 * * *" in site.run("deploy", CLUSTER)


def test_a_pause_is_shown_on_the_overview_and_no_backup_is_promised_during_it(ui: PrefectUi, site: DemoSite) -> None:
    def read_time_to_next_backup() -> timedelta:
        ui.open_deployment(BACKUP)
        ui.see("Next Run")
        due = re.findall(r"\d{4}/\d\d/\d\d \d\d:\d\d:\d\d [AP]M", ui.text.partition("Next Run")[2])[0]
        return datetime.strptime(f"{due} Z", "%Y/%m/%d %I:%M:%S %p %z") - datetime.now(UTC)

    wait_until("backups are scheduled", lambda: site.count_runs("snapshot-backup", "SCHEDULED") > 2, 120)
    site.run("pause", CLUSTER, "--until", "7h")
    assert ui.read_overview()["state"].startswith("PAUSED")
    assert read_time_to_next_backup() > timedelta(hours=6.5)
    ui.page.get_by_role("switch").last.click()
    wait_for_overview(ui, f"The schedule of {BACKUP} is off")
    ui.follow(BACKUP)
    ui.page.get_by_role("switch").last.click()
    wait_until("backups are scheduled", lambda: site.count_runs("snapshot-backup", "SCHEDULED") > 2, 120)
    wait_until("the pause is shown again", lambda: read_time_to_next_backup() > timedelta(hours=6.5), 90)
    site.run("pause", CLUSTER, "--until", "now")
    assert ui.read_overview()["state"].startswith("healthy")
    assert read_time_to_next_backup() <= timedelta(hours=6)


def test_the_advice_is_a_link_to_its_form_until_a_repair_waits(ui: PrefectUi, site: DemoSite) -> None:
    site.run("pause", CLUSTER, "--until", "1h")  # so that the service starts no repair itself
    kill_processes_under(site.directory / DEMO_MEMBERS[1])
    for wal in list((site.directory / DEMO_MEMBERS[1]).rglob("member/wal")):
        shutil.rmtree(wal.parent)
    assert start_run(ui, site, f"{CLUSTER}-check-cluster", {}) == "Failed"
    ui.open_overview()
    ui.follow(re.compile("replace-member with"))
    ui.submit_form({})
    assert wait_for_state(ui, site) == "AwaitingApproval", "the link confirms nothing"
    ui.open_overview()
    ui.see("Waiting for approval")
    assert "replace-member with" not in ui.text
    ui.follow(f"replace {DEMO_MEMBERS[1]} of {CLUSTER}")
    assert ui.read_state() == "AwaitingApproval"
    ui.select_in_menu("Resume")
    dialog = ui.page.get_by_role("dialog")
    dialog.get_by_label("type the cluster's name").fill(CLUSTER)
    dialog.get_by_label("Reason").fill("it is empty")
    dialog.get_by_role("button", name="Resume").click()
    assert wait_for_state(ui, site, "AwaitingApproval") == "Completed"
    site.run("pause", CLUSTER, "--until", "now")
    assert ui.read_overview()["survives a failure"] == "✓"
    assert "Waiting for approval" not in ui.text


def test_a_backup_that_fails_takes_the_ticks_away(ui: PrefectUi, site: DemoSite) -> None:
    for store in ("backups", "offsite"):
        shutil.rmtree((site.directory / store).resolve())
    assert start_run(ui, site, BACKUP, {}) in ("Failed", "Refused")
    row = ui.read_overview()
    assert (row["serves"], row["last drill"]) == ("✓", "unknown")
    assert "✓" not in (row["is backed up"], row["can be restored"])
    assert "No cluster needs attention" not in ui.text

    for store in ("backups", "offsite"):
        (site.directory / store / CLUSTER).resolve().mkdir(parents=True)
    for member in DEMO_MEMBERS:
        kill_processes_under(site.directory / member)
    assert start_run(ui, site, BACKUP, {}) == "Failed"
    ui.see_in_log(f"no member of {CLUSTER} can be read: etcd-01..03: ")
    assert ui.read_overview()["serves"] == "✗"
