"""An operator renames or copies a data directory. Without a state file, etcd is still started on the current data."""

import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import assert_healthy, bootstrap_with_store, data_dir
from tests.support.cli.docs_runner import ROOT, parse_blocks
from tests.support.cli.fixtures import MakeProduct
from tests.support.timelines.splits import count_keys, start, write_keys

pytestmark = pytest.mark.extended  # test_cluster.py starts a destroyed cluster again, too

BLOCKS = {block.mark: block.text for block in parse_blocks((ROOT / "docs/backups.md").read_text())}
LOAD_SETTINGS = BLOCKS["on a host: load the settings"]
RESTORE_BY_HAND = BLOCKS["on a host: restore by hand"]


def change_data_by_hand(host: LabHost, script: str) -> None:
    """Save a snapshot, run a script while the member is stopped, and wait until it serves again."""
    host.exec(f"set -e; cd /root; etcdctl snapshot save snapshot.db; systemctl stop etcd\n{LOAD_SETTINGS}\n{script}")
    start([host], serving=[host])


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(RESTORE_BY_HAND, id="restored as the manual says"),
        pytest.param(f'{RESTORE_BY_HAND}\nrm "$ETCD_DATA_DIR/timeline.json"', id="restored without the record"),
        pytest.param('cp -a "$ETCD_DATA_DIR" "$ETCD_DATA_DIR.bak"', id="copied"),
    ],
)
def test_a_destroyed_cluster_starts_again_with_its_last_writes(
    lab: Lab, make_product: MakeProduct, script: str
) -> None:
    product, (host,) = make_product(), lab.boot_fresh_hosts(1)
    bootstrap_with_store(product, [host])
    directory = data_dir(host)
    change_data_by_hand(host, script)
    write_keys(host, "later", 2)
    product.run_ok("snapshot-backup")
    product.run_ok("destroy-cluster", "--confirm", "prod-a")

    (command,) = product.follow_advice()
    assert "bootstrap-cluster" in command
    assert (data_dir(host), count_keys(host, "later")) == (directory, 2)
    assert_healthy([host])
    assert product.bootstrap().json["plan"]["empty"]


def test_later_data_without_any_record_is_offered_for_a_restore(lab: Lab, make_product: MakeProduct) -> None:
    """The only record that is left is that of the data before an earlier restore."""
    product, (host,) = make_product(), lab.boot_fresh_hosts(1)
    bootstrap_with_store(product, [host])
    product.run_ok("snapshot-backup")
    product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    change_data_by_hand(host, f'{RESTORE_BY_HAND}\nrm -r "$ETCD_DATA_DIR.old" "$ETCD_DATA_DIR/timeline.json"')
    write_keys(host, "later", 2)
    product.run_ok("destroy-cluster", "--confirm", "prod-a")

    refusal = product.run("bootstrap-cluster")
    assert refusal.code == 3, refusal.output
    (error,) = refusal.errors
    command = error["remedy"].partition("if it is current: ")[2]
    restore = product.run_printed_command(f"{command} --accept old-members-off")  # as on all hosts without a state file
    assert restore.code == 0, restore.output
    assert count_keys(host, "later") == 2
