"""Which cluster files are refused or cause warnings, and with which messages."""

import re

import pytest

from tests.support.config.cluster_files import (
    MINIMAL,
    cluster_file_problems,
    cluster_text_with_hosts,
    parse_cluster_text,
)

FIRST_HOST = "name: a, address: 10.0.0.1"


def test_all_problems_are_reported_together_with_their_lines() -> None:
    text = """\
nam: prod-a
hosts:
  - {name: etcd-01, adress: 10.0.0.11}
  - {name: etcd-02, address: 10.0.0.300}
  - {name: ETCD-02, address: 10.0.0.13}
ssh: {user: ubuntu, jump: {port: 99999}}
etcd:
  election_ms: 300
"""
    problems = {(problem.line, problem.key, problem.message.split(":")[0]) for problem in cluster_file_problems(text)}
    assert problems == {
        (1, "name", "is missing"),
        (1, "nam", "unknown key"),
        (3, "hosts[0].adress", "unknown key"),
        (3, "hosts[0].address", "is missing"),
        (4, "hosts[1].address", "10.0.0.300 is neither an IP address nor a host name"),
        (5, "hosts[2].name", "the same name (ignoring case) as hosts[1] on line 4"),
        (6, "ssh.jump.address", "is missing"),
        (6, "ssh.jump.port", "must be less than or equal to 65535"),
        (8, "etcd.election_ms", "300 ms is less than five heartbeat intervals of 100 ms; etcd would not start"),
    }


def test_a_problem_is_printed_with_file_line_column_and_hint() -> None:
    (problem,) = cluster_file_problems(MINIMAL + "sssh: {user: x}\n")
    location, hint = str(problem).splitlines()
    assert location.startswith("/srv/clusters/prod-a.yaml:6:1: error: sssh: unknown key")
    assert hint == "    hint: did you mean `ssh`?"


@pytest.mark.parametrize("key", ["sssh", "address", "zzz"])
def test_an_unknown_key_may_be_one_of_a_newer_version(key: str) -> None:
    """Deleting the key from a file that several machines share would disable its feature on all of them."""
    (problem,) = cluster_file_problems(f"{MINIMAL}{key}: 1\n")
    assert "a newer version of etcd-flows may know it" in problem.message


@pytest.mark.parametrize(
    ("text", "key", "words"),
    [
        ("", "", "the file is empty"),
        ("# nothing\n", "", "the file is empty"),
        ("- a\n", "", "keys with values were expected"),
        ("just text\n", "", "keys with values were expected"),
        ("name: a\n\thosts: []\n", "", "a tab where YAML expects spaces"),
        ("name: a\tb\n", "", "a tab inside a value"),
        ("name: [a\n", "", "not valid YAML: expected ',' or ']', but got '<stream end>'"),
        (MINIMAL + "---\nname: b\n", "", "another document"),
        (MINIMAL + "name: b\n", "name", "already on line 1"),
        (MINIMAL + "ssh: *base\n", "", "undefined alias"),
        (MINIMAL + "ssh: &a {jump: *a}\n", "", "contains itself"),
        (MINIMAL + "ssh: !!python/object/apply:os.system ['true']\n", "", "a YAML tag"),
        (MINIMAL + "ssh: {<<: 5}\n", "ssh", "<< must refer to a mapping"),
        (MINIMAL + "? [a]\n: b\n", "", "a key must be a single word"),
        (MINIMAL + "ssh: " + "[" * 500 + "]" * 500 + "\n", "", "levels deep"),
        (MINIMAL + 'ssh: {user: "\\UFFFFFFFF"}\n', "", "not valid YAML"),
        (MINIMAL + 'ssh: {user: "\\ud800"}\n', "ssh.user", "surrogate"),
        (MINIMAL + "ssh: {user: \x07}\n", "", "control character"),
        ("name: prod-a\nhosts: []\n", "hosts", "at least one host"),
        ("name: prod-a\nendpoints: []\n", "hosts", "at least one host"),
        ("name: prod-a\nendpoints: [10.0.0.11]\n", "endpoints[0]", "has the form https://ADDRESS:PORT"),
        ("name: prod-a\nendpoints: [https://10.0.0.11:2379]\n", "endpoints", "https needs the CA"),
        (MINIMAL + "etcd: {peer_scheme: http}\n", "etcd.peer_scheme", "this needs etcd.existing"),
        (MINIMAL + "client_certificate: {ca: a, cert: b}\n", "client_certificate", "belong together"),
        (MINIMAL + "endpoints: [http://10.0.0.11:2379]\n", "endpoints", "either `hosts` or `endpoints`"),
        (
            MINIMAL + "etcd: {existing: etcd}\n",
            "etcd.existing",
            "neither the manifest of a static pod nor",
        ),
        ("name: prod-a\nhosts: {a: 1}\n", "hosts", "a list was expected"),
        ("name: prod-a\nhosts: [null]\n", "hosts[0]", "keys with values were expected"),
        ("name: Prod A\nhosts: []\n", "name", "a cluster's name"),
        (MINIMAL + "ssh: {port: 0022}\n", "ssh.port", "whole number"),
        (MINIMAL + "ssh: {port: 22:22}\n", "ssh.port", "whole number"),
        (MINIMAL + "ssh: {port: 22.0}\n", "ssh.port", "whole number"),
        (MINIMAL + "ssh: {port: true}\n", "ssh.port", "whole number"),
        (MINIMAL + "ssh: {connect_timeout: .inf}\n", "ssh.connect_timeout", "this is not a duration"),
        (MINIMAL + "ssh: {alias: -oProxyCommand=id}\n", "ssh.alias", "not a name that ssh can connect to"),
        (
            cluster_text_with_hosts(FIRST_HOST, "name: b, address: 10.0.0.2") + "ssh: {alias: a}\n",
            "ssh.alias",
            "the login address of all hosts",
        ),
        (MINIMAL + "ssh: {alias: a}\ndrill: {machine: 10.0.0.9}\n", "ssh.alias", "hooks, drills and monitoring"),
        (MINIMAL + "ssh: {agent: maybe}\n", "ssh.agent", "true or false"),
        (
            MINIMAL + "ssh: {user: ${NOT_SET}}\n".replace("{user: ", "\n  user: ").replace("}}", "}"),
            "ssh.user",
            "NOT_SET",
        ),
        (MINIMAL + "ssh: {user: '${a b}'}\n", "ssh.user", "not a reference"),
        (MINIMAL + "ssh: {user: '${A'}\n", "ssh.user", "not a reference"),
        (MINIMAL + "ssh: {host_keys: accept_new}\n", "ssh.host_keys", "accept-new was expected"),
        (MINIMAL + "ssh: {host_key: ssh-ed25519 AAAA}\n", "ssh.host_key", "truncated"),
        (MINIMAL + "ssh: {host_key: SHA256:abc}\n", "ssh.host_key", "not a public host key"),
        (MINIMAL + "ssh: {agent: false}\n", "hosts[0]", "no way to log in"),
        (MINIMAL + "ssh: {user: ops, sudo: none}\n", "hosts[0]", "needs root"),
        (MINIMAL + "ssh: {address: 10.0.0.1}\n", "ssh.address", "the login address of all hosts"),
        (MINIMAL + "etcd: {version: 3.6}\n", "etcd.version", "patch level"),
        (MINIMAL + "etcd: {version: 3.4.30}\n", "etcd.version", "3.4 is not supported"),
        (MINIMAL + "etcd: {version: latest}\n", "etcd.version", "not an etcd version"),
        (MINIMAL + "etcd: {quota: 8G}\n", "etcd.quota", "two ways"),
        (MINIMAL + "etcd: {quota: 1KiB}\n", "etcd.quota", "out of range"),
        (MINIMAL + "etcd: {data_dir: /var/lib}\n", "etcd.data_dir", "a system directory"),
        (MINIMAL + "etcd: {data_dir: /etc/etcd/data}\n", "etcd.data_dir", "must not contain each other"),
        (MINIMAL + "etcd: {data_dir: data}\n", "etcd.data_dir", "must be absolute"),
        (MINIMAL + "etcd: {data_dir: /a/../b}\n", "etcd.data_dir", "no directory named . or .."),
        (MINIMAL + "etcd: {data_dir: '/a b'}\n", "etcd.data_dir", "contain only letters"),
        (MINIMAL + "etcd: {auto_compaction: {retention: 1x}}\n", "etcd.auto_compaction.retention", "not a duration"),
        (MINIMAL + "etcd: {auto_compaction: {retention: 8}}\n", "etcd.auto_compaction.retention", "needs a unit"),
        (MINIMAL + "etcd: {auto_compaction: {mode: revision}}\n", "etcd.auto_compaction", "number of revisions"),
        (MINIMAL + "etcd: {release: {source: 'https://u:p@m/x'}}\n", "etcd.release.source", "without a password"),
        (MINIMAL + "etcd: {release: {source: 'ftp://m/x'}}\n", "etcd.release.source", "not a URL"),
        (MINIMAL + "etcd: {extra: {GOGC: 1}}\n", "etcd.extra.GOGC", "starts with ETCD_"),
        (MINIMAL + "etcd: {extra: {ETCD_NAME: x}}\n", "etcd.extra.ETCD_NAME", "managed by etcd-flows"),
        (
            MINIMAL + "etcd: {extra: {ETCD_FORCE_NEW_CLUSTER: true}}\n",
            "etcd.extra.ETCD_FORCE_NEW_CLUSTER",
            "managed by etcd-flows",
        ),
        (MINIMAL + "etcd: {extra: {ETCD_MY_TOKEN: 'env:X'}}\n", "etcd.extra.ETCD_MY_TOKEN", "looks like a secret"),
        (
            MINIMAL + "etcd: {version: 3.7.0, extra: {ETCD_EXPERIMENTAL_X: 1}}\n",
            "etcd.extra.ETCD_EXPERIMENTAL_X",
            "would not start",
        ),
        (cluster_text_with_hosts(*(f"name: m{i}, address: m{i}" for i in range(51))), "hosts", "more than 50 entries"),
        (MINIMAL + "pki: {ca_days: 30}\n", "pki", "longer than the CA's"),
        (
            MINIMAL + "snapshots: {stores: [{name: a, directory: /x}, {name: b, directory: /y/../x/}]}\n",
            "snapshots.stores[1]",
            "the same place as the store a",
        ),
        (
            MINIMAL + "snapshots: {stores: [{name: a, s3: {bucket: xyz}}, {name: b, s3: {bucket: xyz}}]}\n",
            "snapshots.stores[1]",
            "the same place as the store a",
        ),
        (MINIMAL + "pki: {extra_sans: [a_b]}\n", "pki.extra_sans[0]", "neither"),
        (cluster_text_with_hosts(FIRST_HOST, FIRST_HOST.replace("a,", "b,")), "hosts[1].address", "the same address"),
        (cluster_text_with_hosts(FIRST_HOST, "name: b, address: 010.0.0.1"), "hosts[1].address", "neither"),
        (cluster_text_with_hosts("name: -a, address: 10.0.0.1"), "hosts[0].name", "starts with"),
        (cluster_text_with_hosts("name: no, address: 10.0.0.1"), "hosts[0].name", "text was expected"),
        (cluster_text_with_hosts("name: a, address: 'fe80::1'"), "hosts[0].address", "link-local"),
        (cluster_text_with_hosts("name: a, address: 0.0.0.0"), "hosts[0].address", "cannot connect|others can connect"),
        (
            cluster_text_with_hosts(FIRST_HOST + ", listen_address: localhost"),
            "hosts[0].listen_address",
            "not an IP address",
        ),
        (cluster_text_with_hosts(FIRST_HOST + ", peer_port: 2379"), "hosts[0].peer_port", "used twice"),
        (cluster_text_with_hosts(FIRST_HOST + ", prefix: /srv/x"), "hosts[0].prefix", "below a prefix"),
        (cluster_text_with_hosts(FIRST_HOST, "name: b, address: 127.0.0.1"), "hosts[1].address", "loopback"),
        (
            cluster_text_with_hosts(FIRST_HOST, "name: b, address: 10.0.0.2, peer_address: 10.0.0.1"),
            "hosts[1].peer_address",
            "the same peer",
        ),
        (
            cluster_text_with_hosts(
                "name: a, address: 127.0.0.1, connection: local", "name: b, address: 127.0.0.2, connection: local"
            ),
            "hosts[1]",
            "the same machine",
        ),
        (
            cluster_text_with_hosts(FIRST_HOST, "name: b, address: 10.0.0.2, ssh: {address: 10.0.0.1}"),
            "hosts[1]",
            "the same ssh address",
        ),
        (
            cluster_text_with_hosts(
                "name: a, address: a, connection: local, service: supervisor, prefix: /a",
                "name: b, address: b, connection: local, service: supervisor, prefix: /b, client_port: 1, peer_port: 2",
            ),
            "hosts[1]",
            "port 2381 is used twice",
        ),
    ],
)
def test_an_invalid_file_is_refused_with_key_and_reason(text: str, key: str, words: str) -> None:
    problems = cluster_file_problems(text)
    assert any(problem.key.startswith(key) and re.search(words, problem.message) for problem in problems), problems


@pytest.mark.parametrize(
    "address",
    [
        "https://10.0.0.1",
        "10.0.0.1:2379",
        "'[fd00::1]'",
        "10.0.0.1/24",
        "10.0.0.300",
        "etcd_1.example.com",
        "bücher.example",
    ],
)
def test_an_invalid_address_gets_a_hint_on_the_format(address: str) -> None:
    (problem,) = cluster_file_problems(cluster_text_with_hosts(f"name: a, address: {address}"))
    assert "without http://, port, brackets or /24" in str(problem.hint)


@pytest.mark.parametrize(
    ("key", "hint"),
    [("adress", "did you mean `address`?"), ("user", "`user` belongs under"), ("zzz", "known here: name, address")],
)
def test_an_unknown_key_gets_a_hint(key: str, hint: str) -> None:
    (problem,) = cluster_file_problems(cluster_text_with_hosts(f"{FIRST_HOST}, {key}: 1"))
    assert hint in str(problem.hint)


@pytest.mark.parametrize(
    ("text", "key", "hint"),
    [
        ("monitoring: {prometheus: {prot: 1}}", "monitoring.prometheus.prot", "did you mean `port`?"),
        ("monitoring: {host: {machine: local, ssh: {usr: a}}}", "monitoring.host.ssh.usr", "did you mean `user`?"),
        ("monitoring: {prometheus: {release: {sorce: /x}}}", "monitoring.prometheus.release.sorce", "`source`"),
        ("ssh: {jump: {address: a, jump: {adress: b}}}", "ssh.jump.jump.adress", "did you mean `address`?"),
        ("restore: {before_stop: [{nmae: a}]}", "restore.before_stop[0].nmae", "did you mean `name`?"),
        ("monitoring: {prometheus: {machine: a}}", "monitoring.prometheus.machine", "`machine` belongs under"),
    ],
)
def test_an_unknown_key_in_a_nested_section_gets_a_hint(text: str, key: str, hint: str) -> None:
    problem_by_key = {problem.key: problem for problem in cluster_file_problems(f"{MINIMAL}{text}\n")}
    assert hint in str(problem_by_key[key].hint)


@pytest.mark.parametrize(
    ("members", "words"),
    [
        (2, "any single failure stops the cluster"),
        (4, "4 members tolerate the loss of 1, the same as 3, but every write waits for 3 members instead of 2"),
        (6, "tolerate the loss of 2, the same as 5"),
        (9, "every write waits for 5"),
    ],
)
def test_even_and_large_member_counts_cause_a_warning(members: int, words: str) -> None:
    loaded = parse_cluster_text(
        cluster_text_with_hosts(*(f"name: m{i}, address: 10.0.0.{i}" for i in range(1, members + 1)))
    )
    (warning,) = loaded.warnings
    assert words in warning.message
    assert (warning.severity, warning.line) == ("warning", 3)


@pytest.mark.parametrize("members", [1, 3, 5, 7])
def test_odd_member_counts_up_to_seven_cause_no_warning(members: int) -> None:
    assert not parse_cluster_text(
        cluster_text_with_hosts(*(f"name: m{i}, address: 10.0.0.{i}" for i in range(1, members + 1)))
    ).warnings


@pytest.mark.parametrize(
    ("rest", "key"),
    [
        ("etcd: {election_ms: 700}", "etcd.election_ms"),
        ("etcd: {quota: 16GiB}", "etcd.quota"),
        ("etcd: {existing: etcd.service, quota: 4GiB}", "etcd.quota"),
        ("etcd: {version: 3.6.4}", "etcd.version"),
        ("etcd: {version: 3.6.8}", "etcd.version"),
        ("etcd: {version: 3.5.22}", "etcd.version"),
        ("etcd: {version: 3.5.27}", "etcd.version"),
        ("etcd: {version: 3.7.0-rc.1}", "etcd.version"),
        ("etcd: {release: {source: 'http://mirror/etcd'}}", "etcd.release.source"),
        (
            "snapshots: {encryption: none, stores: [{name: a, s3: {bucket: etcd, storage_class: GLACIER}}]}",
            "snapshots.stores[0].s3.storage_class",
        ),
    ],
)
def test_risky_settings_are_warned_about(rest: str, key: str) -> None:
    (warning,) = parse_cluster_text(MINIMAL + rest + "\n").warnings
    assert (warning.severity, warning.key, warning.line) == ("warning", key, 6)


SECRET = "S3cr3t-hunter2"


@pytest.mark.parametrize(
    "rest",
    [
        f"ssh: {{password: {SECRET}}}",
        f"ssh: {{password: '{SECRET} {SECRET}'}}",
        f"ssh: {{password: *{SECRET}}}",
        f"ssh: {{password: !{SECRET}}}",
        f"ssh: {{password: '${{{SECRET}}}'}}",
        f"ssh: {{password: 'env:{SECRET}'}}",
        f"ssh: {{password: [{SECRET}]}}",
        f"ssh: {{password: {{{SECRET}: x}}}}",
        f"ssh: {{pasword: {SECRET}}}",
        f"ssh: {{passwort {SECRET}: x}}",
        f"ssh: {{user: 'x {SECRET}'}}",
        f"ssh: {{host_key: {SECRET}}}",
        f"ssh: {{port: {SECRET}}}",
        f"ssh: {{sudo: {SECRET}}}",
        f"ssh: {{jump: {{address: x, password: {SECRET}}}}}",
        f"pki: {{passphrase: {SECRET}}}",
        f"etcd: {{extra: {{ETCD_SOME_PASSWORD: {SECRET}}}}}",
        f"etcd: {{release: {{source: 'https://u:{SECRET}@mirror/'}}}}",
        f"etcd: {{quota: {SECRET}, version: {SECRET}, data_dir: {SECRET}}}",
        f"ssh:\n  password: {SECRET}\n broken: [",
        'ssh: {password: "${PW}"}',
        'ssh: {port: "${PW}", address: "${PW}/"}',
        f"ssh:\n  key: |\n    -----BEGIN OPENSSH PRIVATE KEY-----\n    {SECRET}\n    -----END OPENSSH PRIVATE KEY-----",
        f"# -----BEGIN PRIVATE KEY-----\n# {SECRET}",
    ],
)
def test_no_secret_is_accepted_or_repeated(rest: str) -> None:
    for problem in cluster_file_problems(f"{MINIMAL}{rest}\n", {"PW": SECRET}):
        assert SECRET not in str(problem)


def test_a_plain_secret_comes_with_advice() -> None:
    (problem,) = cluster_file_problems(f"{MINIMAL}ssh: {{password: {SECRET}}}\n")
    assert (problem.line, problem.key, problem.message) == (6, "ssh.password", "a secret in plain text")
    assert "env:NAME" in str(problem.hint)
    (problem,) = cluster_file_problems(f'{MINIMAL}ssh: {{password: "${{PW}}"}}\n', {"PW": SECRET})
    assert "looked up only when it is needed" in str(problem.hint)


def test_aliases_that_expand_to_too_many_values_are_refused() -> None:
    levels = "".join(f"x{i}: &x{i} [{', '.join([f'*x{i - 1}'] * 9)}]\n" for i in range(1, 9))
    problems = cluster_file_problems(f"{MINIMAL}x0: &x0 [1, 2]\n{levels}")
    assert any("counting what aliases repeat" in problem.message for problem in problems)
    merges = "a: &a {" + ", ".join(f"k{i}: 1" for i in range(2000)) + "}\nb: {<<: [" + ", ".join(["*a"] * 2000) + "]}\n"
    assert any("counting what aliases repeat" in problem.message for problem in cluster_file_problems(MINIMAL + merges))
