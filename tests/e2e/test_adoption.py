"""Clusters of other tools are adopted while clients write, and get their previous setup back with the current data."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

from tasks.etcd.versions import NEWEST
from tests import etcdadm, other_units
from tests.e2e.conftest import MakeProduct
from tests.e2e.product import (
    KILLED,
    Product,
    assert_healthy,
    assert_settled,
    etcdctl,
    footprint,
    leftovers,
    lose_data,
    main_pid,
)
from tests.e2e.test_existing import Theirs
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab

Binaries = Callable[[str], Path]
VERSION, SURE = NEWEST["3.5"], ("--confirm", "prod-a")
LAYOUTS = {"kubespray": other_units.KUBESPRAY, "Debian": other_units.DEBIAN, "by hand": other_units.BY_HAND}
CLIENT = "[Unit]\nRequires={unit}\nAfter={unit}\n[Service]\nExecStart=/bin/sleep infinity\n"
WRITER = """
cat >/root/writer.sh <<'SH'
echo $$ >/root/writer.pid
n=0
while [ -e /root/write ]; do
  n=$((n + 1))
  if ETCDCTL --command-timeout=2s put written/$n $n >/dev/null 2>&1; then
    echo "$n $(date +%s%3N)" >>/root/acknowledged
  fi
  sleep 0.1
done
SH
touch /root/write; rm -f /root/acknowledged /root/writer.pid
setsid sh /root/writer.sh >/dev/null 2>&1 </dev/null &
"""


def etcdadm_cluster(hosts: list[LabHost], programs: Path) -> etcdadm.Authority:
    """``etcdadm init`` on the first host, ``etcdadm join`` on the others, one after the other."""
    ca = etcdadm.Authority()
    there: list[tuple[str, str]] = []
    for host in hosts:
        there.append((host.name, host.address))
        token = "3f2a9c01" if len(there) == 1 else None
        for path, (content, mode) in etcdadm.files(ca, host.name, host.address, there, token).items():
            host.write(path, content.decode(), mode)
        for name in ("etcd", "etcdctl"):
            shutil.copy(programs / name, host.root / "opt/bin" / name)
        if len(there) > 1:
            add = f"{etcdadm.WRAPPER} member add {host.name} --peer-urls=https://{host.address}:2380"
            hosts[0].exec(f"for n in 1 2 3 4; do {add} && exit; sleep 2; done; {add}")  # etcdadm tries five times too
        host.exec("systemctl daemon-reload && systemctl enable --now etcd")
    return ca


@dataclass
class Adoption:
    """A cluster of another tool, and an operator who wants full control of it."""

    theirs: Theirs
    ca: etcdadm.Authority
    unit: str

    @classmethod
    def of(cls, tool: str, product: Product, hosts: list[LabHost], programs: Path) -> Adoption:
        """Set up the cluster, and let ``init`` describe it."""
        if layout := LAYOUTS.get(tool):
            ca = other_units.cluster(layout, hosts, programs)
            return cls(Theirs.found(product, hosts, layout.ctl, *layout.setup), ca, layout.unit)
        ca, ctl = etcdadm_cluster(hosts, programs), f"{etcdadm.WRAPPER} --endpoints=https://{{address}}:2379"
        return cls(Theirs.found(product, hosts, ctl, "/etc/etcd", etcdadm.UNIT_FILE, "/opt/bin"), ca, "etcd.service")

    @property
    def product(self) -> Product:
        return self.theirs.product

    @property
    def hosts(self) -> list[LabHost]:
        return self.theirs.hosts

    def set(self, section: str = "etcd", **keys: object) -> None:
        """Change the cluster file; None removes a key."""
        content = yaml.safe_load(self.product.file.read_text())
        content[section] = {key: one for key, one in (content.get(section, {}) | keys).items() if one is not None}
        self.product.write(content)

    def prepare(self) -> None:
        """Do what the refusals of the plan say."""
        self.set(existing=None)
        for refused in self.product.run("adopt-cluster", "--plan").errors:
            if added := re.fullmatch(r"add them.*?: (.*)", refused["remedy"]):
                for section, keys in yaml.safe_load(f"{{{added[1]}}}").items():
                    self.set(section, **keys)
            else:
                (copy,) = re.findall(r"from a host to (\S+)/ca.crt", refused["remedy"])
                Path(copy).mkdir(0o700, parents=True, exist_ok=True)
                Path(copy, "ca.crt").write_bytes(self.ca.cert)
                Path(copy, "ca.key").touch(0o600)
                Path(copy, "ca.key").write_bytes(self.ca.key)

    def members(self) -> str:
        """Ids, names and addresses."""
        return self.theirs.etcdctl(self.hosts[0], "member list")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """A client with a certificate of theirs writes to all members; no acknowledged write may be lost."""
        host = self.hosts[0]
        everywhere = ":2379,https://".join(one.address for one in self.hosts)
        host.exec(WRITER.replace("ETCDCTL", self.theirs.ctl.format(name=host.name, address=everywhere)))
        yield
        host.exec("rm /root/write; while kill -0 $(cat /root/writer.pid) 2>/dev/null; do sleep 0.1; done")
        rows = [line.split() for line in host.read("/root/acknowledged").splitlines()]
        written = set(self.theirs.etcdctl(self.hosts[-1], "get written/ --prefix --keys-only").split())
        assert len(rows) > 10, "the writer hardly wrote"
        assert {f"written/{number}" for number, _ in rows} <= written
        stall = max(int(b) - int(a) for (_, a), (_, b) in pairwise(rows))
        print(f"{len(rows)} writes were acknowledged, the longest stall was {stall} ms")

    def assert_ours(self) -> None:
        """Nothing distinguishes it from a cluster that etcd-flows has built."""
        assert_healthy(self.hosts)
        assert self.product.bootstrap("--plan").json["plan"]["empty"]
        assert self.product.must("adopt-cluster", "--plan").json["plan"]["empty"]
        for host in self.hosts:
            assert host.exec("stat -c %U /proc/$(pidof etcd); systemctl is-enabled etcd").split() == ["etcd", "enabled"]

    def assert_theirs(self) -> None:
        """Their unit runs with their files; with `existing` in the cluster file, nothing is left to do."""
        for host in self.hosts:
            self.theirs.wait(host)
            assert host.exec(f"systemctl is-enabled {self.unit}").strip() == "enabled"
            assert main_pid_of(host, self.unit) == host.exec("pidof etcd").strip()
            assert not host.exec(
                "grep -rls 'Written by etcd-flows' /etc /usr/local; ls -d /var/lib/etcd-flows/p*s/ || :"
            )
        self.set(existing=self.unit)
        self.theirs.assert_as_before()
        self.set(existing=None)


def main_pid_of(host: LabHost, unit: str) -> str:
    return host.exec(f"systemctl show {unit} -p MainPID --value").strip()


def untouched(host: LabHost) -> tuple[list[str], tuple[str, str]]:
    """What a plan must not change. etcd writes to its data when it is asked for alarms: that goes through raft."""
    return [line for line in footprint(host).splitlines() if "/member/" not in line], main_pid(host)


@pytest.mark.parametrize(
    "tool", ["etcdadm", *(pytest.param(name, marks=pytest.mark.extended) for name in LAYOUTS)]
)  # etcdadm's files are where ours are, so it has the most to put back
def test_there_and_back(tool: str, lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries) -> None:
    one = Adoption.of(tool, make_product(), lab.fresh(3), etcd_binaries(VERSION))
    members = one.members()
    for host in one.hosts:
        host.write("/etc/systemd/system/client.service", CLIENT.format(unit=one.unit))
        host.exec("systemctl start client")
    (refused,) = one.product.run("adopt-cluster", "--plan").errors
    assert "remove `existing`" in refused["remedy"]
    one.prepare()
    assert "adopt-cluster" in one.product.run("bootstrap-cluster").errors[0]["remedy"]
    with one.writing():
        one.product.must("adopt-cluster", *SURE)
    assert one.members() == members
    one.assert_ours()
    for host in one.hosts:
        host.exec("systemctl is-active client && systemctl restart client")
    etcdctl(one.hosts[0], "put kept ours")
    one.product.must("destroy-cluster", *SURE)
    assert f"set `existing: {one.unit}`" in one.product.run("check-cluster").json["headline"]
    assert [host.exec("systemctl is-active client") for host in one.hosts] == ["active\n"] * 3
    one.assert_theirs()
    assert (one.members(), one.theirs.value("kept")) == (members, ["ours"] * 3)


@pytest.mark.extended  # each of these flows has its own tests
def test_an_adopted_cluster_is_like_our_own(lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries) -> None:
    """It was restored before, too. The previous setup gets the newest data, and only if it can open that."""
    one = Adoption.of("by hand", make_product(), lab.fresh(3), etcd_binaries(VERSION))
    product, first = one.product, one.hosts[0]
    product.must("snapshot-backup")
    product.must("disaster-restore", "--snapshot", "latest", *SURE)
    one.prepare()
    product.must("adopt-cluster", *SURE)
    one.set(existing=one.unit)
    assert "remove `existing`" in product.run("check-cluster").json["headline"]
    one.set(existing=None)
    product.must("renew-certificates", "--all")
    product.must("replace-member", "etcd-02", *SURE)
    assert one.hosts[1].exec(f"systemctl is-active {one.unit}") == "active\n"
    product.must("snapshot-backup")
    product.must("disaster-restore", "--snapshot", "latest", *SURE)
    first.power_cut()
    first.boot()
    one.theirs.wait(first)
    assert_settled(first)
    one.set(version=NEWEST["3.6"])
    product.must("upgrade-cluster")
    (refused,) = product.run("destroy-cluster", *SURE).errors
    assert f'set `version: "{VERSION}"`' in refused["remedy"], refused
    one.set(version=VERSION)
    product.must("upgrade-cluster", "--downgrade")
    etcdctl(first, "put kept newest")
    first.exec("mv /srv/bin/etcd /root/")
    (refused,) = product.run("destroy-cluster", *SURE).errors
    assert "would not start without /srv/bin/etcd" in refused["message"], refused
    assert_healthy(one.hosts)
    first.exec("mv /root/etcd /srv/bin/")
    product.must("destroy-cluster", *SURE)
    one.assert_theirs()
    assert one.theirs.value("kept") == ["newest"] * 3


@pytest.mark.extended  # like the rollback of a changed setting
def test_a_member_that_does_not_start_gets_its_setup_back(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    one = Adoption.of("Debian", make_product(), lab.fresh(3), etcd_binaries(VERSION))
    one.prepare()
    before = [untouched(host) for host in one.hosts]
    one.set(extra={"ETCD_MAX_TXN_OPS": "many"})
    one.product.must("adopt-cluster", "--plan")
    assert [untouched(host) for host in one.hosts] == before
    with one.writing():
        (failed,) = one.product.run("adopt-cluster", *SURE).errors
    assert "has its previous settings again and is healthy" in failed["state"], failed
    one.set(extra=None)
    assert [command.split()[1] for command in one.product.follow_advice()] == ["adopt-cluster"]
    one.assert_ours()
    one.product.must("destroy-cluster", "--delete-data", *SURE)
    for host in one.hosts:
        assert host.exec_result("pidof etcd || systemctl is-enabled etcd || ls /var/lib/etcd/*").returncode != 0
        assert not leftovers(host)


@pytest.mark.extended  # like the other interruptions
def test_a_quorum_that_is_lost_in_the_middle_is_restored_in_the_previous_setup(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    one = Adoption.of("kubespray", make_product(), lab.fresh(3), etcd_binaries(VERSION))
    one.prepare()
    assert one.product.run("adopt-cluster", *SURE, program=(*KILLED, "done/etcd-02/restart")).code < 0
    one.theirs.wait(one.hosts[1])
    etcdctl(one.hosts[0], "put kept newest")
    for host in one.hosts[1:]:
        lose_data(host)
    command = one.product.run("check-cluster").json["command"]
    assert {refused["command"] for refused in one.product.run("adopt-cluster", *SURE).errors} == {command}
    assert one.product.type(command).code == 0
    one.set(existing=one.unit)
    one.product.follow_advice()
    assert one.theirs.value("kept") == ["newest"] * 3
