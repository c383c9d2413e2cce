"""Which copy of a cluster file is outdated, after others were used."""

import pytest

from tasks.base.config.setting_history import FileSettings, FileStatus, SettingHistory, compare_with_history
from tasks.base.config.shared_settings import compute_value_digest
from tasks.data.snapshots import judge_cluster_file
from tests.support.config.cluster_files import MINIMAL, load_cluster_text

QUOTA, OTHER_QUOTA = "etcd: {quota: 4GiB}\n", "etcd: {quota: 6GiB}\n"
APP, TWO_CLIENTS = "clients: {app: {admin: true}}\n", "clients: {app: {admin: true}, guest: {prefixes: [/a, /b]}}\n"


def keep(count: int) -> str:
    return f"snapshots: {{retention: {{last: {count}}}}}\n"


def with_stores(*names: str) -> str:
    return f"snapshots: {{stores: [{', '.join(f'{{name: {name}, directory: /{name}}}' for name in names)}]}}\n"


def with_token(reference: str) -> str:
    return f"receivers: [{{name: chat, webhook: {{url: 'https://example.com', token: '{reference}'}}}}]\n"


def with_hook(command: str, machine: str = "local") -> str:
    return f"restore: {{before_stop: [{{name: stop, machine: {machine}, command: '{command}'}}]}}\n"


def judge(text: str, history: SettingHistory) -> FileStatus:
    """A comment at the end of the text names the copy."""
    copy_id = text.partition("# ")[2].removesuffix("confirmed") or "service"
    file = FileSettings(load_cluster_text(MINIMAL + text).shared_settings, copy_id, signer="key")
    return compare_with_history(file, history)


def use(*texts: str) -> SettingHistory:
    history = SettingHistory()
    for text in texts:
        history = judge(text, history).record([""] if "confirmed" in text else [])
    return history


@pytest.mark.parametrize(
    ("used", "text", "result"),
    [
        pytest.param([], QUOTA, "", id="first use"),
        pytest.param([QUOTA], OTHER_QUOTA + APP, "", id="edit"),
        pytest.param([QUOTA], OTHER_QUOTA + "# laptop", "", id="edit of another copy"),
        pytest.param([""], "etcd: {quota: 8GiB}", "", id="a default is written"),
        pytest.param(["etcd: {quota: 8GiB}"], "", "", id="a default is no longer written"),
        pytest.param([QUOTA], "etcd: {quota: 4096MiB}", "", id="another notation"),
        pytest.param([QUOTA], "", "earlier values of etcd.quota", id="a copy that was never used"),
        pytest.param([QUOTA, OTHER_QUOTA], QUOTA, "earlier values of etcd.quota", id="earlier value"),
        pytest.param([QUOTA, OTHER_QUOTA], QUOTA + APP, "earlier values of etcd.quota", id="edit on an old copy"),
        pytest.param([QUOTA, OTHER_QUOTA, QUOTA + APP], OTHER_QUOTA, "", id="which does not become current"),
        pytest.param([QUOTA, OTHER_QUOTA, QUOTA + "# confirmed"], QUOTA, "", id="return on purpose"),
        pytest.param([QUOTA, "# confirmed"], QUOTA, "earlier values of etcd.quota", id="copy from before a return"),
        pytest.param([TWO_CLIENTS], APP, "earlier values of clients[guest]", id="removal"),
        pytest.param([TWO_CLIENTS], "", "earlier values of clients", id="whole section"),
        pytest.param(
            [TWO_CLIENTS], TWO_CLIENTS.replace("/b", "/c"), "earlier values of clients[guest].prefixes", id="item"
        ),
        pytest.param([TWO_CLIENTS], TWO_CLIENTS.replace("/a, /b", "/b, /a"), "", id="order"),
        pytest.param([with_token("env:TOKEN"), with_token("file:token")], with_token("env:TOKEN"), "", id="credential"),
        pytest.param([with_stores("a")], with_stores("b"), "", id="all stores are replaced"),
        pytest.param([with_stores("a", "b")], with_stores("a", "c"), "earlier values of snapshots.stores[b]", id="one"),
        pytest.param([keep(100)], keep(3), "", id="retention is edited twice"),
        pytest.param(
            [keep(100)], keep(3) + "# laptop", "another copy's edit of snapshots.retention.last", id="two edits"
        ),
        pytest.param([keep(100), keep(100) + "# laptop"], keep(3) + "# laptop", "", id="edit after a pull"),
        pytest.param(["# laptop", QUOTA], OTHER_QUOTA + "# laptop", "another copy's edit of etcd.quota", id="missed"),
        pytest.param(["# laptop", QUOTA, QUOTA + "# laptop"], OTHER_QUOTA + "# laptop", "", id="not missed"),
        pytest.param([QUOTA + "# laptop", QUOTA + APP], OTHER_QUOTA + APP + "# laptop", "", id="of other settings"),
        pytest.param([with_hook("a"), with_hook("b")], with_hook("a"), "before_stop[stop].command", id="command"),
        pytest.param(
            [with_hook("/home/me/stop -f=~/a/x"), with_hook("./stop -f=/etc/x")],
            with_hook("/home/me/stop -f=~/a/x"),
            "",
            id="directories on the worker",
        ),
        pytest.param(
            [with_hook("/a/stop", "etcd-01"), with_hook("/b/stop", "etcd-01")],
            with_hook("/a/stop", "etcd-01"),
            "before_stop[stop].command",
            id="directories on a host",
        ),
        pytest.param([with_hook("${A:-a}"), with_hook("${B:-b}")], with_hook("${A:-a}"), "", id="variables"),
        pytest.param([with_hook("a"), with_hook("${B:-b}")], with_hook("a"), ".command", id="before the variable"),
        pytest.param(
            [with_hook("${B:-b}"), with_hook("a"), with_hook("${B:-b}")],
            with_hook("a"),
            "",
            id="variable on one machine",
        ),
        pytest.param([keep(100), keep(3) + "# confirmed"], keep(3), "", id="contradiction is decided"),
        pytest.param(
            ["monitoring: {host: {machine: a}, grafana: {port: 3001}}"],
            "monitoring: {host: {machine: a}, grafana: false}",
            "",
            id="a section is turned off",
        ),
    ],
)
def test_a_file_is_outdated_if_it_returns_to_what_was_replaced(used: list[str], text: str, result: str) -> None:
    description = judge(text, use(*used)).describe()
    assert description.endswith(result)
    assert bool(description) == bool(result), description


@pytest.mark.parametrize(
    ("used", "listed", "members", "outdated"),
    [
        pytest.param(["abc"], "abcd", "abc", "", id="before add-member"),
        pytest.param(["abc", "abcd"], "abc", "abcd", "d", id="copy from before add-member"),
        pytest.param(["abcd"], "abcd", "abc", "", id="right after remove-member"),
        pytest.param(["abcd"], "abc", "abc", "", id="after remove-member"),
        pytest.param(["abcd", "abc"], "abcd", "abc", "d", id="copy from before remove-member"),
        pytest.param(["abcd", "abc"], "abcd", "", "d", id="the same while no member responds"),
        pytest.param(["abcd", "abc"], "abcd", "abcd", "", id="added again"),
        pytest.param(["abc"], "xyz", "", "", id="new hosts"),
        pytest.param(["abc"], "xyz", "abc", "", id="new hosts, and the members of a backup"),
    ],
)
def test_a_list_of_hosts_is_outdated_only_if_the_members_do_not_confirm_it(
    used: list[str], listed: str, members: str, outdated: str
) -> None:
    def make_file(listed: str, members: str) -> FileSettings:
        return FileSettings({f"hosts[{name}]": "+" for name in listed}, members=frozenset(members))

    history = SettingHistory()
    for names in used:
        history = compare_with_history(make_file(names, names), history).record()
    assert compare_with_history(make_file(listed, members), history).outdated == {f"hosts[{name}]" for name in outdated}


def test_edits_that_were_recorded_in_different_places_contradict_each_other_until_one_is_confirmed() -> None:
    history = use("", QUOTA) | use("", OTHER_QUOTA)
    assert [judge(text, history).contradicted for text in (QUOTA, OTHER_QUOTA)] == [{"etcd.quota"}] * 2
    history |= judge(QUOTA, history).record([""])
    assert [judge(text, history).outdated for text in (QUOTA, OTHER_QUOTA)] == [set(), {"etcd.quota"}]


def test_a_history_does_not_grow_with_its_use_and_has_no_values() -> None:
    text = keep(100) + "etcd: {extra: {ETCD_AUTH_TOKEN: canary}}\n"
    assert use(text) == use(text, text, text)
    assert "canary" not in str(use(text).lines)


def test_lines_of_other_releases_and_damaged_ones_are_ignored() -> None:
    history = use(QUOTA) | SettingHistory(frozenset({"ab" * 32, "9:+:\x1b[2J", "x:-:etcd.quota", ""}))
    assert not judge(QUOTA, history).outdated


@pytest.mark.parametrize("is_pinned", [True, False])
def test_a_value_that_has_become_the_default_is_still_the_current_one(is_pinned: bool) -> None:
    text, name = "monitoring: {host: {machine: a}}", "monitoring.prometheus.version"
    monitoring = load_cluster_text(MINIMAL + text).monitoring
    assert monitoring
    version = monitoring.prometheus.version
    history = use(text).with_values({name: compute_value_digest(name, version)})  # as an earlier release has done
    text = text.replace("{host", f"{{prometheus: {{version: {version}}}, host") if is_pinned else text
    assert not judge_cluster_file(load_cluster_text(MINIMAL + text), history).outdated


@pytest.mark.parametrize("generation", [10**9 - 1, 10**18 - 2, 10**18 - 1, 10**18])
def test_a_record_of_any_generation_can_be_confirmed_away(generation: int) -> None:
    history = use(QUOTA) | SettingHistory(frozenset({f"{generation}:{'a' * 4}:etcd.quota"}))
    assert not judge(QUOTA, history | judge(QUOTA, history).record([""])).outdated
