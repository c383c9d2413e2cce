"""Certificates that no other member accepts: check-cluster reports them, and the command that it prints fixes them."""

import os
import shlex
import signal
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.host_specs import host_cert_specs
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


def expire_certificates(members: LoopbackCluster) -> tuple[str, ...]:
    """Give all members certificates that have just expired."""
    cluster = members.cluster
    authority = load_ca(cluster.pki)
    assert authority
    for host in cluster.hosts:
        for leaf in host_cert_specs(host, cluster)[:2]:
            issued = authority.issue(replace(leaf, days=0), datetime.now(UTC))
            for suffix, pem in (("crt", issued.cert_pem), ("key", issued.key_pem)):
                (Path(host.paths.pki_dir) / f"{leaf.name}.{suffix}").write_bytes(pem)
    return NAMES


def swap_certificates(members: LoopbackCluster) -> tuple[str, ...]:
    """Give each member the certificates of another one.

    One that kept its own would accept the others: on loopback, all connect from 127.0.0.1, which each certificate has.
    """
    directories = [Path(host.paths.pki_dir) for host in members.cluster.hosts]
    for name in ("server.crt", "server.key", "peer.crt", "peer.key"):
        contents = [(directory / name).read_bytes() for directory in directories]
        for index, directory in enumerate(directories):
            (directory / name).write_bytes(contents[index - 1])
    return NAMES


@pytest.mark.extended  # it needs a cluster of its own
@pytest.mark.parametrize(
    ("break_certificates", "headline", "finding"),
    [
        (expire_certificates, "have expired", "expired on "),
        (swap_certificates, "are for other hosts", "is not valid for 127."),
    ],
)
def test_unusable_certificates_are_reported_and_the_advice_repairs_them(
    members: LoopbackCluster,
    break_certificates: Callable[[LoopbackCluster], tuple[str, ...]],
    headline: str,
    finding: str,
) -> None:
    broken_members = break_certificates(members)
    before = set(members.pids().values())
    for pid in before:  # they keep existing connections
        os.kill(pid, signal.SIGKILL)
    wait_until("they run again", lambda: len(set(members.pids().values()) - before - {0}) == len(NAMES), 60)
    report = members.run("check-cluster", code=1)
    assert report["headline"].startswith(f"QUORUM LOST: The certificates on {', '.join(broken_members)} {headline}")
    errors = [error for error in report["findings"] if error["check"] == "certificates" and error["level"] == "error"]
    assert {error["host"] for error in errors} == set(broken_members)
    assert all(finding in error["text"] for error in errors), errors
    verb, _, *words = shlex.split(report["command"])[1:]
    members.run(verb, *words)
    members.check_members()
