"""Debian's Chromium, driven by Playwright, and what people do with it in Prefect's UI."""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import pytest

from tests.lab.system import wait_until
from tests.support.skips import NOT_RUN

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

#: Seconds that a page may take: the machine may be busy.
PAGE_SECONDS = 60
_FLAGS = ("--disable-gpu", "--disable-background-networking", "--disable-component-update", "--no-proxy-server")


def find_chromium() -> str:
    """Return the path of Chromium; skip the test if it or Playwright is missing."""
    pytest.importorskip("playwright", reason=f"{NOT_RUN}playwright is not installed")
    program = os.environ.get("CHROMIUM") or shutil.which("chromium")
    if program is None:
        pytest.skip(f"{NOT_RUN}chromium is not installed")
    return program


@contextlib.contextmanager
def open_browser(port: int, **context_options: Any) -> Iterator[Page]:
    """Open a tab that can reach only this port on loopback; the options are those of Playwright's ``new_context``."""
    program = find_chromium()
    from playwright.sync_api import sync_playwright

    only_this_port = f"--host-resolver-rules=MAP 127.0.0.1:{port} 127.0.0.1:{port}, MAP * ~NOTFOUND"
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=program, args=[*_FLAGS, only_this_port]) as browser,
    ):
        context = browser.new_context(viewport={"width": 1300, "height": 900}, timezone_id="UTC", **context_options)
        context.set_default_timeout(PAGE_SECONDS * 1000)
        yield context.new_page()


class PrefectUi:
    """A person in front of the UI. They know one URL, and otherwise click on what they see.

    Args:
        start_url: The URL that they were given.
    """

    def __init__(self, page: Page, start_url: str) -> None:
        self.page = page
        self.start_url = start_url

    def log_in(self, login: str) -> None:
        """Open the URL, and enter ``user:password``."""
        self.page.goto(self.start_url, wait_until="domcontentloaded")
        self.page.locator("input[type=password]").fill(login)
        self.page.keyboard.press("Enter")
        self.page.wait_for_url(lambda url: "/login" not in url)

    def find(self, text: str | re.Pattern[str]) -> Locator:
        """Return the first visible element with this text."""
        return self.page.get_by_text(text).filter(visible=True).first

    def see(self, *texts: str | re.Pattern[str]) -> None:
        """Wait until the page shows all these texts."""
        for text in texts:
            self.find(text).wait_for()

    @property
    def text(self) -> str:
        """All text that the page shows."""
        return self.page.locator("body").inner_text().replace("\N{NO-BREAK SPACE}", " ")

    def follow(self, name: str | re.Pattern[str]) -> None:
        """Click on the first visible link with this name. If it opens a tab, continue there."""
        link = self.page.get_by_role("link", name=name, exact=True).filter(visible=True).first
        if link.get_attribute("target") != "_blank":
            link.click()
            return
        with self.page.context.expect_page() as opened:
            link.click()
        self.page.close()
        self.page = opened.value

    def open_tab(self, name: str) -> None:
        """Select a tab within the page."""
        self.page.get_by_role("tab", name=name).click()

    def open_overview(self) -> None:
        """Go back to the URL that they were given."""
        self.page.goto(self.start_url, wait_until="domcontentloaded")
        self.see("Runs update this page")

    def read_overview(self) -> dict[str, str]:
        """Open the overview, and return the cells of the first cluster by their headings."""
        self.open_overview()
        cells = dict[str, str]()
        for table in self.page.locator("table").all():
            texts = table.locator("tbody tr").first.locator("td").all_inner_texts()
            cells |= zip(table.locator("th").all_inner_texts(), texts, strict=True)
        return cells

    def open_deployment(self, name: str, link: str = "forms") -> None:
        """Open a deployment's page through this link of the overview."""
        self.open_overview()
        self.follow(link)
        self.follow(name)
        self.page.get_by_role("tab", name="Upcoming").wait_for()

    def open_form(self, deployment: str, link: str = "forms") -> None:
        """Open the form that starts a run; see :meth:`open_deployment`."""
        self.open_deployment(deployment, link)
        self.page.get_by_role("button", name="Run", exact=True).click()
        self.page.get_by_role("menuitem", name="Custom run").click()
        self.see("The cluster, by the name of its file.")

    def submit_form(self, values: Mapping[str, str]) -> None:
        """Type texts into the fields with these titles, submit the form, and open the new run."""
        for title, value in values.items():
            if title == "Snapshot":  # it opens with a list
                self.page.get_by_role("tab", name="Other").click()
                self.page.get_by_role("tabpanel", name="Other").get_by_role("textbox").fill(value)
            else:
                self.page.get_by_label(f"{title} (Optional)", exact=True).fill(value)
        self.page.get_by_role("button", name="Submit").click()
        # The button is in a note that fades after seconds; on a busy machine, a click would wait until it is gone.
        self.page.get_by_role("button", name="View run").dispatch_event("click")
        self.page.wait_for_url("**/runs/flow-run/**")

    @property
    def run_id(self) -> str:
        """The id of the run whose page is open."""
        return str(re.findall(r"/runs/flow-run/([0-9a-f-]+)", self.page.url)[0])

    @property
    def state_badge(self) -> Locator:
        """The state at the top of a run's page."""
        return self.page.locator("main [class*=bg-state-]").filter(has_text=re.compile(r"\w")).first

    def read_state(self) -> str:
        """Reload the page of a run, and return the name of its state."""
        self.page.wait_for_url("**/runs/flow-run/**")
        self.page.reload(wait_until="domcontentloaded")
        return self.state_badge.inner_text()

    def see_in_log(self, *texts: str) -> None:
        """Wait until the end of a run's log shows all these texts."""

        def is_shown() -> bool:
            self.page.reload(wait_until="domcontentloaded")  # the last lines arrive after the final state
            self.page.get_by_role("combobox", name="log sort order").click()
            self.page.get_by_role("option", name="Newest to oldest").click()
            self.page.get_by_role("log").get_by_role("listitem").first.wait_for()
            self.page.wait_for_timeout(2000)
            return all(text in self.text for text in texts)

        wait_until(f"the log shows {texts}", is_shown, PAGE_SECONDS)

    def open_report(self, key: str) -> None:
        """Open an artifact of the run whose page is open."""
        self.open_tab("Artifacts")
        self.page.get_by_role("link").filter(has=self.page.get_by_text(key, exact=True)).first.click()
        self.page.wait_for_url(re.compile("/artifacts/(key|artifact)/"))
        if "/artifacts/key/" in self.page.url:  # all with this key, newest first
            self.page.locator("main a[href*='/artifacts/artifact/']").first.click()

    def select_in_menu(self, item: str) -> None:
        """Select an item in the menu at the top right of a run; on a deployment's page, in that of its schedule."""
        self.page.get_by_role("button", name="Open menu").last.click()
        self.page.get_by_role("menuitem", name=item).click()
