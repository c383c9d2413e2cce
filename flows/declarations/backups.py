"""Flows that take, verify and remove snapshots, and restore data."""

from pathlib import PurePath
from typing import Any, Literal

from flows.declarations.options import (
    SNAPSHOT_SELECTOR_HELP,
    FlowInfo,
    FlowOptions,
    accept_option,
    approval_seconds_option,
    confirm_option,
    option,
    plan_only_option,
    reason_option,
    requested_by_option,
    scratch_option,
    store_option,
    trust_signers_option,
)
from tasks.base.config.schedule import expand_hashed_cron
from tasks.base.messages import Message, Options, list_options
from tasks.base.overrides import Override
from tasks.errors import InputError


class SnapshotBackup(FlowOptions):
    """Take a snapshot, and copy it to all stores.

    Afterwards, snapshots that no retention rule keeps are removed; a manual backup skips this if the cluster has had a
    scheduled backup in the last 8 days. Exit code 1 if a store did not get the snapshot, or if the cluster lacks writes
    that an earlier snapshot has. If that loss is intended, confirm it with `--accept current-data`.
    """

    flow = FlowInfo(
        name="snapshot-backup",
        run_name="back up {cluster}",
        section="Back up",
        deployment="per cluster",
        needs="members",
        examples=("prod-a", "prod-a --reason 'before the upgrade' --requested-by alice"),
        schedule=lambda cluster: cluster.snapshots.schedule if cluster.snapshots.stores else None,
        scheduled_parameters={"kind": "scheduled"},
        unfinished_work="the new snapshot may be missing in some stores, or in all",
    )
    kind: Literal["manual", "scheduled"] = option(
        "Whether a person or a schedule asked for it; recorded in the manifest.", "manual", flags=()
    )
    requested_by: str = requested_by_option("manifest")
    reason: str = reason_option("manifest")
    accept: tuple[str, ...] = accept_option(Override.CURRENT_DATA, Override.EARLIER_SETTINGS, Override.RETIRED_KEY)
    plan_only: bool = plan_only_option("Show source and stores; take no snapshot.")


class ContinuousBackup(FlowOptions):
    """Store changes continuously, for point-in-time recovery.

    Starts from the newest snapshot, and takes a new one if there is a gap in the stored changes. A run ends after an
    hour, or when a newer one has taken over; that resumes after the last stored change.
    """

    flow = FlowInfo(
        name="continuous-backup",
        run_name="store changes of {cluster}",
        section="Back up",
        needs="members",
        examples=("prod-a", "prod-a --minutes 10"),
        schedule=lambda cluster: (
            expand_hashed_cron("H * * * *", cluster.name, "changes") if cluster.snapshots.continuous.interval else None
        ),
        scheduled_parameters={"minutes": 70},  # so that a run records until the next one has taken over
        always_running=True,
        unfinished_work="this run stores no more changes",
    )
    minutes: int = option("End after this many minutes.", 60, minimum=1)


class VerifySnapshots(FlowOptions):
    """Verify new snapshots, and read older ones again.

    Opens the databases of new snapshots. Then compares a seventh of all backups, longest unread first, with their
    signed checksums, including bundles and stored changes; that needs no age key. Exit code 1 if a backup is damaged.
    """

    flow = FlowInfo(
        name="verify-snapshots",
        run_name="verify stored snapshots of {cluster}",
        section="Back up",
        needs="members",
        examples=("prod-a --plan", "prod-a --minutes 20", "prod-a --snapshot latest"),
        schedule=lambda cluster: cluster.snapshots.verify_schedule if cluster.snapshots.stores else None,
        unfinished_work="some backups may not be verified",
    )
    snapshots: tuple[str, ...] = option(
        "Verify this snapshot, even if it has been verified before. Repeatable.",
        (),
        flags=("--snapshot",),
        metavar="WHICH",
    )
    store: str = store_option("Verify only the copies in this store; by default those in all stores.")
    minutes: int = option("Start no further verification after this many minutes.", 60, minimum=1)
    scratch: str = scratch_option()
    plan_only: bool = plan_only_option("Show what would be verified.")


class PruneSnapshots(FlowOptions):
    """Remove snapshots that no retention rule keeps.

    The newest snapshot, the newest verified ones and pinned ones are always kept. If the rules would remove most of a
    store at once, they remove nothing there, and the exit code is 1; if that is intended, add `--accept mass-removal`.
    """

    flow = FlowInfo(
        name="prune-snapshots",
        run_name="remove old snapshots of {cluster}",
        section="Back up",
        needs="members",
        examples=("prod-a --plan", "prod-a --store offsite"),
        unfinished_work="some old snapshots may be left",
    )
    store: str = store_option("Remove from this store only; by default from all stores.")
    remove: tuple[str, ...] = option(
        Message(
            "Also remove this snapshot, for example a damaged or imported one that no rule removes. If only some of "
            "its copies are invalid, the valid ones are kept, unless ",
            Options("--store"),
            " names their store. Repeatable.",
        ),
        (),
        metavar="ID",
    )
    accept: tuple[str, ...] = accept_option(Override.MASS_REMOVAL)
    plan_only: bool = plan_only_option("Show what would be removed.")


class RestoreDrill(FlowOptions):
    """Restore a snapshot in a scratch directory and verify it.

    Measures how long that takes. No member of the cluster is touched. Exit code 1 if the snapshot can't be restored.
    """

    flow = FlowInfo(
        name="restore-drill",
        run_name="restore drill of {cluster} with {snapshot}",
        section="Back up",
        deployment="per cluster",
        needs="members",
        examples=("prod-a", "prod-a --snapshot 20261124T1554 --store offsite --scratch /mnt/big"),
        schedule=lambda cluster: cluster.drill_schedule,
        scheduled_parameters={"snapshot": "random"},
    )
    snapshot: str = option(
        f"Snapshot to restore: {SNAPSHOT_SELECTOR_HELP}; `random` for a random point in time that the stored "
        "changes cover, as "
        "scheduled drills do.",
        "latest",
        metavar="WHICH",
    )
    store: str = store_option()
    scratch: str = scratch_option()
    trust_signers: tuple[str, ...] = trust_signers_option()


class DisasterRestore(FlowOptions):
    """Restore a cluster.

    Restores the newest data of its members and backups, unless you name other data. Places it next to the data in use,
    then stops all members, starts them with the restored data one by one, and verifies the cluster. If a restore was
    interrupted, `check-cluster` shows the command that continues.
    """

    flow = FlowInfo(
        name="disaster-restore",
        run_name="restore {cluster}",
        section="Restore",
        deployment="per cluster",
        examples=(
            "prod-a --plan",
            "prod-a --confirm prod-a --reason 'disks lost' --requested-by alice",
            "prod-a --snapshot 'before 2026-11-24T14:30Z' --confirm prod-a",
        ),
        confirmation="or approval",
        unfinished_work="members that it has stopped stay stopped",
    )
    snapshot: str = option(
        f"Snapshot to restore: {SNAPSHOT_SELECTOR_HELP}. By default the newest data, on members or in stores.",
        "",
        metavar="WHICH",
    )
    confirm: str = option(
        "Name of the cluster, as confirmation; without it nothing is changed, and a run of a deployment shows its plan "
        "and waits for approval in the UI.",
        "",
        metavar="NAME",
    )
    reason: str = reason_option("restored data")
    requested_by: str = requested_by_option("restored data")
    store: str = store_option("Look for the data only in this store. New snapshots are written to all stores.")
    trust_signers: tuple[str, ...] = trust_signers_option()
    dead: tuple[str, ...] = option(
        "Restore without this unreachable host, and without the writes that only it has. Repeatable.",
        (),
        metavar="MEMBER",
    )
    accept: tuple[str, ...] = accept_option(
        Override.OTHER_CLUSTER,
        Override.NO_CHECKSUM,
        Override.OTHER_VERSION,
        Override.NO_BUMP,
        Override.OLDER_DATA,
        Override.FAILED_START,
        Override.BLOCKED_PEERS,
        Override.CORRUPT,
        Override.AUTH_OFF,
        Override.OLD_ENCRYPTION_KEY,
        Override.NO_HOOKS,
        Override.NO_SAFETY_SNAPSHOT,
        Override.OLD_MEMBERS_OFF,
        Override.EMPTY_CLUSTER,
    )
    again: bool = option(
        "Restore this data even if the cluster was last restored from it, and discard what clients have written since.",
        False,
    )
    from_data_dir: str = option(
        "Restore a data directory, or a copy of member/snap/db, instead of a snapshot: HOST:PATH, or a path on the "
        "machine where the flow runs. This undoes a restore whose previous data is in no snapshot.",
        "",
        metavar="HOST:PATH",
    )
    file: str = option(
        "Restore a file that `etcdctl snapshot save` wrote, also compressed or in an archive, instead of a stored "
        "snapshot: its path on the machine where the flow runs.",
        "",
        metavar="PATH",
    )
    leases: Literal["", "keep", "drop"] = option(
        "Restore all leases and their keys (keep), or neither (drop). By default, leases of up to 2 h and their keys "
        "are not restored; of a member's data from the last 15 min, only those below 30 min.",
        "",
    )
    plan_only: bool = plan_only_option()
    approval_seconds: float = approval_seconds_option()

    def __init__(self, **values: Any) -> None:
        super().__init__(**values)
        self.dead = tuple(dict.fromkeys(self.dead))

    def run_name(self, cluster_name: str) -> str:
        """Name of the run, with the source of the data."""
        path = self.from_data_dir or self.file
        return f"restore {cluster_name} from {PurePath(path).name if path else self.snapshot or 'its newest data'}"


class RestoreKeys(FlowOptions):
    """Restore selected keys into the running cluster.

    The first run compares the keys and shows a plan; a second run with --apply applies it.
    """

    flow = FlowInfo(
        name="restore-keys",
        run_name="compare keys of {cluster}",
        section="Restore",
        deployment="shared",
        needs="members",
        examples=(
            "prod-a --undo 58211",
            "prod-a --undelete shop",
            "prod-a --from 4f2a9c1e --namespace shop",
            "prod-a --from 'before 2026-11-24T14:30Z' --key /registry/secrets/shop/db --on-conflict overwrite",
            "prod-a --apply 68194c310fe4 --confirm prod-a",
        ),
        unfinished_work="some of the keys may be restored, and others not",
    )
    snapshot: str = option(
        f"Snapshot to compare with: {SNAPSHOT_SELECTOR_HELP}.", "", metavar="WHICH", flags=("--from",)
    )
    undo: str = option(
        "Restore what was changed in this revision, or from one revision or time to another: 58205..58211, "
        "2026-11-24T14:30Z..2026-11-24T14:35Z. Without selected keys, everything that was changed.",
        "",
        metavar="REVISION[..REVISION]",
    )
    undelete: str = option(
        Message(
            "Restore this deleted Kubernetes namespace with its objects and volumes, as it was before its deletion. "
            "With ",
            Options("--confirm"),
            ", the plan is applied in the same run.",
        ),
        "",
        metavar="NAMESPACE",
    )
    keys: tuple[str, ...] = option(
        "Select this key. Repeatable, like all options that select keys.", (), flags=("--key",), is_exact=True
    )
    prefixes: tuple[str, ...] = option(
        "Select all keys with this prefix; '' for all keys.", (), flags=("--prefix",), is_exact=True
    )
    resources: tuple[str, ...] = option(
        "Select this Kubernetes resource, named as with kubectl: pods, deploy, widgets.example.com.",
        (),
        flags=("--resource",),
    )
    namespaces: tuple[str, ...] = option(
        Message("Select only objects in this namespace; without ", Options("--resource"), ", all of them."),
        (),
        flags=("--namespace", "-n"),
    )
    names: tuple[str, ...] = option("Select only objects of this name.", (), flags=("--name",))
    leased_up_to: int = option(
        Message(
            "Select only keys that have a lease of up to this TTL in the snapshot, as a restore drops them. Implies ",
            Options("--with-leased"),
            ".",
        ),
        0,
        minimum=0,
        metavar="SECONDS",
    )
    kubernetes_prefix: str = option("Prefix of all keys of the API server (its --etcd-prefix).", "/registry")
    on_conflict: Literal["skip", "overwrite", "fail"] = option(
        Message(
            "What to do with keys that have a different value now, or with ",
            Options("--undo"),
            " were changed again since: keep them (skip), restore the old state (overwrite), or refuse the whole plan "
            "(fail).",
        ),
        "skip",
    )
    delete_extra: bool = option("Delete selected keys that the snapshot does not have.", False)
    with_leased: bool = option("Also restore keys that had a lease; they are restored without it.", False)
    plan_only: bool = plan_only_option(
        Message("Show the plan and change nothing; this is the default without ", Options("--apply"), ".")
    )
    apply: str = option("Apply the plan with this digest, as shown by an earlier comparison.", "", metavar="DIGEST")
    confirm: str = option(
        Message("Name of the cluster, as confirmation; required with ", Options("--apply"), "."), "", metavar="NAME"
    )
    store: str = store_option()
    scratch: str = scratch_option()
    accept: tuple[str, ...] = accept_option(
        Override.NO_SAFETY_SNAPSHOT, Override.OLD_ENCRYPTION_KEY, Override.LEAVE_OUT_TAKEN
    )
    show: int = option(
        "Maximum number of keys in each list: the keys to change, and those that differ but stay unchanged.",
        20,
        minimum=0,
    )
    requested_by: str = requested_by_option("report")
    reason: str = reason_option("report")

    def __init__(self, **values: Any) -> None:
        super().__init__(**values)
        if self.plan_only and self.apply:
            raise InputError(
                Message(Options("--plan"), " and ", Options("--apply"), " exclude each other"),
                remedy=Message("to only see a plan, omit ", Options("--apply")),
            )
        plan_overrides = {Override.OLD_ENCRYPTION_KEY, Override.LEAVE_OUT_TAKEN}.intersection(self.accept)
        has_rules = self.on_conflict != "skip" or self.delete_extra or self.with_leased
        changes_plan = has_rules or plan_overrides or self.kubernetes_prefix != "/registry"
        if self.apply and (self.snapshot or self.undo or any(self.selectors) or changes_plan):
            raise InputError(
                Message(Options("--apply"), " can't be combined with a state, keys, or rules for them"),
                remedy=Message(
                    "use ", Options("--apply"), " and ", Options("--confirm"), " only, or create a new plan"
                ),
            )
        if self.leased_up_to and (self.undo or self.undelete or not self.snapshot):
            raise InputError(
                Message(Options("--leased-up-to"), " selects keys in a snapshot"),
                remedy=Message("name one with ", Options("--from"), ", and no other state"),
            )
        if self.undo and self.delete_extra:
            raise InputError(
                Message(Options("--delete-extra"), " can't be combined with ", Options("--undo")),
                remedy="leave it out: an undo deletes the keys that its revisions have created, and no others",
            )
        if self.undelete and (self.undo or self.apply or self.resources or self.namespaces or self.names):
            raise InputError(
                Message(
                    Options("--undelete"),
                    " can't be combined with ",
                    list_options("--undo", "--apply", "--resource", "--namespace"),
                    " or ",
                    Options("--name"),
                ),
                remedy=Message(
                    "leave them out; ", Options("--key"), " and ", Options("--prefix"), " select further keys"
                ),
            )

    @property
    def selectors(self) -> tuple[tuple[str, ...], tuple[str, ...], tuple[str, ...], tuple[str, ...], tuple[str, ...]]:
        """The options that select keys: keys, prefixes, resources, namespaces and names."""
        return self.keys, self.prefixes, self.resources, self.namespaces, self.names

    def run_name(self, cluster_name: str) -> str:
        """Name of the run, by whether keys are compared or written."""
        if self.apply:
            return f"restore keys of {cluster_name}"
        if self.undelete:
            return f"undelete namespace {self.undelete} of {cluster_name}"
        if self.undo:
            return f"compare keys of {cluster_name} with those before {self.undo}"
        return f"compare keys of {cluster_name} with {self.snapshot or 'a snapshot'}"

    @property
    def unfinished_work(self) -> str:
        """Empty for a run that only compares keys."""
        writes_keys = self.apply or (self.undelete and self.confirm)
        return super().unfinished_work if writes_keys else ""


class PruneDataDirs(FlowOptions):
    """Remove old data directories that are not in use.

    Old data is stored as a snapshot first. Refused if members have different data, or if a healthy cluster has no
    verified backup that is newer than the old data.
    """

    flow = FlowInfo(
        name="prune-data-dirs",
        run_name="remove old data directories of {cluster}",
        section="Restore",
        examples=("prod-a --plan", "prod-a --keep 1 --confirm prod-a"),
        confirmation="required",
        unfinished_work="some old data directories may be left",
    )
    keep: int = option(
        "Number of old data directories to keep on each host; 0 also removes the data from before the last restore.",
        1,
        metavar="N",
        minimum=0,
    )
    confirm: str = confirm_option("nothing is removed")
    accept: tuple[str, ...] = accept_option(Override.NO_SAFETY_SNAPSHOT, Override.EARLIER_SETTINGS)
    plan_only: bool = plan_only_option("Show what would be removed.")
