"""A hint, if followed, gives a valid file without the problem.

A hint has in backticks what to write: a value for the key, or ``KEY: VALUE`` for a key next to or above it.
"""

import copy
import json
import re
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

import pytest
import yaml

from tasks.base.config.etcd import MANAGED_SETTINGS
from tasks.base.config.load import ClusterFileError, ConfigProblem
from tasks.base.config.problems import KeyPath
from tasks.base.config.validation_errors import config_sections_by_path
from tests.support.config.cluster_files import EXAMPLES, MINIMAL, parse_cluster_text

pytestmark = pytest.mark.slow

Document = dict[str, Any]
FULL: Document = yaml.safe_load((EXAMPLES / "full.yaml").read_text())
BASE: Document = yaml.safe_load(MINIMAL)
WRONG_VALUES: tuple[object, ...] = ("?! ?", True, -1, "6M", "s3://bucket/x", "age.key", [[]])
#: Values that only the operator has, so that their hints say where to get them.
OWN_VALUES = ("recipients", "copied_keys", "trusted_keys", "host_key", "sha256")


def list_problems(document: Document) -> tuple[ConfigProblem, ...]:
    try:
        return parse_cluster_text(json.dumps(document)).warnings
    except ClusterFileError as error:
        return error.problems


def with_value(document: Document, path: KeyPath, value: Any) -> Document:
    """Return a copy with a value at a path; ``...`` removes the key."""
    parent = changed = copy.deepcopy(document)
    for part in path[:-1]:
        parent = parent.setdefault(part, {}) if isinstance(parent, dict) else parent[part]  # type: ignore[arg-type]
    if isinstance(parent, str):  # a list that is written as one text
        return with_value(document, path[:-1], value)
    if value is ...:
        del parent[path[-1]]  # type: ignore[arg-type]
    else:
        parent[path[-1]] = value  # type: ignore[index]
    return changed


def parse_key(key: str) -> KeyPath:
    return tuple(int(part) if part.isdigit() else part for part in re.findall(r"[^.\[\]]+", key))


def find_place(path: KeyPath, key: KeyPath) -> KeyPath:
    """The nearest place for a key, from a path upwards."""
    for length in range(len(path), -1, -1):
        section = config_sections_by_path().get(".".join(part for part in path[:length] if isinstance(part, str)))
        if section and key[0] in section.model_fields:
            return (*path[:length], *key)
    raise AssertionError(f"no section above {path} has {key}")


def follow_hint(document: Document, problem: ConfigProblem) -> Iterator[Document]:
    """Yield the document after each change that the hint spells out."""
    hint, path = problem.hint or "", parse_key(problem.key)
    if "leave it out" in hint:
        yield with_value(document, path, ...)
    if "in front of the path" in hint:
        yield with_value(document, path, "file:age.key")
        return
    if hint.startswith("replace it by"):
        document = with_value(document, path, ...)
    for text in re.findall("`([^`]+)`", hint) or re.findall(r"^(\S+|{.*})$", hint):
        if setting := re.fullmatch(r"([a-z0-9_.]+): (.+)", text):
            yield with_value(document, find_place(path, parse_key(setting[1])), yaml.safe_load(setting[2]))
        else:
            yield with_value(document, path, yaml.safe_load(text))


def list_keys(value: Any, path: KeyPath = ()) -> Iterator[KeyPath]:
    for name, item in value.items() if isinstance(value, dict) else enumerate(value):
        yield (*path, name)
        if isinstance(item, (dict, list)):
            yield from list_keys(item, (*path, name))


def keep_only(value: Any, path: KeyPath) -> Any:
    """Drop the other entries of the lists on a path, whose names and addresses an example would repeat."""
    if not path:
        return value
    if isinstance(value, list):
        return [keep_only(value[int(path[0])], path[1:])]
    return {**value, path[0]: keep_only(value[path[0]], path[1:])}


WITH_ENDPOINTS: Document = {
    "name": "k",
    "endpoints": ["https://a:2379"],
    "client_certificate": {"ca": "a", "cert": "b", "key": "c", "server_name": "d"},
    "client_login": {"user": "root", "password": "env:A"},
}
EXISTING = {**BASE, "etcd": {"existing": "etcd.service", "client_scheme": "http", "peer_scheme": "http"}}


@pytest.mark.parametrize(
    ("document", "section"),
    [
        *(({**BASE, section: FULL[section]}, section) for section in FULL),
        *((WITH_ENDPOINTS, section) for section in WITH_ENDPOINTS),
        (EXISTING, "etcd"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_hint_for_a_wrong_value_of_any_key_gives_a_valid_value(document: Document, section: str) -> None:
    failures = []
    paths = {
        tuple(0 if isinstance(part, int) else part for part in path): path
        for path in reversed([*list_keys({section: document[section]})])
        if not any(name in path for name in OWN_VALUES) and path[-1] != "admin"  # no example suits every client
    }
    for path, original_path in paths.items():
        base, followed_hints = keep_only(document, original_path), set()
        for value in WRONG_VALUES:
            wrong = with_value(base, path, value)
            for problem in list_problems(wrong):
                is_about_value = parse_key(problem.key)[: len(path)] == path and problem.severity == "error"
                if not is_about_value or (problem.key, problem.hint) in followed_hints:
                    continue
                followed_hints.add((problem.key, problem.hint))
                corrections = list(follow_hint(wrong, problem))
                if not corrections:
                    failures.append(f"nothing to write: {problem}")
                for left in (left for correction in corrections for left in list_problems(correction)):
                    if left.severity == "error" and not any(name in left.key for name in OWN_VALUES):
                        failures.append(f"{problem}\nleads to {left}")
    assert not failures, "\n".join(failures)


STORE = "stores: [{name: a, directory: /a}]"
ENDPOINTS = "hosts: []\nendpoints: ['http://a:2379']\n"
MONITOR = "host: {machine: 10.0.0.21}"
HOOK = "{name: a, command: x}"


def s3(keys: str, rest: str = "encryption: none") -> str:
    return f"snapshots: {{stores: [{{name: a, s3: {{bucket: abc, {keys}}}}}], {rest}}}"


def host(keys: str, rest: str = "") -> str:
    return f"hosts: [{{name: a, address: 10.0.0.1, {keys}}}]\n{rest}"


def receiver(keys: str) -> str:
    return f"monitoring: {{{MONITOR}, receivers: [{{name: a, {keys}}}]}}"


#: Settings that conflict, and the key that is reported. If the hint is in words, the change that it describes follows.
CONFLICTS: list[tuple[Any, ...]] = [
    ("hosts: []", "hosts"),
    ("endpoints: ['http://a:2379']", "endpoints"),
    ("hosts: []\nendpoints: ['https://a:2379']", "endpoints"),
    ("hosts: []\nendpoints: ['a:1', 'a:1']", "endpoints", {"endpoints[1]": ...}),
    ("client_certificate: {ca: a, cert: b}", "client_certificate", {"client_certificate.key": "c"}),
    (host("ssh: {agent: false}"), "hosts[0]"),
    (host("ssh: {user: ops, sudo: none}"), "hosts[0]"),
    ("ssh: {address: 10.0.0.1}", "ssh.address", {"ssh.address": ..., "hosts[0].ssh.address": "10.0.0.1"}),
    (host("prefix: /a"), "hosts[0].prefix"),
    (host("service: supervisor", "etcd: {existing: etcd.service}"), "hosts[0].service"),
    (host("peer_port: 2379"), "hosts[0].peer_port", {"hosts[0].peer_port": 1}),
    (host("metrics_address: 0.0.0.0"), "hosts[0].metrics_address"),
    (host("metrics_address: 0.0.0.0", "monitoring: {}"), "hosts[0].metrics_address"),
    ("hosts: [{name: a, address: a}]\nmonitoring: {}", "hosts[0].metrics_address"),
    (
        host("metrics_address: 127.0.0.1", "monitoring: {metrics: {scheme: https}}"),
        "hosts[0].metrics_address",
        {"hosts[0].metrics_address": "10.0.0.1"},
    ),
    ("etcd: {peer_scheme: http}", "etcd.peer_scheme"),
    ("etcd: {data_dir: /var}", "etcd.data_dir"),
    ("etcd: {data_dir: /etc/etcd/a}", "etcd.data_dir", {"etcd.data_dir": "/data"}),
    ("etcd: {heartbeat_ms: 300}", "etcd.election_ms"),
    ("etcd: {heartbeat_ms: 6000}", "etcd.election_ms"),
    ("etcd: {election_ms: 700}", "etcd.election_ms"),
    ("etcd: {auto_compaction: {mode: revision}}", "etcd.auto_compaction.retention"),
    ("etcd: {auto_compaction: {retention: 100000}}", "etcd.auto_compaction.retention"),
    ("etcd: {quota: 8G}", "etcd.quota"),
    ("etcd: {quota: 1M}", "etcd.quota"),
    ("etcd: {version: '3.6'}", "etcd.version"),
    ("etcd: {version: 3.4.1}", "etcd.version"),
    ("etcd: {version: 3.6.1}", "etcd.version"),
    ("etcd: {version: 3.6.8}", "etcd.version"),
    ("etcd: {version: 3.7.4, extra: {ETCD_EXPERIMENTAL_X: 1}}", "etcd.extra.ETCD_EXPERIMENTAL_X"),
    ("pki: {ca_days: 30}", "pki.leaf_days"),
    ("pki: {state_dir: $HOME/a}", "pki.state_dir"),
    ("snapshots: {stores: [{name: a}]}", "snapshots.stores[0]"),
    ("snapshots: {stores: [{name: a, directory: 'gs://abc'}]}", "snapshots.stores[0].directory"),
    ("snapshots: {stores: [{name: a, directory: 'azure://abc/def/x'}]}", "snapshots.stores[0].directory"),
    (s3("lock_for: 30d"), "snapshots.stores[0].s3.lock_for"),
    (s3("kms_key: a"), "snapshots.stores[0].s3.kms_key"),
    (s3("storage_class: GLACIER"), "snapshots.stores[0].s3.storage_class"),
    (s3("lock: governance", "encryption: none, retention: {max_age: 7d}"), "snapshots.retention.max_age"),
    (f"snapshots: {{{STORE}, retention: {{max_age: 6m}}}}", "snapshots.retention.max_age"),
    (f"snapshots: {{{STORE}, retention: {{max_age: 0d}}}}", "snapshots.retention.max_age"),
    (f"snapshots: {{{STORE}, continuous: {{interval: 1s, keep: 1m}}}}", "snapshots.continuous.keep"),
    (s3("lock: governance, lock_for: 3m"), "snapshots.stores[0].s3.lock_for"),
    (f"monitoring: {{{MONITOR}, prometheus: {{retention_time: 6m}}}}", "monitoring.prometheus.retention_time"),
    ("restore: {before_stop: [{name: a, command: x, ssh: {user: a}}]}", "restore.before_stop[0].ssh"),
    (f"{ENDPOINTS}monitoring: {{{MONITOR}}}", "monitoring.host"),
    (f"{ENDPOINTS}repair: automatic", "repair"),
    (f"monitoring: {{{MONITOR}, prometheus: {{version: 2.42.0}}}}", "monitoring.prometheus.version"),
    ("monitoring: {host: {machine: a, listen_address: 10.0.0.1}}", "monitoring.host.listen_address"),
    (
        "hosts: [{name: a, address: a}, {name: A, address: b}, {name: c, address: c}]",
        "hosts[1].name",
        {"hosts[1].name": "b"},
    ),
    (
        "snapshots: {stores: [{name: a, directory: /a}, {name: a, directory: /b}]}",
        "snapshots.stores[1].name",
        {"snapshots.stores[1].name": "b"},
    ),
    ("snapshots: {stores: [{name: a, directory: /a}, {name: b, directory: /a}]}", "snapshots.stores[1]"),
    (s3("access_key: 'env:A'"), "snapshots.stores[0].s3", {"snapshots.stores[0].s3.secret_key": "env:B"}),
    (
        s3("access_key: 'env:A', secret_key: 'env:B', profile: a"),
        "snapshots.stores[0].s3.profile",
        {"snapshots.stores[0].s3.profile": ...},
    ),
    (s3("endpoint: 'https://a:99999'"), "snapshots.stores[0].s3.endpoint"),
    (s3("region: eu central"), "snapshots.stores[0].s3.region"),
    (
        "etcd: {existing: /etcd.yaml}\nsnapshots: {kubernetes_keys: true}",
        "snapshots.kubernetes_keys",
    ),
    ("snapshots: {kubernetes_keys: true, encryption: {identity: 'env:A'}}", "snapshots.kubernetes_keys"),
    ("drill: {machine: etcd-01}", "drill.machine", {"drill.machine": "10.0.0.31"}),
    (
        f"monitoring: {{{MONITOR}, grafana: {{port: 9090}}}}",
        "monitoring.grafana.port",
        {"monitoring.grafana.port": 1},
    ),
    (receiver("severity: info"), "monitoring.receivers[0]"),
    (receiver("webhook: {}"), "monitoring.receivers[0].webhook"),
]
#: Settings without effect, and the key that gets the warning.
UNUSED: list[tuple[Any, ...]] = [
    (s3("lock: none, lock_for: 30d"), "snapshots.stores[0].s3.lock_for"),
    (s3("session_token: 'env:A'"), "snapshots.stores[0].s3.session_token"),
    (s3("endpoint: 'http://a', ca: a"), "snapshots.stores[0].s3.ca"),
    ("snapshots: {schedule: '0 * * * *'}", "snapshots.schedule"),
    ("snapshots: {continuous: {interval: 10s}}", "snapshots.continuous"),
    (f"snapshots: {{{STORE}, schedule: '*/90 * * * *'}}", "snapshots.schedule"),
    (f"snapshots: {{{STORE}, continuous: {{keep: 30d}}}}", "snapshots.continuous.keep"),
    (f"snapshots: {{{STORE}, continuous: {{interval: 5min}}}}", "snapshots.continuous.interval"),
    (
        f"snapshots: {{{STORE}, continuous: {{interval: 1s, keep: 9d}}, retention: {{max_age: 2d}}}}",
        "snapshots.continuous.keep",
    ),
    (f"snapshots: {{{STORE}, retention: {{max_age: 7y}}}}", "snapshots.retention.max_age"),
    (f"snapshots: {{{STORE}, retention: {{monthly: 24, max_age: 1y}}}}", "snapshots.retention.monthly"),
    (
        f"snapshots: {{{STORE}, encryption: {{recipients: [age1{'q' * 58}]}}}}\ndrill: {{schedule: '@weekly'}}",
        "drill.schedule",
    ),
    ("drill: {rto: 5min}", "drill.rto"),
    ("drill: {directory: /a}", "drill.directory"),
    ("retries: {attempts: 1, delays: [1]}", "retries.delays"),
    ("ssh: {key_passphrase: 'env:A'}", "ssh.key_passphrase"),
    ("ssh: {sudo_password: 'env:A'}", "ssh.sudo_password"),
    (host("connection: local, ssh: {port: 1}"), "hosts[0].ssh.port"),
    (f"ssh: {{known_hosts: a, host_key: {FULL['ssh']['jump']['host_key']}}}", "ssh.known_hosts"),
    ("etcd: {existing: etcd.service, quota: 1GiB}", "etcd.quota"),
    ("etcd: {existing: etcd.service}\ndrill: {machine: a}", "drill.machine", {"drill.machine": ...}),
    (f"{ENDPOINTS}etcd: {{quota: 1GiB}}", "etcd.quota"),
    (f"{ENDPOINTS}pki: {{leaf_days: 9}}", "pki.leaf_days"),
    (f"{ENDPOINTS}ssh: {{user: a}}", "ssh"),
    (f"{ENDPOINTS}restore: {{before_stop: [{HOOK}]}}", "restore"),
    (f"{ENDPOINTS}maintenance: {{before_restart: x}}", "maintenance.before_restart"),
    (f"{ENDPOINTS}client_certificate: {{ca: a}}", "client_certificate"),
    ("monitoring: {prometheus: {port: 1}}", "monitoring.prometheus"),
    ("monitoring: {rules: [a]}", "monitoring.rules"),
    ("monitoring: {textfile_target: 'a:1'}", "monitoring.textfile_target"),
    ("monitoring: {alerts: {backup_age: 1h}}", "monitoring.alerts.backup_age"),
    (receiver("heartbeat: true, severity: info, webhook: {url: 'https://a/'}"), "monitoring.receivers[0].severity"),
]


@pytest.mark.parametrize("case", [*CONFLICTS, *UNUSED], ids=lambda case: case[1])
def test_the_hint_for_a_conflict_resolves_it(case: tuple[Any, ...]) -> None:
    text, key, *changes = case
    document = {**BASE, **yaml.safe_load(text)}
    problem = min((problem for problem in list_problems(document) if problem.key == key), key=attrgetter("severity"))
    if changes:
        for changed_key, value in changes[0].items():
            document = with_value(document, parse_key(changed_key), value)
    corrections = [document] if changes else list(follow_hint(document, problem))
    assert corrections, problem
    for correction in corrections:
        assert not [left for left in list_problems(correction) if left.severity == "error" or left.key == key]


def test_the_keys_that_replace_managed_settings_of_etcd_exist() -> None:
    keys = re.findall(r"[a-z]+(?:\.\w+)+", " ".join(MANAGED_SETTINGS.values()).replace("[]", ""))
    assert keys
    for section, _, name in (key.rpartition(".") for key in keys):
        assert name in config_sections_by_path()[section].model_fields


@pytest.mark.parametrize("case", UNUSED, ids=lambda case: case[1])
def test_a_setting_without_effect_stops_no_backup(case: tuple[Any, ...]) -> None:
    assert {problem.severity for problem in list_problems({**BASE, **yaml.safe_load(case[0])})} == {"warning"}


@pytest.mark.parametrize("value", [None, "never", False])
def test_a_store_can_turn_off_the_max_age_of_the_others(value: object) -> None:
    store = {"name": "a", "directory": "/a", "retention": {"max_age": value}}
    document = {**BASE, "snapshots": {"stores": [store], "retention": {"max_age": "7d"}}}
    assert parse_cluster_text(json.dumps(document)).cluster.snapshots.get_store_retention("a").max_age is None
