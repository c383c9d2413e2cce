"""Run names and safety overrides, which every flow derives from its options."""

import pytest

from flows.declarations.backups import DisasterRestore, RestoreKeys, SnapshotBackup
from flows.declarations.clusters import BootstrapCluster, ReplaceMember
from flows.declarations.options import FlowOptions
from flows.runtime.option_checks import check_override_names
from flows.runtime.prefect.flow import MAX_RUN_NAME_LENGTH, format_flow_run_name
from tasks.errors import InputError


@pytest.mark.parametrize(
    ("declared", "parameters", "name"),
    [
        (SnapshotBackup, {"cluster": "prod-a"}, "back up prod-a"),
        (SnapshotBackup, {"cluster": "/srv/clusters/prod.eu.yaml"}, "back up prod.eu"),
        (SnapshotBackup, {"cluster": "prod.eu", "plan_only": True}, "plan to back up prod.eu"),
        (ReplaceMember, {"cluster": "a.yml", "member": "etcd-01"}, "replace etcd-01 of a"),
        (DisasterRestore, {"cluster": "prod-a", "snapshot": "latest"}, "restore prod-a from latest"),
        (DisasterRestore, {"cluster": "prod-a", "file": "/srv/old.db"}, "restore prod-a from old.db"),
        (DisasterRestore, {"cluster": "prod-a"}, "restore prod-a from its newest data"),
        (BootstrapCluster, {"cluster": "prod-a", "from_snapshot": ""}, "set up prod-a"),
        (BootstrapCluster, {"cluster": "b", "from_snapshot": "latest"}, "set up b with the data of latest"),
        (RestoreKeys, {"cluster": "prod-a", "snapshot": "latest"}, "compare keys of prod-a with latest"),
        (RestoreKeys, {"cluster": "prod-a", "apply": "d203ef35"}, "restore keys of prod-a"),
    ],
)
def test_runs_are_named_after_their_cluster_and_options(
    declared: type[FlowOptions], parameters: dict[str, object], name: str
) -> None:
    assert format_flow_run_name(declared, parameters) == name


def test_a_long_name_is_shortened() -> None:
    name = format_flow_run_name(DisasterRestore, {"cluster": "prod-a", "snapshot": "before " + "x" * 500})
    assert len(name) == MAX_RUN_NAME_LENGTH
    assert name.startswith("restore prod-a from before xx")


def test_only_known_safety_checks_can_be_overridden() -> None:
    check_override_names(DisasterRestore(accept=("corrupt",)))
    with pytest.raises(InputError, match=r"there is no safety check 'quorum'.*corrupt"):
        check_override_names(DisasterRestore(accept=("quorum",)))
