import configparser
import shlex
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.errors import InputError
from tasks.machines.hosts.kinds.own_unit import render_etcd_unit
from tasks.machines.hosts.kinds.supervisor import render_supervisor_config
from tasks.machines.install.etcdctl_files import render_etcdctl_env, render_etcdctl_wrapper
from tests.support.config import etcd_specs as specs


def render_test_unit(**changes: str) -> dict[str, str]:
    member = specs.make_host(paths=replace(specs.make_paths(), **changes))
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string(render_etcd_unit(specs.make_cluster(member), member))
    return {**parser["Unit"], **parser["Service"]}


def test_the_unit_has_no_start_timeout_and_a_high_priority() -> None:
    settings = render_test_unit()
    assert settings["TimeoutStartSec"] == "infinity"
    assert settings["Type"] == "notify"
    assert settings["User"] == settings["Group"] == "etcd"
    assert (settings["Nice"], settings["IOSchedulingClass"], settings["IOSchedulingPriority"]) == (
        "-10",
        "best-effort",
        "0",
    )
    assert {"network-online.target", "time-sync.target"} <= set(settings["After"].split())
    assert settings["Conflicts"] == "etcd-member.service etcd2.service"


def test_only_the_data_dir_is_writable() -> None:
    settings = render_test_unit(data_dir="/srv/etcd data")
    assert settings["ProtectSystem"] == "strict"
    assert (settings["ReadWritePaths"], settings["RequiresMountsFor"]) == ('"-/srv/etcd data"', '"/srv/etcd data"')
    assert not [name for name, value in settings.items() if name.startswith("Exec") and value[0] in "+!"], "as root"


@pytest.mark.parametrize(
    ("data_dir", "tmp", "home"),
    [("/var/lib/etcd", "yes", "yes"), ("/var/tmp/etcd", "no", "yes"), ("/home/etcd/data", "yes", "no")],
)
def test_hardening_is_relaxed_for_data_in_home_or_tmp(data_dir: str, tmp: str, home: str) -> None:
    settings = render_test_unit(data_dir=data_dir)
    assert (settings["PrivateTmp"], settings["ProtectHome"]) == (tmp, home)


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="NOT RUN: there is no systemd-analyze here")
def test_systemd_analyze_accepts_the_unit(tmp_path: Path) -> None:
    member = specs.make_host(paths=replace(specs.make_paths(), install_dir="/bin", data_dir="/var/lib/etcd"))
    text = render_etcd_unit(specs.make_cluster(member, user="root"), member).replace(
        "ExecStart=/bin/etcd", "ExecStart=/bin/true"
    )
    file = tmp_path / "etcd.service"
    file.write_text(text)
    process = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(file)], capture_output=True, text=True, check=False
    )
    assert [line for line in process.stderr.splitlines() if "etcd.service" in line] == []


def test_supervisor_command_survives_odd_paths() -> None:
    member = specs.make_host(service="supervisor", paths=specs.make_paths("/tmp/it's 100% ours"))
    parser = configparser.RawConfigParser(inline_comment_prefixes=(";",))
    parser.read_string(render_supervisor_config(specs.make_cluster(member), member))
    words = shlex.split(parser["program:etcd"]["command"].replace("%%", "%"))
    assert words[:5] == ["/usr/bin/env", "-i", "PATH=/usr/bin:/bin", "/bin/sh", "-c"]
    assert shlex.split(words[5].rpartition("exec ")[2]) == ["/tmp/it's 100% ours/opt/bin/etcd"]


def test_supervisor_refuses_a_prefix_too_long_for_a_socket() -> None:
    member = specs.make_host(service="supervisor", paths=specs.make_paths("/tmp/" + "x" * 100))
    with pytest.raises(InputError, match="too long"):
        render_supervisor_config(specs.make_cluster(member), member)


def test_etcdctl_env_exports_what_etcdadm_exports() -> None:
    member = specs.make_host()
    assert "export ETCDCTL_API=3\n" in render_etcdctl_env(specs.make_cluster(member, version="3.5.35"), member)
    assert "ETCDCTL_API" not in render_etcdctl_env(specs.make_cluster(member), member)


@pytest.fixture
def call(tmp_path: Path) -> Callable[..., list[str]]:
    """Runs the wrapper around a program that prints its arguments."""
    places = replace(specs.make_paths(str(tmp_path)), install_dir=str(tmp_path / "bin dir"))
    member = specs.make_host(paths=places)
    wrapper = tmp_path / "etcdctl"
    wrapper.write_text(render_etcdctl_wrapper(specs.make_cluster(member), member))
    real = tmp_path / "bin dir" / "etcdctl"
    real.parent.mkdir()
    real.write_text('#!/bin/sh\nfor a; do echo "$a"; done; echo "api=${ETCDCTL_API-}"\n')
    real.chmod(0o755)
    Path(places.pki_dir).mkdir(parents=True)
    (Path(places.pki_dir) / "etcdctl-etcd-client.key").touch()

    def run(*args: str, **env: str) -> list[str]:
        process = subprocess.run(
            ["sh", str(wrapper), *args],
            capture_output=True,
            text=True,
            check=True,
            env={"PATH": "/usr/bin:/bin", **env},
        )
        return [line.replace(places.pki_dir, "PKI") for line in process.stdout.splitlines()]

    return run


TLS = ["--cacert=PKI/ca.crt", "--cert=PKI/etcdctl-etcd-client.crt", "--key=PKI/etcdctl-etcd-client.key"]
HERE = "--endpoints=https://127.0.0.1:2379"


def test_wrapper_adds_what_is_missing_and_nothing_else(call: Callable[..., list[str]]) -> None:
    assert call("get", "a b", "") == [*TLS, HERE, "get", "a b", "", "api="]
    assert call("--endpoints", "https://x:1", "get", "a") == [*TLS, "--endpoints", "https://x:1", "get", "a", "api="]
    assert call("--cacert=x", "get", "a") == [HERE, "--cacert=x", "get", "a", "api="]
    assert call("get", "a", ETCDCTL_ENDPOINTS="https://x:1") == [*TLS, "get", "a", "api="]
    assert call("get", "a", ETCDCTL_CERT="x", ETCDCTL_ENDPOINTS="y") == ["get", "a", "api="]
    assert call("put", "--", "--key", "v") == [*TLS, HERE, "put", "--", "--key", "v", "api="]
    assert call("version", ETCDCTL_API="3")[-1] == "api="
    assert call("version", ETCDCTL_API="2")[-1] == "api=2"
