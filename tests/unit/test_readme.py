"""The README and the guides describe only what exists."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from deployments.service.unit import UNITS
from tasks.base.config.release import RELEASES_VARIABLE
from tasks.machines.releases.etcd_tools import ETCD_PRODUCT
from tasks.machines.releases.sources import list_release_sources
from tasks.operations.monitoring.programs import MONITORING_PROGRAMS, program_release
from tests.support.ci.wheel import list_project_files
from tests.support.cli.docs_runner import parse_blocks
from tests.support.config.cluster_files import MINIMAL, load_cluster_text

ROOT = Path(__file__).parents[2]
PAGES = {
    str(path.relative_to(ROOT)): path.read_text()
    for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deployments/*.md")]
}
FENCED = re.compile(r"^```.*?^```$", re.DOTALL | re.MULTILINE)


def test_every_page_is_in_the_navigation_of_the_site() -> None:
    assert set(re.findall(r"\S+\.md$", (ROOT / "tools/mkdocs.yml").read_text(), re.MULTILINE)) == set(PAGES)


def test_one_directory_filled_as_the_guide_says_is_the_source_of_all_releases(tmp_path: Path) -> None:
    for directory, *names in re.findall(r"^get (\S+) \S+ (\S+) (\S+)$", PAGES["docs/offline.md"], re.MULTILINE):
        (tmp_path / directory).mkdir(exist_ok=True)
        for name in names:
            (tmp_path / directory / name).touch()
    site = load_cluster_text(MINIMAL + "monitoring: {host: {machine: etcd-01}}", {RELEASES_VARIABLE: str(tmp_path)})
    assert site.monitoring_host
    releases = [(program.product, program_release(site.monitoring_host, program)) for program in MONITORING_PROGRAMS]
    for product, release in [(ETCD_PRODUCT, site.release), *releases]:
        source = list_release_sources(product, release.source, release.version, "amd64")[0]
        assert Path(source.tarball).is_file(), source
        assert Path(source.sums).is_file(), source
        official = list_release_sources(product, "official", release.version, "amd64")[0]
        assert f"{official.tarball.rpartition('/')[0]} {official.name}" in PAGES["docs/offline.md"]


def test_kubernetes_controllers_are_started_even_if_other_hooks_fail() -> None:
    """A hook ends at its first command that fails; those after it run nevertheless."""
    hooks = next(block.text for block in parse_blocks(PAGES["docs/kubernetes.md"]) if "start-controllers" in block.text)
    restore = load_cluster_text(MINIMAL + hooks).restore
    assert [hook.command for hook in restore.before_stop] == ["systemctl stop kube-controller-manager"]
    assert restore.after_verification[-1].command == "systemctl restart kube-controller-manager kube-scheduler"


@pytest.mark.parametrize("page", PAGES)
def test_no_link_is_broken(page: str) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", FENCED.sub("", PAGES[page])):
        if target.startswith(("http://", "https://")):
            continue
        path, _, anchor = target.partition("#")
        file = (ROOT / page).parent / path if path else ROOT / page
        assert file.exists(), f"{page}: {target}"
        if anchor:
            assert anchor in _anchors(file.read_text()), f"{page}: {target}"


@pytest.mark.parametrize("page", PAGES)
def test_project_files_named_in_the_docs_exist(page: str) -> None:
    for name in re.findall(r"`((?:tasks|flows|deployments|tests|docs)/[\w./-]+\.\w+)`", PAGES[page]):
        assert (ROOT / name).exists(), f"{page}: {name}"


def test_every_design_rule_that_is_cited_exists() -> None:
    """A citation has the anchor of one rule, or of several with commas between them."""
    anchors = _anchors(PAGES["docs/design.md"])
    assert len(anchors) == len(re.findall(r"^#+ ", PAGES["docs/design.md"], re.MULTILINE))
    for name in list_project_files():
        text = (ROOT / name).read_text(errors="replace")
        for citation in re.findall(r"design\.md(#[\w-]+(?:, #[\w-]+)*)", text):
            assert set(re.findall(r"[\w-]+", citation)) <= anchors, f"{name}: {citation}"
        assert not re.search(r"\((?:design )?rules? \d+\)", text), f"{name}: cite design rules by name"


def _anchors(text: str) -> set[str]:
    """As GitHub makes them of headings."""
    headings = re.findall(r"^#+ (.*)$", FENCED.sub("", text), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_generated_docs_are_up_to_date() -> None:
    from tools.reference import pages

    for place, text in pages().items():
        assert place.exists(), f"{place}: run `make docs`, then write above the mark what the flow is for"
        assert place.read_text() == text, f"{place} is not what the code says: run `make docs`"


@pytest.mark.parametrize("page", [page for page, text in PAGES.items() if parse_blocks(text)])
def test_code_block_marks_are_known_and_the_named_tests_run_their_page(page: str) -> None:
    for block in parse_blocks(PAGES[page]):
        is_known = block.mark in ("", "tested") or block.file or block.mark.startswith("on a host: ") or block.test_file
        assert is_known, f"{page}: <!-- {block.mark} -->"
        if block.test_file:
            text = (ROOT / block.test_file).read_text()
            assert f'"{page}"' in text, f"{block.test_file} does not follow {page}"
            assert ".skipped_commands() == []" in text, f"{block.test_file} does not check whether it skipped commands"


UNIT_TEXTS = {file.name: file.read_text() for file in (ROOT / "docs/units").glob("*.service")}
UNIT_TEXTS |= {unit.file.name: unit.text for unit in UNITS}


@pytest.mark.parametrize("name", UNIT_TEXTS)
def test_systemd_accepts_the_units(name: str, tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("NOT RUN: there is no systemd-analyze")
    copy = tmp_path / name
    without_user = re.sub(r"^User=.*\n", "", UNIT_TEXTS[name], flags=re.MULTILINE)  # it may not exist on this machine
    copy.write_text(re.sub(r"/opt/etcd-flows\S+", "/bin/true", without_user))
    result = subprocess.run(
        ["systemd-analyze", "verify", copy], capture_output=True, text=True, timeout=60, check=False
    )
    about_it = [line for line in result.stderr.splitlines() if name in line]
    assert (result.returncode, about_it) == (0, []), result.stderr
