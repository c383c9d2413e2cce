"""Clusters of other tools on lab hosts, and what must be true before and after adopt-cluster."""

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import yaml

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import ClusterCli, assert_healthy
from tests.support.existing_clusters import etcdadm, other_units
from tests.support.existing_clusters.external_cluster import ExternalCluster

Binaries = Callable[[str], Path]


VERSION, CONFIRM = NEWEST_ETCD_VERSIONS["3.5"], ("--confirm", "prod-a")


LAYOUTS = {"kubespray": other_units.KUBESPRAY, "Debian": other_units.DEBIAN, "by hand": other_units.BY_HAND}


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


def create_etcdadm_cluster(hosts: list[LabHost], programs: Path) -> etcdadm.EtcdadmAuthority:
    """Set up a cluster as ``etcdadm init`` on the first host and ``etcdadm join`` on the others do."""
    ca = etcdadm.EtcdadmAuthority()
    initial_members: list[tuple[str, str]] = []
    for host in hosts:
        initial_members.append((host.name, host.address))
        token = "3f2a9c01" if len(initial_members) == 1 else None
        for path, (content, mode) in etcdadm.etcdadm_files(ca, host.name, host.address, initial_members, token).items():
            host.write(path, content.decode(), mode)
        for name in ("etcd", "etcdctl"):
            shutil.copy(programs / name, host.root / "opt/bin" / name)
        if len(initial_members) > 1:
            add = f"{etcdadm.WRAPPER} member add {host.name} --peer-urls=https://{host.address}:2380"
            hosts[0].exec(f"for n in 1 2 3 4; do {add} && exit; sleep 2; done; {add}")  # etcdadm tries five times too
        host.exec("systemctl daemon-reload && systemctl enable --now etcd")
    return ca


@dataclass
class AdoptableCluster:
    """A cluster that another tool has set up, and that the operator wants to adopt."""

    external: ExternalCluster
    ca: etcdadm.EtcdadmAuthority
    unit: str

    @classmethod
    def create(cls, tool: str, product: ClusterCli, hosts: list[LabHost], programs: Path) -> AdoptableCluster:
        """Set up the cluster, and have ``init`` write its cluster file."""
        if layout := LAYOUTS.get(tool):
            ca = other_units.install_cluster(layout, hosts, programs)
            return cls(ExternalCluster.discover(product, hosts, layout.etcdctl_command, *layout.setup), ca, layout.unit)
        ca, ctl = create_etcdadm_cluster(hosts, programs), f"{etcdadm.WRAPPER} --endpoints=https://{{address}}:2379"
        return cls(
            ExternalCluster.discover(product, hosts, ctl, "/etc/etcd", etcdadm.UNIT_FILE, "/opt/bin"),
            ca,
            "etcd.service",
        )

    @property
    def product(self) -> ClusterCli:
        return self.external.product

    @property
    def hosts(self) -> list[LabHost]:
        return self.external.hosts

    def update_cluster_file(self, section: str = "etcd", **keys: object) -> None:
        """Change the cluster file; None removes a key."""
        content = yaml.safe_load(self.product.file.read_text())
        content[section] = {key: value for key, value in (content.get(section, {}) | keys).items() if value is not None}
        self.product.write(content)

    def prepare(self) -> None:
        """Apply the remedies of the refusals of ``adopt-cluster --plan``."""
        self.update_cluster_file(existing=None)
        extra_sans = set[str]()
        for refusal in self.product.run("adopt-cluster", "--plan").errors:
            if names_to_add := re.fullmatch(r"add them.*?: (.*)", refusal["remedy"]):
                for section, keys in yaml.safe_load(f"{{{names_to_add[1]}}}").items():
                    if "extra_sans" in keys:  # each host may have a name of its own
                        extra_sans.update(keys["extra_sans"])
                        keys["extra_sans"] = sorted(extra_sans)
                    self.update_cluster_file(section, **keys)
            else:
                (copy,) = re.findall(r"from a host to (\S+)/ca.crt", refusal["remedy"])
                Path(copy).mkdir(0o700, parents=True, exist_ok=True)
                Path(copy, "ca.crt").write_bytes(self.ca.cert)
                Path(copy, "ca.key").touch(0o600)
                Path(copy, "ca.key").write_bytes(self.ca.key)

    def members(self) -> str:
        """Return the member list, as etcdctl prints it."""
        return self.external.etcdctl(self.hosts[0], "member list")

    @contextmanager
    def background_writes(self) -> Iterator[None]:
        """Write to all members during the block; then assert that no acknowledged write was lost."""
        host = self.hosts[0]
        everywhere = ":2379,https://".join(member.address for member in self.hosts)
        host.exec(WRITER.replace("ETCDCTL", self.external.etcdctl_command.format(name=host.name, address=everywhere)))
        yield
        host.exec("rm /root/write; while kill -0 $(cat /root/writer.pid) 2>/dev/null; do sleep 0.1; done")
        rows = [line.split() for line in host.read("/root/acknowledged").splitlines()]
        stored_keys = set(self.external.etcdctl(self.hosts[-1], "get written/ --prefix --keys-only").split())
        assert len(rows) > 10, "the writer hardly wrote"
        assert {f"written/{number}" for number, _ in rows} <= stored_keys
        stall = max(int(b) - int(a) for (_, a), (_, b) in pairwise(rows))
        print(f"{len(rows)} writes were acknowledged, the longest stall was {stall} ms")

    def assert_adopted(self) -> None:
        """Assert that the cluster looks like one that etcd-flows has built."""
        assert_healthy(self.hosts)
        assert self.product.bootstrap("--plan").json["plan"]["empty"]
        assert self.product.run_ok("adopt-cluster", "--plan").json["plan"]["empty"]
        for host in self.hosts:
            assert host.exec("stat -c %U /proc/$(pidof etcd); systemctl is-enabled etcd").split() == ["etcd", "enabled"]

    def assert_not_adopted(self) -> None:
        """Assert that the previous unit runs with its own files, and that nothing of etcd-flows is left."""
        for host in self.hosts:
            self.external.wait(host)
            assert host.exec(f"systemctl is-enabled {self.unit}").strip() == "enabled"
            assert unit_main_pid(host, self.unit) == host.exec("pidof etcd").strip()
            assert not host.exec(
                "grep -rls 'Written by etcd-flows' /etc /usr/local; ls -d /var/lib/etcd-flows/p*s/ || :"
            )
        self.update_cluster_file(existing=self.unit)
        self.external.assert_unchanged()
        self.update_cluster_file(existing=None)


def unit_main_pid(host: LabHost, unit: str) -> str:
    """Return the id of a unit's main process."""
    return host.exec(f"systemctl show {unit} -p MainPID --value").strip()
