"""Detecting whether two hosts are the same machine."""

from dataclasses import replace

from tasks.machines.install.identity import same_machine_errors
from tests.support.config import etcd_specs as specs
from tests.support.hosts.simulation import bare_host_facts

CLUSTER = specs.make_cluster()


def test_hosts_are_one_machine_only_if_they_share_the_running_system() -> None:
    """Clones share the machine-id, containers of one kernel the boot id; demo members share all but their files."""

    def collide(*boots: str, cluster: object = CLUSTER) -> list[str | None]:
        hosts = zip(CLUSTER.hosts, boots, strict=True)
        facts = {host.name: replace(bare_host_facts(CLUSTER, host), boot=boot) for host, boot in hosts}
        return [refusal.host for refusal in same_machine_errors(cluster, facts)]  # type: ignore[arg-type]

    assert collide("a pid:[1]", "b pid:[1]", "a pid:[1]") == ["etcd-03"]
    assert collide("a pid:[1]", "a pid:[2]", "a pid:[3]") == []
    assert collide("", "", "") == [], "unknown is not equal"
    demo = [replace(host, service="supervisor", paths=specs.make_paths(f"/demo/{host.name}")) for host in CLUSTER.hosts]
    assert collide("a", "a", "a", cluster=replace(CLUSTER, hosts=tuple(demo))) == []
