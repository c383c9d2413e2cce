"""Flows that set up, monitor, change and remove a cluster."""

from typing import Literal

from flows.declarations.options import (
    SNAPSHOT_SELECTOR_HELP,
    FlowInfo,
    FlowOptions,
    accept_option,
    approval_seconds_option,
    confirm_option,
    option,
    plan_only_option,
    preflight_accept_option,
    reason_option,
    requested_by_option,
    store_option,
    trust_signers_option,
)
from tasks.base.config.schedule import expand_hashed_cron
from tasks.base.overrides import Override
lazy from tasks.base.config.cluster import Cluster


class PreflightCluster(FlowOptions):
    """Check whether hosts are ready for a cluster (read-only).

    Exit code 1 if a check finds an error.
    """

    flow = FlowInfo(
        name="preflight-cluster",
        run_name="check the hosts of {cluster} before a bootstrap",
        section="Set up",
        needs="setup",
        examples=("prod-a.yaml", "prod-a.yaml --accept clock"),
    )
    accept: tuple[str, ...] = preflight_accept_option()


class BootstrapCluster(FlowOptions):
    """Set up a cluster, or update it to match its file.

    Turns plain Linux hosts into a healthy etcd cluster with mutual TLS. Run it again at any time: it changes only what
    differs from the cluster file. With --from-snapshot, the new cluster
    starts with the data of a snapshot; for kubeadm, this restores the whole control plane.
    """

    flow = FlowInfo(
        name="bootstrap-cluster",
        run_name="set up {cluster}",
        section="Set up",
        deployment="shared",
        examples=(
            "prod-a.yaml --plan",
            "prod-a.yaml",
            "staging.yaml --from-snapshot latest --from-cluster prod-a.yaml --clone",
        ),
        unfinished_work="some hosts may not match the cluster file yet",
    )
    plan_only: bool = plan_only_option()
    confirm: str = confirm_option("no setting reverts to an earlier value, and no client can lose access")
    from_snapshot: str = option(
        f"Start with the data of this snapshot: {SNAPSHOT_SELECTOR_HELP}, or the path of a file from `etcdctl "
        "snapshot save` on the "
        "machine where the flow runs.",
        "",
        metavar="WHICH|FILE",
    )
    from_cluster: str = option(
        "Cluster file of the cluster that the snapshot is from; in a deployment, only its name. Default: this cluster.",
        "",
    )
    store: str = store_option()
    trust_signers: tuple[str, ...] = trust_signers_option()
    clone: bool = option(
        "Create a separate cluster from the snapshot, with its own name, identity and CA, and the snapshot's revision "
        "numbers.",
        False,
    )
    api_endpoint: str = option(
        "When a lost kubeadm control plane is restored: where nodes and clients reach its API. Default: as before; the "
        "first host if that was the address of a lost node.",
        "",
        metavar="HOST:PORT",
    )
    accept: tuple[str, ...] = preflight_accept_option(
        Override.OTHER_CLUSTER,
        Override.NO_CHECKSUM,
        Override.OTHER_VERSION,
        Override.NO_BUMP,
        Override.CORRUPT,
        Override.AUTH_OFF,
        Override.OLDER_DATA,
        Override.OLD_MEMBERS_OFF,
        Override.NO_SAFETY_SNAPSHOT,  # before a full database is compacted; after an interrupted restore
        Override.EMPTY_CLUSTER,  # without a snapshot
    )

    def run_name(self, cluster_name: str) -> str:
        """Name of the run, with the snapshot if there is one."""
        return super().run_name(cluster_name) + (
            f" with the data of {self.from_snapshot}" if self.from_snapshot else ""
        )


class AdoptCluster(FlowOptions):
    """Take full control of an etcd that another tool set up.

    Members get the programs, certificates, settings and unit of the cluster file, one at a time, while the others
    serve. Data, member ids and the CA stay the same. The previous setup is kept: destroy-cluster puts it back.
    """

    flow = FlowInfo(
        name="adopt-cluster",
        run_name="take full control of {cluster}",
        section="Set up",
        needs="setup",
        examples=("prod-a --plan", "prod-a --confirm prod-a"),
        confirmation="required",
        unfinished_work="some members may still have their previous setup",
    )
    confirm: str = confirm_option()
    accept: tuple[str, ...] = accept_option(Override.NO_SAFETY_SNAPSHOT, Override.EARLIER_SETTINGS)
    plan_only: bool = plan_only_option()


class DestroyCluster(FlowOptions):
    """Stop and uninstall a cluster; data is kept by default.

    Removes what was installed on its hosts, and the cluster from the monitoring host. An adopted cluster gets its
    previous setup back, which is started with the current data.
    """

    flow = FlowInfo(
        name="destroy-cluster",
        run_name="destroy {cluster}",
        section="Set up",
        needs="setup",
        examples=("prod-a --plan", "prod-a --confirm prod-a"),
        confirmation="required",
        unfinished_work="some members may be removed, and others not",
    )
    confirm: str = confirm_option("nothing is removed")
    delete_data: bool = option(
        "Also delete the data directories. Only a snapshot can restore the data; one is stored first if the cluster "
        "file has a store and members are still running.",
        False,
    )
    accept: tuple[str, ...] = accept_option(Override.NO_SAFETY_SNAPSHOT, Override.NO_RESTART, Override.EARLIER_SETTINGS)
    plan_only: bool = plan_only_option()


class AddMember(FlowOptions):
    """Add new hosts from the cluster file to the running cluster.

    Each new member gets its data from the others, which keep serving, and is promoted after catching up. If the run was
    interrupted, run the same command again to resume it.
    """

    flow = FlowInfo(
        name="add-member",
        run_name="add {member} to {cluster}",
        section="Maintain",
        examples=("prod-a --plan", "prod-a --confirm prod-a", "prod-a etcd-04 --confirm prod-a"),
        confirmation="required",
        unfinished_work="the new member may not have joined yet",
    )
    member: str = option("Name of the new member, as in the cluster file; by default all new hosts.", "", argument=True)
    confirm: str = confirm_option()
    accept: tuple[str, ...] = preflight_accept_option(Override.CURRENT_DATA, Override.NO_SAFETY_SNAPSHOT)
    plan_only: bool = plan_only_option()
    requested_by: str = requested_by_option("log of the run")
    reason: str = reason_option("log of the run")

    def run_name(self, cluster_name: str) -> str:
        """Name of the run, also without a member."""
        return self.flow.run_name.format(cluster=cluster_name, member=self.member or "new hosts")


class RemoveMember(FlowOptions):
    """Remove one member; the others keep serving.

    The data on its host is kept. Afterwards, delete the host from the cluster file.
    """

    flow = FlowInfo(
        name="remove-member",
        run_name="remove {member} from {cluster}",
        section="Maintain",
        needs="setup",
        examples=("prod-a etcd-05 --plan", "prod-a etcd-05 --confirm prod-a"),
        confirmation="required",
        unfinished_work="the member may still be listed, or still be installed",
    )
    member: str = option("Name of the member in the cluster file.", argument=True)
    confirm: str = confirm_option()
    accept: tuple[str, ...] = accept_option(Override.CURRENT_DATA, Override.EARLIER_SETTINGS)
    plan_only: bool = plan_only_option()


class ReplaceMember(FlowOptions):
    """Rebuild one broken member; the others keep serving.

    The member gets its data from the others. If the run was interrupted, run the same command again to resume it.
    """

    flow = FlowInfo(
        name="replace-member",
        run_name="replace {member} of {cluster}",
        section="Restore",
        deployment="shared",
        examples=("prod-a etcd-02 --plan", "prod-a etcd-02 --confirm prod-a"),
        confirmation="or approval",
        unfinished_work="the member may be stopped or removed, and not rebuilt yet",
    )
    member: str = option("Name of the member in the cluster file; its host may be a new machine.", argument=True)
    confirm: str = confirm_option("a run of a deployment waits for approval, and a command is refused")
    accept: tuple[str, ...] = accept_option(Override.BLOCKED_PEERS, Override.CURRENT_DATA, Override.NO_SAFETY_SNAPSHOT)
    plan_only: bool = plan_only_option()
    approval_seconds: float = approval_seconds_option()
    requested_by: str = requested_by_option("log of the run")
    reason: str = reason_option("log of the run")


class UpgradeCluster(FlowOptions):
    """Move a cluster to the etcd version in its file.

    A new minor version is first rehearsed with copies of the members' data, and a snapshot is stored. Then members are
    restarted one at a time, the leader last. An upgrade from 3.5 to 3.7 passes through 3.6, and through the patch
    releases that etcd requires. If a member does not become healthy, all are rolled back. If the run was
    interrupted, run the same command again.
    """

    flow = FlowInfo(
        name="upgrade-cluster",
        run_name="upgrade {cluster}",
        section="Maintain",
        needs="setup",
        examples=("prod-a --plan", "prod-a"),
        unfinished_work="the members may run different versions",
    )
    downgrade: bool = option("Allow a version that is older than the members'.", False)
    accept: tuple[str, ...] = accept_option(Override.NO_SAFETY_SNAPSHOT, Override.NO_REHEARSAL)
    plan_only: bool = plan_only_option()


class MaintainCluster(FlowOptions):
    """Defragment databases that need it, one member at a time.

    Each member that needs it is restarted, the leader last. Members that another tool manages are not restarted, but
    defragmented while they run. If the database is full (alarm NOSPACE), a snapshot is stored, the history is
    compacted, and the cluster accepts writes again.
    """

    flow = FlowInfo(
        name="maintain-cluster",
        run_name="maintain {cluster}",
        section="Maintain",
        needs="members",
        examples=("prod-a --plan", "prod-a"),
        schedule=lambda cluster: cluster.maintenance.schedule,
        skip_if_late=True,
        unfinished_work="some databases may not be defragmented, and a full one may still refuse writes",
    )
    every: bool = option("Defragment all members, even if that frees little space.", False, flags=("--all",))
    largest: bool = option("Also list the prefixes with the most data and the most writes; this reads all keys.", False)
    accept: tuple[str, ...] = accept_option(Override.NO_SAFETY_SNAPSHOT)
    plan_only: bool = plan_only_option()


def _renewal_schedule(cluster: Cluster) -> str | None:
    """Return a daily schedule; None if the CA's key is kept elsewhere.

    Every run would then be refused once a certificate is due.
    """
    directory = cluster.pki.state_dir
    if (directory / "ca.crt").exists() and not (directory / "ca.key").exists():
        return None
    return expand_hashed_cron("H H * * *", cluster.name, "renewal")


class RenewCertificates(FlowOptions):
    """Renew certificates before they expire.

    By default, renews those with less than half their lifetime left. No member is restarted; each is then checked by a
    TLS handshake.
    """

    flow = FlowInfo(
        name="renew-certificates",
        run_name="renew the certificates of {cluster}",
        section="Maintain",
        needs="setup",
        examples=("prod-a --plan", "prod-a --all"),
        schedule=_renewal_schedule,
        unfinished_work="some members may still have their old certificates",
    )
    every: bool = option(
        "Renew all certificates now. If a key was exposed, use rotate-ca instead.", False, flags=("--all",)
    )
    plan_only: bool = plan_only_option()


class RotateCa(FlowOptions):
    """Replace the CA in three stages while the cluster serves.

    Run the stages trust, issue and retire one after the other. Each one prints what clients need before the next one.
    """

    flow = FlowInfo(
        name="rotate-ca",
        run_name="replace the CA of {cluster}: {stage}",
        section="Maintain",
        needs="setup",
        examples=("prod-a --stage trust --plan", "prod-a --stage trust --confirm prod-a"),
        confirmation="required",
        unfinished_work="some members may not have reached this stage",
    )
    stage: Literal["trust", "issue", "retire"] = option(
        "trust: all members trust a new CA as well. issue: the new CA signs all certificates. retire: the old CA is no "
        "longer trusted."
    )
    confirm: str = confirm_option()
    plan_only: bool = plan_only_option()


class CheckCluster(FlowOptions):
    """Check members, data, backups, certificates and disks.

    Exit code 1 if a promise is broken, or if a check finds an error.
    """

    flow = FlowInfo(
        name="check-cluster",
        run_name="check {cluster}",
        section="Monitor",
        deployment="per cluster",
        needs="members",
        examples=("prod-a", "prod-a --json"),
        schedule=lambda cluster: expand_hashed_cron("H * * * *", cluster.name, "check"),
        daily_parameters={"deep": True},
    )
    deep: bool = option(
        "Compare all data of the members with each other and with the newest snapshots, at any size. One member after "
        "the other stalls its clients while it computes a hash. The schedule does this once a day.",
        False,
    )
    accept: tuple[str, ...] = accept_option(Override.SAME_DISK)


class EnableMonitoring(FlowOptions):
    """Set up metrics, Prometheus, Alertmanager and Grafana.

    Members that do not serve their metrics yet are restarted, one at a time. Then it tests the result: all members have
    to be scraped, Grafana has to have the dashboards and data and, if a receiver is new or changed, all receivers have
    to accept a test alert.
    """

    flow = FlowInfo(
        name="enable-monitoring",
        run_name="set up monitoring of {cluster}",
        section="Monitor",
        deployment="shared",
        needs="setup",
        examples=("prod-a --plan", "prod-a"),
        applies_to=lambda cluster: cluster.monitoring is not None and cluster.monitoring.host is not None,
        unfinished_work="monitoring may be incomplete, so that alerts are not sent",
    )
    remove: bool = option("Stop monitoring the cluster: remove it from the host.", False)
    plan_only: bool = plan_only_option()
