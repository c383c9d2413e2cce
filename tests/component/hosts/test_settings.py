"""The reader of a member's settings sees what real etcd logs at its start, however a setting is given."""

import json
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from tasks.base.config.cluster import Host
from tasks.base.config.hosts import ClientCertificate
from tasks.machines.etcd.client_port import open_client_port
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.errors import EtcdctlUnusable
from tasks.machines.etcd.etcdctl import etcdctl_function
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery, build_facts_script, parse_host_facts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.other_unit import OtherUnitHost
from tasks.machines.hosts.settings.joining import render_join_settings
from tasks.machines.hosts.settings.reader import Invocation, Word, is_setting_true, name_variable, read_settings
from tasks.machines.hosts.settings.sources import MemberSettings
from tasks.machines.ssh.shell import Shell
from tests.lab import releases
from tests.support.config import etcd_specs
from tests.support.existing_clusters.etcdadm import EtcdadmAuthority
from tests.support.ports import free_ports

CIPHERS = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"
TLS_KEYS = ("cert-file", "key-file", "trusted-ca-file", "client-cert-auth")
LISTS = ("cipher-suites", "log-outputs")
#: etcd logs these in one line, under the names of their flags.
LOGGED_AS_GIVEN = (
    *("name", "snapshot-count", "max-wals", "max-snapshots", "quota-backend-bytes", "force-new-cluster", "pre-vote"),
    *("listen-peer-urls", "listen-client-urls", "initial-advertise-peer-urls", "advertise-client-urls", "cors"),
    *("initial-cluster", "initial-cluster-token", "initial-cluster-state", "auto-compaction-mode"),
)


class Start(NamedTuple):
    arguments: list[str]
    variables: dict[str, str]
    config: str = ""


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory, ca = tmp_path_factory.mktemp("pki"), EtcdadmAuthority()
    (directory / "ca.crt").write_bytes(ca.cert)
    for name in ("server", "peer", "server-only", "etcdctl-etcd-client"):
        for suffix, pem in zip(("crt", "key"), ca.leaf(name, "db", "127.0.0.1"), strict=True):
            (directory / f"{name}.{suffix}").write_bytes(pem)
    return directory


@pytest.fixture
def flags(pki: Path) -> dict[str, Any]:
    """The settings of etcd's sample configuration that a single member can have, with other values than usual."""
    client, peer = (f"https://127.0.0.1:{port}" for port in free_ports(2))
    flags: dict[str, Any] = {"name": "db #1", "data-dir": "my data", "wal-dir": "log", "snapshot-count": 4096}
    flags |= {"heartbeat-interval": 20, "election-timeout": 120, "quota-backend-bytes": 8_000_000_000}
    flags |= {"listen-peer-urls": peer, "initial-advertise-peer-urls": peer, "initial-cluster": f"db #1={peer}"}
    flags |= {"listen-client-urls": client, "advertise-client-urls": client, "cors": "https://a.example:443"}
    flags |= {"max-snapshots": 8, "max-wals": 9, "initial-cluster-token": "8e9", "initial-cluster-state": "new"}
    flags |= {"strict-reconfig-check": False, "enable-pprof": True, "pre-vote": False, "force-new-cluster": True}
    flags |= {"self-signed-cert-validity": 2, "log-level": "debug", "logger": "zap", "log-outputs": "stderr,etcd.log"}
    flags |= {"auto-compaction-mode": "revision", "auto-compaction-retention": "7", "cipher-suites": CIPHERS}
    flags |= {"tls-min-version": "TLS1.2", "tls-max-version": "TLS1.3"}
    for prefix, name in (("", "server"), ("peer-", "peer")):
        values = (f"{pki}/{name}.crt", f"{pki}/{name}.key", f"{pki}/ca.crt", not prefix)
        flags |= {f"{prefix}{key}": value for key, value in zip(TLS_KEYS, values, strict=True)}
    return flags


def format_text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def build_document(flags: Mapping[str, Any]) -> dict[str, Any]:
    document = {key: value.split(",") if key in LISTS else value for key, value in flags.items()}
    for section, prefix in (("client", ""), ("peer", "peer-")):
        document[f"{section}-transport-security"] = {key: document.pop(prefix + key) for key in TLS_KEYS}
    return document


def write_yaml(flags: Mapping[str, Any], **style: Any) -> str:
    return str(yaml.safe_dump(build_document(flags), **style)).replace(": 8e9", ": '8e9'")


def spell_with_equals(flags: Mapping[str, Any]) -> Start:
    """The last flag of a name counts."""
    return Start(["--name=first", *(f"--{key}={format_text(value)}" for key, value in flags.items())], {})


def spell_with_spaces(flags: Mapping[str, Any]) -> Start:
    arguments = list[str]()
    for key, value in flags.items():
        arguments += (
            {True: [f"-{key}"], False: [f"-{key}=F"]}[value] if isinstance(value, bool) else [f"-{key}", str(value)]
        )
    return Start(arguments, {})


def spell_as_variables(flags: Mapping[str, Any]) -> Start:
    variables = {name_variable(key): str(value) for key, value in flags.items()}
    return Start([], variables | {"ETCD_QUOTA_BACKEND_BYTES": hex(flags["quota-backend-bytes"]), "ETCD_METRICS": ""})


def spell_as_block_yaml(flags: Mapping[str, Any]) -> Start:
    """The file is all that counts, and its flag comes before its variable."""
    variables = {"ETCD_CONFIG_FILE": "/nowhere", "ETCD_MAX_WALS": "1"}
    return Start(["--name", "unused", "--config-file", "etcd.yml"], variables, write_yaml(flags))


def spell_as_json(flags: Mapping[str, Any]) -> Start:
    return Start([], {"ETCD_CONFIG_FILE": "./etcd.yml"}, json.dumps(build_document(flags), indent="\t"))


def spell_as_odd_yaml(flags: Mapping[str, Any]) -> Start:
    """Go's types, a merge, a repeated key, another case, Windows' line ends, and keys that etcd ignores there."""
    odd_keys = ("force-new-cluster", "pre-vote", "quota-backend-bytes", "max-snapshots", "snapshot-count", "max-wals")
    usual = write_yaml({key: value for key, value in flags.items() if key not in odd_keys}, default_flow_style=None)
    odd = """Force-New-Cluster: y  # after a recovery
pre-vote: Off
quota-backend-bytes: 8e9
max-snapshots: 010
defaults: &defaults {snapshot-count: 0x1000}
<<: *defaults
max-wals: 1
max-wals:\t9
cert-file: /ignored
peer-cert-file: /ignored
heartbeat_interval: 1
discovery:
"""
    return Start(["--config-file=etcd.yml"], {}, f"---\n{usual}{odd}".replace("\n", "\r\n"))


SPELLINGS = (
    spell_with_equals,
    spell_with_spaces,
    spell_as_variables,
    spell_as_block_yaml,
    spell_as_json,
    spell_as_odd_yaml,
)


@contextmanager
def run_etcd(program: Path, start: Start, directory: Path) -> Iterator[tuple[int, dict[str, dict[str, Any]]]]:
    """Yield the process, and what it has logged until it serves, by message."""
    (directory / "etcd.yml").write_text(start.config)
    command, log = [str(program), *start.arguments], dict[str, dict[str, Any]]()
    with subprocess.Popen(command, env=start.variables, cwd=directory, stderr=subprocess.PIPE) as process:
        try:
            for line in process.stderr or ():
                entry = json.loads(line) if line.startswith(b"{") else {"msg": line.decode()}
                log[entry["msg"]] = entry
                if entry["msg"].startswith("serving client traffic"):
                    break
            else:
                pytest.fail(f"etcd has exited: {list(log.values())}")
            yield process.pid, log
        finally:
            process.kill()


def make_local_host(client_url: str, directory: Path, **changes: Any) -> Host:
    paths = replace(etcd_specs.make_paths(), data_dir=str(directory / "elsewhere"), record_dir=str(directory))
    ssh, port = etcd_specs.LOCAL.model_copy(update={"sudo": "none"}), int(client_url.split(":")[2])
    return etcd_specs.make_host(existing="db.service", paths=paths, ssh=ssh, client_port=port, **changes)


def make_host_with_client(client_url: str, directory: Path, programs: Path, client: Path | None) -> Host:
    """``client`` is the path of the configured certificate without its suffix; ca.crt is next to it."""
    files = client and ClientCertificate.model_construct(
        ca=client.with_name("ca.crt"), cert=client.with_suffix(".crt"), key=client.with_suffix(".key")
    )
    host = make_local_host(client_url, directory, address="127.0.0.1", client_certificate=files)
    return replace(host, paths=replace(host.paths, install_dir=str(programs)))


def define_unit(pid: int) -> str:
    """Return a shell function with which a unit seems to run a process; this machine may have no systemd."""
    properties = f"printf 'LoadState=loaded\\nMainPID={pid}\\n'"
    return f"systemctl() {{ case $* in *MainPID*--value*) echo {pid} ;; *MainPID*) {properties} ;; esac; }}\n"


def observe(pid: int, client_url: str, directory: Path) -> HostFacts:
    host = make_local_host(client_url, directory)
    query = FactQuery.for_host(host, user="root", stat=(), contents=())
    return parse_host_facts(query, Shell(host).run(define_unit(pid) + build_facts_script(query)).stdout)


def assert_as_logged(settings: Mapping[str, str], log: Mapping[str, Mapping[str, Any]], directory: Path) -> None:
    def get(flag: str) -> str:
        return settings[name_variable(flag)]

    server = log["starting an etcd server"]
    for flag in LOGGED_AS_GIVEN:
        logged = server.get(flag, server.get("quota-size-bytes"))
        seen = is_setting_true(get(flag)) if isinstance(logged, bool) else get(flag)
        assert format_text(seen) == (",".join(logged) if isinstance(logged, list) else format_text(logged)), flag
    for flag in ("data-dir", "wal-dir"):
        assert get(flag) == str(directory / server[flag])
    for flag in ("heartbeat-interval", "election-timeout"):
        assert f"{get(flag)}ms" == server[flag]
    assert f"{get('auto-compaction-retention')}ns" == server["auto-compaction-retention"]
    assert is_setting_true(get("enable-pprof")) == ("pprof is enabled" in log)
    assert (get("log-level") == "debug") == any(entry.get("level") == "debug" for entry in log.values())
    for prefix, side in (("", "client"), ("peer-", "peer")):
        tls = log[f"starting with {side} TLS"]
        cert, key, ca, requires_cert = (get(prefix + key) for key in TLS_KEYS)
        assert f"cert = {cert}, key = {key}, " in tls["tls-info"]
        assert f"trusted-ca = {ca}, client-cert-auth = {format_text(is_setting_true(requires_cert))}" in tls["tls-info"]
        assert get("cipher-suites").split(",") == tls["cipher-suites"]


@pytest.mark.parametrize("version", releases.VERSIONS)
@pytest.mark.parametrize("spell", SPELLINGS)
def test_the_settings_of_a_process_are_those_that_it_logs(
    spell: Callable[..., Start],
    version: str,
    flags: dict[str, Any],
    etcd_binaries: Callable[[str], Path],
    tmp_path: Path,
) -> None:
    with run_etcd(etcd_binaries(version) / "etcd", spell(flags), tmp_path) as (pid, log):
        settings = observe(pid, flags["listen-client-urls"], tmp_path).service.environ
    assert settings
    assert_as_logged(settings, log, tmp_path)
    assert (settings["ETCD_LOG_OUTPUTS"], (tmp_path / "etcd.log").exists()) == ("stderr,etcd.log", True)
    assert settings.keys() - {"ETCD_DEFAULTS"} == {name_variable(flag) for flag in flags}


@pytest.mark.parametrize("spell", SPELLINGS)
def test_a_member_joins_with_its_own_settings_for_all_but_its_data_and_its_log(
    spell: Callable[..., Start], flags: dict[str, Any], etcd_binaries: Callable[[], Path], tmp_path: Path
) -> None:
    start, peer_url = spell(flags), flags["listen-peer-urls"]
    variables = {name: Word(text) for name, text in start.variables.items()}
    invocation = Invocation(tuple(map(Word, start.arguments)), variables, str(tmp_path))
    settings = read_settings(invocation, {f"{tmp_path}/etcd.yml": start.config.encode()})
    assert not settings.problem
    host = etcd_specs.make_host("y", peer_address="127.0.0.1", peer_port=int(peer_url.split(":")[2]))
    state = {"ETCD_DATA_DIR": f"{tmp_path}/1", "ETCD_INITIAL_CLUSTER": f"y={peer_url}"}
    state |= {"ETCD_INITIAL_CLUSTER_TOKEN": "1e3", "ETCD_INITIAL_CLUSTER_STATE": "new"}
    join = render_join_settings(host, MemberSettings(next=settings), state)
    joining = Start(["--config-file=etcd.yml"] if join.config else [], parse_env_file(join.variables), join.config)
    with run_etcd(etcd_binaries() / "etcd", joining, tmp_path) as (_, log):
        assert_as_logged(settings.values | state | {"ETCD_NAME": "y", "ETCD_FORCE_NEW_CLUSTER": ""}, log, tmp_path)
    assert not (tmp_path / "etcd.log").exists()


@pytest.mark.parametrize(
    "start",
    [
        Start(["--name", "a"], {"ETCD_NAME": "hunter2"}),
        Start(["--force-new-cluster", "hunter2"], {}),
        Start(["--name"], {}),
        Start(["--config-file=etcd.yml"], {}, "name: 'hunter2\n"),
        Start(["--config-file=etcd.yml"], {}, "- hunter2\n"),
        Start(["--config-file=etcd.yml"], {}, "heartbeat-interval: '100'\n"),
        Start(["--config-file=etcd.yml"], {}, "listen-client-urls: [hunter2]\n"),
        Start(["--config-file=etcd.yml"], {}, "peer-transport-security: {auto-tls: 'true'}\n"),
        Start(["--config-file=etcd.yml"], {}, "log-outputs: stderr\n"),
    ],
    ids=[
        "flag and variable",
        "switch with a word",
        "no value",
        "no YAML",
        "no keys",
        "number",
        "text",
        "switch",
        "list",
    ],
)
def test_what_the_reader_calls_a_problem_makes_etcd_exit(
    start: Start, etcd_binaries: Callable[[], Path], tmp_path: Path
) -> None:
    (tmp_path / "etcd.yml").write_text(start.config)
    variables = {name: Word(text) for name, text in start.variables.items()}
    invocation = Invocation(tuple(map(Word, start.arguments)), variables, str(tmp_path))
    problem = read_settings(invocation, {f"{tmp_path}/etcd.yml": start.config.encode()}).problem
    assert problem
    assert "hunter2" not in problem
    command = [str(etcd_binaries() / "etcd"), *start.arguments]
    assert subprocess.run(command, env=start.variables, cwd=tmp_path, capture_output=True, timeout=60).returncode


@pytest.mark.parametrize(
    ("own", "more_flags", "is_configured", "code", "gets_key"),
    [
        ("server-only", {}, True, 0, True),
        ("server-only", {}, False, 126, False),
        ("server", {"client-cert-allowed-hostname": "db"}, True, 0, False),
    ],
)
def test_a_host_gets_the_configured_key_only_if_its_member_accepts_that(
    own: str, more_flags: dict[str, str], is_configured: bool, code: int, gets_key: bool,
    flags: dict[str, Any], pki: Path, etcd_binaries: Callable[[], Path], tmp_path: Path,
) -> None:  # fmt: skip
    flags |= {"cert-file": f"{pki}/{own}.crt", "key-file": f"{pki}/{own}.key", "log-level": "info", **more_flags}
    client = pki / "etcdctl-etcd-client" if is_configured else None
    host = make_host_with_client(flags["listen-client-urls"], tmp_path, etcd_binaries(), client)
    with run_etcd(etcd_binaries() / "etcd", spell_with_equals(flags), tmp_path) as (pid, _):
        script = f"{define_unit(pid)}{etcdctl_function(host, timeout=3 if code else 30)}run_etcdctl endpoint status"
        output = Shell(host).run(script, check=False)
    assert output.code == code, output.stderr
    assert ("PRIVATE KEY" in get_host_kind(host).prelude_script() + script) == gets_key


@pytest.mark.parametrize("own", ["server", "server-only"])
@pytest.mark.parametrize("fault", ["CA not loaded", "other key"])
def test_if_the_configured_certificate_fails_the_own_one_is_used_or_the_refusal_is_named(
    own: str, fault: str, flags: dict[str, Any], pki: Path, etcd_binaries: Callable[[], Path], tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """The CA's file gets a second CA while etcd runs, as in the middle of a rotation."""
    new_ca, ca_file, client = EtcdadmAuthority(), tmp_path / "ca.crt", tmp_path / "client"
    ca_file.write_bytes((pki / "ca.crt").read_bytes())
    certificate, key = new_ca.leaf("etcdctl-etcd-client", "db", "127.0.0.1")
    client.with_suffix(".crt").write_bytes(certificate)
    client.with_suffix(".key").write_bytes(new_ca.key if fault == "other key" else key)
    flags |= {"cert-file": f"{pki}/{own}.crt", "key-file": f"{pki}/{own}.key", "trusted-ca-file": str(ca_file)}
    host = make_host_with_client(flags["listen-client-urls"], tmp_path, etcd_binaries(), client)
    with run_etcd(etcd_binaries() / "etcd", spell_with_equals(flags | {"log-level": "info"}), tmp_path) as (pid, _):
        ca_file.write_bytes(ca_file.read_bytes() + new_ca.cert)
        prelude = OtherUnitHost.prelude_script
        monkeypatch.setattr(OtherUnitHost, "prelude_script", lambda kind: prelude(kind) + define_unit(pid))
        if own == "server":
            assert connect_member(host).count_keys() == 0
            with open_client_port(host) as http:
                assert http.get("/version").is_success
        else:
            with pytest.raises(EtcdctlUnusable, match="can't log in"):
                connect_member(host).status()
