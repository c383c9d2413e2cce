"""The settings of a member's next start, from its unit or its manifest, and how the member is reached with them."""

import subprocess
from collections.abc import Mapping

import pytest

from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.settings.client_choice import choose_client_certificate
from tasks.machines.hosts.settings.reader import Invocation, Word, read_settings
from tasks.machines.hosts.settings.sources import SOURCE_FUNCTIONS, MemberSettings, parse_member_settings
from tests.support.existing_clusters.etcdadm import EtcdadmAuthority
from tests.support.hosts.setting_sources import format_process_sources, format_source

UNIT, DROP_IN = "/lib/systemd/system/db.service", "/etc/systemd/system/db.service.d/a.conf"


def read_unit(argv: str, files: Mapping[str, str], *more_lines: str) -> MemberSettings:
    """systemd has loaded the command ``argv`` and the file /env; /etcd.yml is read as the member."""
    properties = f"FragmentPath={UNIT}\nEnvironmentFiles=/env (ignore_errors=yes)\n"
    properties += f"ExecStart={{ path={argv.split()[0]} ; argv[]={argv} ; ignore_errors=no\n"
    lines = [format_source("unit_properties", "db.service", properties), *more_lines]
    lines += [format_source("next_file" if path == "/etcd.yml" else "unit_file", path, files[path]) for path in files]
    return parse_member_settings(FactLines("\n".join(lines).encode()))


@pytest.mark.parametrize(
    ("argv", "files", "forcing_file"),
    [
        ("/etcd --force-new-cluster", {}, UNIT),
        ("/etcd --force-new-cluster=false", {}, ""),
        ("/etcd --name --force-new-cluster", {}, ""),
        ("/etcd $ARGS", {"/env": "ARGS='--name a -force-new-cluster'"}, "/env"),
        ("/etcd", {"/env": "ARGS=--force-new-cluster"}, ""),
        ("/etcd", {"/env": 'ETCD_FORCE_NEW_CLUSTER = "T"'}, "/env"),
        ("/etcd", {"/env": "ETCD_FORCE_NEW_CLUSTER=1\nETCD_FORCE_NEW_CLUSTER=0"}, ""),
        ("/etcd --config-file /etcd.yml", {"/etcd.yml": "{force-new-cluster: on}"}, "/etcd.yml"),
        ("/etcd", {"/env": "ETCD_CONFIG_FILE=etcd.yml", "/etcd.yml": "force-new-cluster:\n  true"}, "/etcd.yml"),
        ("/etcd --config-file /etcd.yml --force-new-cluster", {"/etcd.yml": "name: a"}, ""),
        ("/etcd", {DROP_IN: "[Service]\nExecStart=\nExecStart=/etcd \\\n# a\n  --force-new-cluster"}, DROP_IN),
        ("/etcd", {DROP_IN: '[Service]\nEnvironment=A=b "ETCD_FORCE_NEW_CLUSTER=true"'}, DROP_IN),
        ("/etcd", {DROP_IN: "[Unit]\nDescription=without --force-new-cluster"}, ""),
        ("/bin/flock /var/lib/etcd /bin/etcd --force-new-cluster", {}, UNIT),
        ("/bin/start-db --force-new-cluster", {}, UNIT),
        ("/bin/start-db -config-file /etcd.yml", {"/etcd.yml": '{\r\n\t"force-new-cluster":true\r\n}'}, "/etcd.yml"),
        ("/etcd --config-file=/etcd.yml", {"/etcd.yml": "a: &x no\nb: &x yes\nforce-new-cluster: *x"}, "/etcd.yml"),
        ("/etcd", {DROP_IN: "[Service]\nEnvironmentFile=/e/*.env", "/e/1.env": "ETCD_FORCE_NEW_CLUSTER=1"}, "/e/1.env"),
        (
            "/etcd",
            {DROP_IN: "[Service]\nEnvironment=ETCD_FORCE_NEW_CLUSTER=1\nUnsetEnvironment=ETCD_FORCE_NEW_CLUSTER"},
            "",
        ),
        ("/bin/ionice -c2 -n0 /bin/etcd --force-new-cluster", {}, UNIT),
    ],
)
def test_force_new_cluster_counts_exactly_where_etcd_gets_it(
    argv: str, files: dict[str, str], forcing_file: str
) -> None:
    assert read_unit(argv, files).find_forcing_file() == forcing_file


def test_the_words_of_a_command_are_as_in_the_unit_file_and_have_the_specifiers_of_systemd() -> None:
    written = """[Service]\nExecStart=/etcd --name %H --log-rotation-config-json '{"maxsize": 1}' --cors ${ORIGINS}"""
    argv = '/etcd --name db1 --log-rotation-config-json {"maxsize": 1} --cors ${ORIGINS}'
    member = read_unit(argv, {UNIT: written, "/env": "ORIGINS=a b"})
    assert member.next
    expected = {"ETCD_NAME": "db1", "ETCD_LOG_ROTATION_CONFIG_JSON": '{"maxsize": 1}', "ETCD_CORS": "a b"}
    assert member.next.values == expected


def test_etcd_is_found_in_the_command_of_a_shell() -> None:
    script = "cd /var/lib/etcd && GOMAXPROCS=$(nproc) ETCD_NAME=a exec /bin/etcd --max-wals $N -data-dir d 2>>/log # a"
    member = read_unit(f"/bin/bash -c {script}", {UNIT: f'[Service]\nExecStart=/bin/bash -c "{script}"', "/env": "N=3"})
    assert member.next
    assert member.start
    assert member.next.values == {"ETCD_NAME": "a", "ETCD_MAX_WALS": "3", "ETCD_DATA_DIR": "/var/lib/etcd/d"}
    assert (member.start.is_exact, member.next_problem) == (False, "")


@pytest.mark.parametrize(
    ("script", "shows_command"),
    [
        ("mkdir -p /var/lib/etcd && exec /bin/etcd --force-new-cluster", True),
        ("chown etcd /data; ionice -c2 etcd --force-new-cluster; echo ended", True),
        (". /etc/etcd/env; exec etcd --force-new-cluster", False),
        ("etcd --name=$UNKNOWN --force-new-cluster", False),
        ("etcd --name=${N:-a} --force-new-cluster", False),
        ("cd $UNKNOWN; etcd --force-new-cluster", False),
        ("env -u N etcd --force-new-cluster", False),
        ("etcd --advertise-client-urls=http://$(hostname -i):2379 --force-new-cluster", False),
    ],
)
def test_what_only_a_shell_can_complete_is_unknown_but_for_force_new_cluster(script: str, shows_command: bool) -> None:
    member = read_unit(f"/bin/sh -c {script}", {UNIT: f'[Service]\nExecStart=/bin/sh -c "{script}"', "/env": "N=b"})
    assert member.start
    assert (member.start.shows_command, member.find_forcing_file(), member.next_problem) == (shows_command, UNIT, "")


def test_a_script_is_expected_to_start_etcd_as_it_has_before() -> None:
    member = read_unit("/bin/start-db", {}, *format_process_sources([], ["--force-new-cluster"]))
    assert "script" in member.find_forcing_file()


def test_a_manifest_gives_flags_variables_and_the_user() -> None:
    manifest = """{metadata: {name: etcd}, spec: {securityContext: {runAsUser: 7}, containers: [{
      command: [etcd], args: [--name, $(NODE), --force-new-cluster],
      env: [{name: NODE, value: cp-1}, {name: ETCD_MAX_WALS, value: '3'}, {name: IP, valueFrom: {}}]}]}}"""
    member = parse_member_settings(FactLines(format_source("pod_manifest", "/etcd.yaml", manifest).encode()))
    assert member.next
    assert member.next.values == {"ETCD_NAME": "cp-1", "ETCD_MAX_WALS": "3", "ETCD_FORCE_NEW_CLUSTER": "true"}
    assert (member.pod_user, member.find_forcing_file()) == (7, "/etcd.yaml")


def test_secrets_are_not_among_the_settings_that_are_shown() -> None:
    variables = "ETCD_ROOT_PASSWORD=hunter2\nETCDCTL_USER=a:hunter2\nETCD_AUTH_TOKEN=jwt,priv-key=/key"
    member = read_unit("/etcd --discovery-password hunter2", {"/env": variables})
    assert member.next
    assert member.next.values == {"ETCD_AUTH_TOKEN": "jwt,priv-key=/key"}
    assert "hunter2" not in repr(member)


def test_aliases_in_a_configuration_file_do_not_fill_the_memory() -> None:
    lines = ["m0: &m0 {name: a}", "l0: &l0 [a]"]
    for level in range(1, 40):
        lines += [f"m{level}: &m{level} {{<<: [*m{level - 1}, *m{level - 1}]}}"]
        lines += [f"l{level}: &l{level} [*l{level - 1}, *l{level - 1}]"]
    member = read_unit("/etcd --config-file /etcd.yml", {"/etcd.yml": "\n".join([*lines, "<<: *m39"])})
    assert member.next
    assert member.next.values["ETCD_NAME"] == "a"


@pytest.fixture(scope="module")
def certificates() -> dict[str, bytes]:
    ca, other_ca = EtcdadmAuthority(), EtcdadmAuthority()
    own = {name: ca.leaf(name, "a", "10.0.0.1")[0] for name in ("server", "server-only", "etcdctl-etcd-client")}
    return own | {"ca": ca.cert, "foreign": other_ca.leaf("server", "a", "10.0.0.1")[0], "": b""}


@pytest.mark.parametrize(
    ("ca", "own", "configured", "uses_configured", "doubt"),
    [
        ("ca", "server", "etcdctl-etcd-client", True, ""),
        ("ca", "server-only", "etcdctl-etcd-client", True, ""),
        ("ca", "foreign", "etcdctl-etcd-client", True, ""),
        ("ca", "server", "foreign", False, ""),
        ("ca", "server", "", False, ""),
        ("", "server-only", "etcdctl-etcd-client", False, ""),
        ("ca", "server-only", "", False, "/own is not for clients (clientAuth), and client_certificate is not set"),
        ("ca", "server-only", "foreign", False, "client_certificate is not from the CA for clients, /ca"),
    ],
)
def test_the_certificate_for_the_login_is_one_that_the_member_accepts(
    certificates: dict[str, bytes], ca: str, own: str, configured: str, uses_configured: bool, doubt: str
) -> None:
    variables = {"ETCD_CERT_FILE": Word("/own"), "ETCD_TRUSTED_CA_FILE": Word(ca and "/ca")}
    files = {"/ca": certificates[ca], "/own": certificates[own]}
    choice = choose_client_certificate(read_settings(Invocation((), variables), {}), files, certificates[configured])
    assert (choice.uses_configured, bool(choice.doubt)) == (uses_configured, bool(doubt))
    assert doubt in choice.doubt


@pytest.mark.parametrize(
    ("client_url", "peer_url", "expected"),
    [
        ("http://0.0.0.0:2379", "http://db2:2380", ("http://db2:2379",)),
        ("https://[::]:2379", "https://[fd00::2]:2380", ("https://[fd00::2]:2379",)),
        ("http://0.0.0.0:2379", "http://0.0.0.0:2380", ()),
        ("http://0.0.0.0:2379", "http://localhost:2380", ()),
        ("http://10.0.0.2:2379", "http://db2:2380", ("http://10.0.0.2:2379",)),
    ],
)
def test_the_address_for_all_addresses_is_never_a_way_to_a_member(
    client_url: str, peer_url: str, expected: tuple[str, ...]
) -> None:
    assert MemberListEntry("a", "db", (peer_url,), (client_url,), learner=False).dialable_client_urls == expected


def test_a_process_that_ends_while_its_settings_are_read_does_not_end_the_script() -> None:
    ends_meanwhile = 'readlink() { kill "$pid"; while [ -e "/proc/$pid" ]; do sleep 0.01; done; }\n'
    with subprocess.Popen(["sleep", "60"]) as member:
        script = f'{SOURCE_FUNCTIONS}pid={member.pid}\n{ends_meanwhile}print_process_sources "$pid"; echo continued'
        with subprocess.Popen(["sh", "-euc", script], stdout=subprocess.PIPE) as shell:
            member.wait()
            assert shell.communicate()[0] == b"continued\n"
