"""A typical plan of each flow, from its real planning function. Tests pin their phases, and docs/flows/ draws them.

The docstring of each example is the caption of its diagram.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from flows.bootstrap_cluster import plan_bootstrap
from flows.bootstrap_from_snapshot import plan_bootstrap_from_snapshot
from flows.declarations.clusters import MaintainCluster
from flows.destroy_cluster import plan_destroy
from flows.disaster_restore import plan_restore
from flows.maintain_cluster import plan_maintenance
from flows.prune_data_dirs import plan_pruning
from flows.remove_member import plan_removal
from flows.renew_certificates import plan_renewal
from flows.restore_keys import plan_key_restore
from flows.rotate_ca import plan_trust_stage
from flows.snapshot_backup import plan_backup
from flows.upgrade_cluster import plan_upgrade
from tasks.base.config.snapshots import RetentionSettings, SnapshotSettings, StoreSettings
from tasks.data.cluster.keyspace import Keyspace
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.data.retention.snapshot_removal import plan_prune, review_retention
from tasks.data.snapshots import Repository
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.pki.authority import create_ca
from tasks.machines.pki.rotation_files import prepare_rotation_stage, read_ca_rotation
from tasks.machines.plans.model import Plan, concatenate_plans
from tasks.operations.backup.phases import Backup
from tasks.operations.maintenance.old_data_dirs import DataDirPruning, OldDataDir
from tasks.operations.membership.removal import prepare_removal
from tasks.operations.monitoring.member_metrics import plan_member_metrics
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tasks.operations.undo.phases import KeyRestore, compare_keys
from tasks.operations.undo.plan import KeyRestorePolicy
from tasks.operations.undo.selection import build_key_selection
from tasks.operations.undo.source import ComparedKeyspaces
from tests.support.hosts.simulation import NOW, SimulatedHosts
from tests.support.keys import plan_model
from tests.support.members.adoption_plans import make_etcdadm_hosts, plan_adoption_of
from tests.support.members.bootstrap_plans import apply_bootstrap
from tests.support.members.join_plans import plan_join_of
from tests.support.members.member_facts import CLUSTER, make_cluster_state, make_cluster_views
from tests.support.members.versions import NEWEST_3_5, NEWEST_3_7, make_state_with_versions
from tests.support.monitoring.plans import make_monitored_cluster
from tests.support.monitoring.simulated_host import SimulatedMonitoringHost
from tests.support.restore.restores import make_cluster, make_restore, make_state
from tests.support.snapshots.samples import make_reachable_members
from tests.support.snapshots.store_builder import add_stored_snapshot, read_store_catalog


def plan_example_restore() -> Plan:
    """Three running members are restored from a named snapshot. The cluster file has hooks and a store."""
    return plan_restore(make_restore(make_state("runs", "runs", "runs", hooks=True)))


def plan_example_bootstrap() -> Plan:
    """A new cluster is created on three bare hosts."""
    return plan_bootstrap(make_state("new", "new", "new"), None, ClusterIdentity(20261201000000, "uuid-1", "token"))


def plan_example_bootstrap_from_snapshot() -> Plan:
    """With `--from-snapshot`, a cluster is created on three bare hosts with the data of a backup."""
    return plan_bootstrap_from_snapshot(make_restore(make_state("new", "new", "new"), creates_cluster=True))


def plan_example_adoption() -> Plan:
    """Three healthy members that etcdadm has set up are adopted."""
    with tempfile.TemporaryDirectory() as state_dir:
        return plan_adoption_of(make_etcdadm_hosts(Path(state_dir)))


def plan_example_addition() -> Plan:
    """The bare host etcd-03 joins a cluster of two members."""
    facts = make_cluster_state("runs", "runs", "new").facts
    state = build_cluster_state(CLUSTER, facts, views=make_cluster_views(("runs", "runs", "removed")))
    return plan_join_of(state, "etcd-03", "add-member")


def plan_example_replacement() -> Plan:
    """etcd-03 has lost its data; the other two members are healthy."""
    return plan_join_of(make_cluster_state("runs", "runs", "emptied"), "etcd-03")


def plan_example_removal() -> Plan:
    """etcd-03 is removed from a cluster of three healthy members."""
    state = make_cluster_state("runs", "runs", "runs")
    return plan_removal(prepare_removal(state, state.cluster.host("etcd-03"), ""))


def plan_example_destruction(*, delete_data: bool = False) -> Plan:
    """Three running members are stopped and uninstalled. The cluster file has a store."""
    with _bootstrapped_cluster() as state:
        return plan_destroy(state, delete_data=delete_data)


def plan_example_upgrade() -> Plan:
    """Three members are upgraded from etcd 3.5 to 3.7; etcd-01 is the leader."""
    return plan_upgrade(make_state_with_versions(NEWEST_3_7, NEWEST_3_5, NEWEST_3_5, NEWEST_3_5))


def plan_example_maintenance() -> Plan:
    """All three members are defragmented; etcd-01 is the leader."""
    return plan_maintenance(make_cluster_state("runs", "runs", "runs"), MaintainCluster(every=True, largest=False))


def plan_example_renewal() -> Plan:
    """The certificates of three healthy members are due."""
    with _bootstrapped_cluster() as state:
        return plan_renewal(state, 0.5, NOW + timedelta(days=200))


def plan_example_trust_stage() -> Plan:
    """In the stage `trust`, three healthy members get the new CA; etcd-01 is the leader."""
    with _bootstrapped_cluster() as state:
        pki = state.cluster.pki
        rotation = prepare_rotation_stage(pki, state.cluster.name, read_ca_rotation(pki), "trust", NOW)
        return plan_trust_stage(state, rotation, NOW)


def plan_example_data_dir_pruning() -> Plan:
    """Each of three hosts has an old data directory that no store has yet, and none is to be kept."""
    state = make_state("runs", "runs", "runs")
    old_dir = OldDataDir("/var/lib/etcd/20261201000000", 1 << 20, NOW.timestamp(), 20261201000000)
    return plan_pruning(DataDirPruning(state, dict.fromkeys(state.facts, (old_dir,)), keep=0))


def plan_example_backup() -> Plan:
    """A scheduled backup of three members goes to the stores `local` and `offsite`, and is verified at once."""
    cluster = replace(CLUSTER, snapshots=SnapshotSettings(schedule="0 * * * *", verify="opened"))
    stores = {name: DirectoryStore(name, Path("/srv", name), cluster.name) for name in ("local", "offsite")}
    statuses = tuple(make_cluster_state("runs", "runs", "runs").statuses.values())
    sources = make_reachable_members(*statuses)
    return plan_backup(Backup(cluster, Repository(cluster, stores), sources, "scheduled"))


def plan_example_snapshot_pruning() -> Plan:
    """The stores `local` and `offsite` each have snapshots that no retention rule keeps."""
    retention, reviews = RetentionSettings(last=2, hourly=0, daily=0, weekly=0, monthly=0), []
    with tempfile.TemporaryDirectory() as directory:
        for name in ("local", "offsite"):
            Path(directory, name).mkdir()
            store = DirectoryStore(name, Path(directory, name), CLUSTER.name)
            for days in range(4):
                add_stored_snapshot(store, NOW - timedelta(days=days), days, level="opened")
            reviews.append(review_retention(store, read_store_catalog(store), retention, NOW))
    return plan_prune(CLUSTER.name, reviews)


def plan_example_key_restore() -> Plan:
    """A deleted key is restored in a cluster of three healthy members."""
    old_keys = Keyspace("revision 2", 2, plan_model.make_etcd({b"/a": b"1"}))
    keyspaces = ComparedKeyspaces(old_keys, plan_model.make_etcd({}).live())
    with _bootstrapped_cluster() as state:
        comparison = compare_keys(state.cluster, keyspaces, build_key_selection(prefixes=["/"]), KeyRestorePolicy())
        stores = (StoreSettings(name="local", directory=Path("/srv/backups")),)
        state = replace(state, cluster=replace(state.cluster, snapshots=SnapshotSettings(stores=stores)))
        return plan_key_restore(state, KeyRestore(state.cluster, comparison.plan, keyspaces), ())


def plan_example_monitoring() -> Plan:
    """The bare machine 10.0.0.21 becomes the monitoring host, with one receiver. Three members serve no metrics yet."""
    cluster = make_monitored_cluster("receivers: [{name: ops, webhook: {url: 'http://h/'}}]")
    with _bootstrapped_cluster() as state:
        members = tuple(replace(host, metrics_address=host.address) for host in state.cluster.hosts)
        state = replace(state, cluster=replace(state.cluster, hosts=members))
        member_plan = plan_member_metrics(state, "enable-monitoring", None)
    return concatenate_plans(member_plan, SimulatedMonitoringHost().plan(cluster))


@contextmanager
def _bootstrapped_cluster() -> Iterator[ClusterState]:
    """Three healthy members with real certificates; their CA is in a temporary directory until the block ends."""
    with tempfile.TemporaryDirectory() as directory:
        pki = CLUSTER.pki.replace(state_dir=Path(directory) / "state")
        hosts = SimulatedHosts(replace(make_cluster(), pki=pki), create_ca(pki, CLUSTER.name, NOW))
        apply_bootstrap(hosts)
        yield build_cluster_state(hosts.cluster, hosts.facts, views=make_cluster_views(("runs", "runs", "runs")))


#: By the name of the flow.
EXAMPLE_PLANS: dict[str, tuple[Callable[[], Plan], ...]] = {
    "add-member": (plan_example_addition,),
    "adopt-cluster": (plan_example_adoption,),
    "bootstrap-cluster": (plan_example_bootstrap, plan_example_bootstrap_from_snapshot),
    "destroy-cluster": (plan_example_destruction,),
    "disaster-restore": (plan_example_restore,),
    "enable-monitoring": (plan_example_monitoring,),
    "maintain-cluster": (plan_example_maintenance,),
    "prune-data-dirs": (plan_example_data_dir_pruning,),
    "prune-snapshots": (plan_example_snapshot_pruning,),
    "remove-member": (plan_example_removal,),
    "renew-certificates": (plan_example_renewal,),
    "replace-member": (plan_example_replacement,),
    "restore-keys": (plan_example_key_restore,),
    "rotate-ca": (plan_example_trust_stage,),
    "snapshot-backup": (plan_example_backup,),
    "upgrade-cluster": (plan_example_upgrade,),
}
