"""Whether the serving cluster, or a new backup of it, has all data that counts. What that shows is recorded."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.data.cluster.commands import build_confirmation_command, build_key_comparison_command
from tasks.data.copies.data_copy import DataCopy, describe_copies
from tasks.data.copies.inventory import Inventory, explain_head
from tasks.data.copies.reset_check import look_for_reset
from tasks.data.copies.survey import CopySurvey, may_have_been_restored_from
from tasks.data.copies.witnesses import find_uncompared_ids
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.marks import DIFFERENCE_PIN_PREFIX, Pin
from tasks.errors import EtcdFlowsError

#: Up to this number of backups are kept for a gap without a warning: an upgrade leaves one, and so may an outage.
_MAX_SILENT_GAPS = 3


class MissingData(NamedTuple):
    """The heads with writes that the serving cluster lacks, and its own data.

    Args:
        compared_members: Names of those that have reported their revision; the others may have any writes.
        outvoted: The copies that are no heads, but can be chosen, too.
    """

    heads: tuple[DataCopy, ...]
    serving: DataCopy | None = None
    compared_members: tuple[str, ...] = ()
    outvoted: tuple[DataCopy, ...] = ()

    @property
    def is_certain(self) -> bool:
        """Whether the cluster lacks writes; if it may have been restored from each head by hand, it only may."""
        return not all(map(self._may_be_restored_from, self.heads))

    @property
    def description(self) -> str:
        """Says which writes the cluster lacks, and what may have caused that."""
        heads = self.heads
        unverified_heads = [head for head in heads if self._may_be_restored_from(head)]
        missing_heads = [head for head in heads if head not in unverified_heads]
        if not missing_heads:
            return (
                f"the cluster may lack writes that are in {describe_copies(heads)}: it was emptied or restored, "
                "and could not be verified to have them"
            )
        statement = f"the cluster lacks writes that are in {describe_copies(missing_heads)}"
        if unverified_heads:
            statement += f", and may lack writes that are in {describe_copies(unverified_heads)}"
        causes = "it was emptied, reset, restored by hand or by a machine whose key is not listed, or was split"
        if any(head.difference and head.difference.kind == "lease" for head in missing_heads):
            causes += "; or the lease that the backup left in the cluster was only revoked, and nothing is lost"
        return f"{statement}: {causes}"

    def explain(self, copy: DataCopy) -> str:
        """Say why neither the cluster nor another copy that is offered stands in for this one."""
        return explain_head(copy, [*self.heads, *self.outvoted, *filter(None, [self.serving])])

    def _may_be_restored_from(self, head: DataCopy) -> bool:
        return self.serving is not None and may_have_been_restored_from(self.serving, head)


class ClusterComparison(NamedTuple):
    """How the serving cluster compares with all other copies.

    Args:
        missing: None if it has all heads.
        findings: All else that the operator has to know about the data.
        recording_errors: See :class:`~tasks.data.copies.survey.CopySurvey`.
    """

    missing: MissingData | None = None
    findings: Sequence[Finding] = ()
    recording_errors: Sequence[EtcdFlowsError] = ()

    @classmethod
    def compare(cls, survey: CopySurvey, *, deep: bool = False) -> ClusterComparison:
        """Compare the serving cluster with all heads; not if none serves.

        Args:
            deep: Compare the newest snapshots at any size, even if they have to be fetched for that.
        """
        members, serving = survey.members, survey.members.serving
        if serving is None:
            return cls()
        survey.members = replace(members, are_hashes_required=deep)
        survey.compare_members_with_stores()
        # Where the advice would be to replace the cluster's data, a hash is required at any size.
        findings = list(look_for_reset(survey, serving, members.read_cluster_hash, deep=deep))
        _compare_with_marked_snapshots(survey, serving)
        survey.look_for_restore_by_hand(serving.name, members.read_cluster_hash)
        survey.record_hashes(serving)

        inventory = survey.take_inventory()
        findings += _report_restore_by_hand(survey.cluster, inventory, inventory.get(serving.name))
        findings += list_outvoted_reminders(survey.cluster, inventory)
        findings += _report_gaps(survey.cluster, [*find_uncompared_ids(inventory, survey.stored, datetime.now(UTC))])
        # A member that has the same leader, such as a learner, may only have answered later.
        heads = [
            head
            for head in inventory.heads_missing_from(serving.name)
            if head.kind != "member" or head.host not in members.serving_names
        ]
        missing = MissingData(tuple(heads), serving, tuple(members.copies), inventory.outvoted) if heads else None
        return cls(missing, findings, survey.recording_errors)

    @staticmethod
    def list_pin_reminders(cluster: Cluster, catalogs: Sequence[Catalog]) -> list[Finding]:
        """Return a warning for each snapshot that is pinned since it may have writes that the cluster lacks. Pure."""
        findings = []
        for snapshot_id, reason in sorted(_find_pins_about_data(catalogs).items()):
            unpin = Message("if none is needed: ", Command("snapshots unpin", snapshot_id, cluster=cluster))
            findings.append(_build_reminder(cluster, snapshot_id, f"{reason}, and is pinned as {snapshot_id}", unpin))
        return findings


def _compare_with_marked_snapshots(survey: CopySurvey, serving: DataCopy) -> None:
    """Compare the snapshots with a recorded difference again: it may have been that of a member which is gone."""
    compared_names = set[str]()
    while True:  # if the difference of a head ends, a snapshot that it has contained may be the next head
        inventory = survey.take_inventory()
        snapshot_ids = {copy.name.snapshot_id for copy in (*inventory.heads, *inventory.outvoted)}
        marked_copies = [
            copy
            for copy in inventory.undecided
            if copy.is_stored and copy.name.snapshot_id in snapshot_ids and survey.stored.list_splits(copy)
        ]
        if compared_names.issuperset(copy.name for copy in marked_copies):
            return
        for copy in marked_copies:
            is_comparable = copy.cluster_id == serving.cluster_id and copy.revision <= serving.revision
            if is_comparable and copy.name not in compared_names:
                with suppress(EtcdFlowsError):  # then the difference stays
                    survey.compare_with_snapshot(serving, survey.members.read_cluster_hash, copy)
            compared_names.add(copy.name)
        survey.record_hashes(serving)


def _report_restore_by_hand(cluster: Cluster, inventory: Inventory, serving: DataCopy) -> Iterator[Finding]:
    """Until the cluster has a backup of its own, ``latest`` is the snapshot that it was restored from."""
    snapshots = [copy for copy in inventory.contained_in(inventory.containers[serving]) if copy.is_stored]
    if any(snapshot.cluster_id == serving.cluster_id for snapshot in snapshots):
        return
    if origins := [snapshot for snapshot in snapshots if serving.cluster_id in snapshot.continued_by]:
        text = f"the cluster was restored, and has all data of {origins[0].description}, but no backup that counts here"
        remedy = Message("take a backup: ", Command("snapshot-backup", cluster=cluster))
        yield Finding("warning", "backups", text, None, remedy)


def _report_gaps(cluster: Cluster, uncompared_ids: Sequence[str]) -> Iterator[Finding]:
    if len(uncompared_ids) > _MAX_SILENT_GAPS:
        text = f"{len(uncompared_ids)} backups could not be compared with the next one, and retention keeps them"
        remedy = Message("if the cluster's data is right, confirm that: ", build_confirmation_command(cluster))
        yield Finding("warning", "backups", text, None, remedy)


def list_outvoted_reminders(cluster: Cluster, inventory: Inventory) -> list[Finding]:
    """Return a warning for each outvoted copy about which the operator has not decided. Pure."""
    findings = []
    for copy in inventory.outvoted:
        text = (
            f"the majority of the members has outvoted the data of {CopyId(copy.source).host}, which is kept as "
            f"{copy.name}: it is damaged, unless the others were reset and lack its writes"
        )
        confirmation = Message("if the cluster's data is right, confirm that: ", build_confirmation_command(cluster))
        findings.append(_build_reminder(cluster, copy.name, text, confirmation))
    return findings


def _find_pins_about_data(catalogs: Sequence[Catalog]) -> dict[str, str]:
    """The reasons of the active pins that stand in for a mark, by the snapshot's id."""
    reasons = dict[str, str]()
    for entry in (entry for catalog in catalogs for entry in catalog.entries):
        if any(pin.startswith(DIFFERENCE_PIN_PREFIX) for pin in entry.status.pins):
            reasons[entry.id] = (
                "according to a machine whose key is not listed, a snapshot has writes that the cluster lacks"
            )
        for pin in entry.list_marks(Pin):
            if pin.is_for_uncompared_data and pin.id in entry.status.pins:
                reasons[entry.id] = pin.reason
    return reasons


def _build_reminder(cluster: Cluster, snapshot_id: str, text: str, ending: Message) -> Finding:
    remedy = Message("to see which keys differ: ", build_key_comparison_command(cluster, snapshot_id), "; ", ending)
    return Finding("warning", "backups", text, None, remedy)
