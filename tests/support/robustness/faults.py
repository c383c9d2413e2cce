"""Faults that occur without etcd-flows: accidents and manual changes.

Each function gets the site and the affected hosts. A lasting fault registers a repair, which the operator applies when
the advice asks for it.
"""

import shutil
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.lab.hosts import LabHost
from tests.lab.system import run
from tests.support.cli.cluster_cli import STATE_FILE
from tests.support.etcd.changed_values import overwrite_in_database
from tests.support.robustness.observations import CONSTANT_VALUE
from tests.support.robustness.site import (
    BY_HAND_UNIT,
    DATA_DISK,
    Repair,
    Site,
    boot_in_sequence,
    is_serving,
    run_on_hosts,
)

_DROP_IN = "/etc/systemd/system/etcd.service.d/by-hand.conf"
_REMOVE_DROP_IN = f"rm -f {_DROP_IN}; systemctl daemon-reload"
#: The phrases in errors that ask the operator to repair unreachable hosts.
UNREACHABLE = r"unreachable|bring .* back|no host responds"
#: The kinds of steps that do. A new machine is switched on and plugged in, too.
_HOST_STEPS = ("bring-back", "new-machine")


def _get_data_dir(site: Site) -> str:
    """The directory that etcd is started on, as a word for the shell of a host."""
    return DATA_DISK if site.is_existing else f'"$(sed -n s/^ETCD_DATA_DIR=//p {STATE_FILE})"'


def _while_stopped(site: Site, hosts: list[LabHost], script: str) -> None:
    """Kill the members, run a script on each host, and let systemd try to start them."""
    site.stop_members(hosts)
    run_on_hosts(hosts, partial(site.try_script, script=script))
    site.start_members(hosts)


# --- processes and networks -----------------------------------------------------------------------------------------


def kill(site: Site, hosts: list[LabHost]) -> None:
    """Kill etcd; it stays stopped."""
    site.stop_members(hosts)


def power_cycle(site: Site, hosts: list[LabHost]) -> None:
    """Cut the power, and switch it on again immediately."""
    run_on_hosts(hosts, LabHost.power_cut)
    run_on_hosts(hosts, LabHost.boot)


def power_off(site: Site, hosts: list[LabHost]) -> None:
    """Cut the power; the hosts stay off."""
    run_on_hosts(hosts, LabHost.power_cut)
    site.repairs.append(
        Repair("switch the hosts on", _HOST_STEPS, UNREACHABLE, partial(run_on_hosts, hosts, site.switch_on))
    )


def partition(site: Site, hosts: list[LabHost]) -> None:
    """Partition each host from its peers; clients and the operator still reach it."""
    for host in hosts:
        site.switch_on(host)
        host.partition_from(*(other for other in site.hosts if other is not host))
    cue = r"firewall|network|cut off|(reach|connect).* (peer|other member)"
    site.repairs.append(Repair("end the partition", ("connect",), cue, partial(_reconnect, site, hosts)))


def lower_mtu(site: Site, hosts: list[LabHost]) -> None:
    """Let the network lose large packets between each host and its peers, and restart etcd there."""
    run_on_hosts(site.hosts, site.switch_on)
    for host in hosts:
        for other in (other for other in site.hosts if other is not host):
            host.drop_large_packets_from(other)
            other.drop_large_packets_from(host)
    _while_stopped(site, hosts, "true")
    site.repairs.append(Repair("correct the MTU", ("connect",), r"\bMTU\b", partial(_reconnect, site, site.hosts)))


def freeze(site: Site, hosts: list[LabHost]) -> None:
    """Stop the process of etcd with a signal."""
    run_on_hosts(hosts, partial(site.try_script, script="pkill -STOP -x etcd"))
    _repair_by_script(site, hosts, "let etcd continue", "process-frozen", "pkill -CONT -x etcd")


def take_peer_port(site: Site, hosts: list[LabHost]) -> None:
    """Let another program listen on the peer port, until the next boot."""
    listener = "systemd-run --collect --unit=squatter systemd-socket-activate --accept -l 2380 true"
    _while_stopped(site, hosts, f"{listener}; sleep 1")
    _repair_by_script(site, hosts, "stop the other program", "port-taken", "systemctl stop squatter")


def start_by_hand(site: Site, hosts: list[LabHost]) -> None:
    """Where etcd runs, stop its unit, and run it as root outside of that."""
    start = f"set -a; . /etc/etcd/etcd.env; . {STATE_FILE}; exec /opt/bin/etcd"
    script = f"systemctl -q is-active etcd; systemctl stop etcd; systemd-run -G -u {BY_HAND_UNIT} sh -c '{start}'"
    run_on_hosts(hosts, partial(site.try_script, script=f"{script}; sleep 2"))
    _repair_by_script(site, hosts, "stop that etcd", "started-by-hand", f"systemctl stop {BY_HAND_UNIT}")


def _repair_by_script(site: Site, hosts: list[LabHost], description: str, diagnosis: str, script: str) -> None:
    """Register a repair that only this diagnosis asks for."""
    run_script = partial(site.try_script, script=script)
    site.repairs.append(Repair(description, (diagnosis,), "", partial(run_on_hosts, hosts, run_script)))


def unplug(site: Site, hosts: list[LabHost]) -> None:
    """Disconnect the hosts from the network."""
    run_on_hosts(hosts, LabHost.disconnect)
    site.unplugged.update(host.name for host in hosts)
    site.repairs.append(Repair("plug the hosts in", _HOST_STEPS, UNREACHABLE, partial(_reconnect, site, hosts)))


def _reconnect(site: Site, hosts: list[LabHost]) -> None:
    run_on_hosts(hosts, site.switch_on)
    run_on_hosts(hosts, LabHost.reconnect)
    site.unplugged.difference_update(host.name for host in hosts)


def change_addresses(site: Site, hosts: list[LabHost]) -> None:
    """Boot the hosts with only the address of their second card, and write that into the cluster file."""
    run_on_hosts(hosts, LabHost.power_cut)
    for host in hosts:
        run("ip", "-n", host.namespace, "-4", "address", "flush", "dev", "eth0")
        run("ip", "-n", host.namespace, "route", "replace", "198.18.0.0/24", "dev", "eth1")  # to unchanged hosts
        site.addresses[host.name] = host.address2
    for other in site.hosts:
        if site.addresses[other.name] == other.address:
            # etcd refuses a peer that connects from an address which is not in its certificate.
            for host in hosts:
                run("ip", "-n", other.namespace, "route", "replace", host.address2, "dev", "eth1", "src", other.address)
    site.edit_cluster_file(
        lambda content: [entry.update(address=site.addresses[entry["name"]]) for entry in content["hosts"]]
    )
    boot_in_sequence(hosts)


# --- disks ----------------------------------------------------------------------------------------------------------


def empty_data_disk(site: Site, hosts: list[LabHost]) -> None:
    """Delete everything on the data disk."""
    _while_stopped(site, hosts, f"find {DATA_DISK} -mindepth 1 -delete")


def damage_database(site: Site, hosts: list[LabHost]) -> None:
    """Overwrite the first 16 KiB of the database, and the first entries of the log, which would rebuild it."""
    overwrite = "yes | head -c 16384 | dd of=member/snap/db conv=notrunc"
    overwrite_log = 'yes | head -c 256 | dd of="$(ls member/wal/*.wal | head -1)" bs=256 conv=notrunc'
    _while_stopped(site, hosts, f"cd {_get_data_dir(site)}; {overwrite}; {overwrite_log}")


def damage_log(site: Site, hosts: list[LabHost]) -> None:
    """Overwrite some of the first records of the write-ahead log."""
    overwrite = 'yes | head -c 256 | dd of="$(ls member/wal/*.wal | tail -1)" bs=256 seek=1 conv=notrunc'
    _while_stopped(site, hosts, f"cd {_get_data_dir(site)}; {overwrite}")


def change_value(site: Site, hosts: list[LabHost]) -> None:
    """Change a value in a member's database, which neither that member nor the others notice."""
    (host,) = hosts
    site.switch_on(host)
    path = host.exec_result(f"realpath -e {_get_data_dir(site)}/member/snap/db").stdout.strip()
    if not path:
        site.note("  it has no database")
        return
    changed_value = CONSTANT_VALUE.replace("creator", host.name)  # no two disks fail in the same way
    overwrite_in_database(host.root / path.lstrip("/"), CONSTANT_VALUE.encode(), changed_value.encode())
    host.sync_disks()


def make_read_only(site: Site, hosts: list[LabHost]) -> None:
    """Make the data disk read-only, as the kernel does after an error."""
    _while_stopped(site, hosts, f"mount -o remount,ro {DATA_DISK}")
    remount = partial(site.try_script, script=f"mount -o remount,rw {DATA_DISK}")
    repair = Repair("make the disks writable", ("disk",), "read-only", partial(run_on_hosts, hosts, remount))
    site.repairs.insert(0, repair)  # before any repair that frees up space


def fill_disk(site: Site, hosts: list[LabHost]) -> None:
    """Fill the data disk with a file that is not etcd's."""
    filler = f"{DATA_DISK}/filler"
    run_on_hosts(hosts, partial(site.try_script, script=f"fallocate -l 1T {filler} || [ -s {filler} ]"))
    remove = partial(site.try_script, script=f"rm -f {filler}")
    cue = r"\bfree\b|no space|disk (is )?full|full disk"
    site.repairs.append(Repair("free space", ("space",), cue, partial(run_on_hosts, hosts, remove)))


def take_images(site: Site, hosts: list[LabHost]) -> None:
    """Save the images for later resets; until then, resets use the images from before the history."""
    site.take_images()


def reset_to_images(site: Site, hosts: list[LabHost]) -> None:
    """Reset the hosts to their newest images."""
    run_on_hosts(hosts, LabHost.power_cut)
    run_on_hosts(hosts, lambda host: host.load_image(site.images[host.name]))
    boot_in_sequence(hosts)


def unmount_store(site: Site, hosts: list[LabHost]) -> None:
    """Make the store unreachable."""
    if site.unmounted_store.exists():
        return
    site.product.store_dir.rename(site.unmounted_store)

    def mount() -> None:
        shutil.rmtree(site.product.store_dir, ignore_errors=True)  # a mount hides what was written meanwhile
        site.unmounted_store.rename(site.product.store_dir)

    site.repairs.append(Repair("mount the store", ("store",), rf"\bstores?\b.* back|{site.product.store_dir}", mount))


def damage_snapshot(site: Site, hosts: list[LabHost]) -> None:
    """Flip one byte of the newest snapshot, unless it is damaged already."""
    _flip_byte_of_snapshot(site, max(site.list_snapshots()))


def damage_all_snapshots(site: Site) -> None:
    """Flip one byte of each snapshot that is intact."""
    for snapshot_id in site.list_snapshots():
        _flip_byte_of_snapshot(site, snapshot_id)


def _flip_byte_of_snapshot(site: Site, snapshot_id: str) -> None:
    if site.unpack_snapshot(snapshot_id):
        file = site.list_snapshots()[snapshot_id]
        data = bytearray(file.read_bytes())
        data[len(data) // 2] ^= 0xFF
        file.write_bytes(data)


def expire_certificates(site: Site, hosts: list[LabHost]) -> None:
    """Let the server's and the peer's certificate expire, and restart etcd, which ends the open connections."""
    ca_key = serialization.load_pem_private_key((site.product.state_dir / "ca.key").read_bytes(), None)
    assert isinstance(ca_key, ec.EllipticCurvePrivateKey)
    yesterday = datetime.now(UTC) - timedelta(days=1)
    paths = [host.root / f"etc/etcd/pki/{name}.crt" for host in hosts for name in ("server", "peer")]
    for path in filter(Path.exists, paths):  # remove-member deletes them
        valid = x509.load_pem_x509_certificate(path.read_bytes())
        builder = x509.CertificateBuilder(
            issuer_name=valid.issuer,
            subject_name=valid.subject,
            public_key=valid.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=yesterday - timedelta(days=365),
            not_valid_after=yesterday,
            extensions=list(valid.extensions),
        )
        path.write_bytes(builder.sign(ca_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    _while_stopped(site, hosts, "true")


# --- manual changes -------------------------------------------------------------------------------------------------


def repair_everything(site: Site, hosts: list[LabHost]) -> None:
    """End all lasting faults, without having been advised to."""
    while site.repairs:
        site.repairs.pop(0).apply()


def restore_by_hand(site: Site, hosts: list[LabHost]) -> None:
    """Restore the newest valid snapshot with etcdutl, as a cluster of only these hosts."""
    members = ",".join(f"{host.name}={_peer_url(site, host)}" for host in hosts)
    identity = "--name $ETCD_NAME --initial-advertise-peer-urls $ETCD_INITIAL_ADVERTISE_PEER_URLS"
    _restore_with_etcdutl(site, hosts, f"--initial-cluster {members} {identity}")


def restore_each_alone(site: Site, hosts: list[LabHost]) -> None:
    """Restore the newest valid snapshot without a member list: each host is a cluster, and all have the same ids."""
    _restore_with_etcdutl(site, hosts, "")


def _restore_with_etcdutl(site: Site, hosts: list[LabHost], options: str) -> None:
    database = next(filter(None, map(site.unpack_snapshot, reversed(site.list_snapshots()))))
    for host in hosts:
        (host.root / "root/snapshot.db").write_bytes(database)
    data_dir = _get_data_dir(site)
    script = f"""
        . /etc/etcd/etcd.env; [ -d {data_dir} ] || install -d -o etcd -m 700 {data_dir}; cd {data_dir}
        /opt/bin/etcdutl snapshot restore /root/snapshot.db --data-dir new {options}
        rm -rf member; mv new/member .; rmdir new; chown -R etcd: member"""
    _while_stopped(site, hosts, script)


def copy_from_neighbor(site: Site, hosts: list[LabHost]) -> None:
    """Replace a member's files with those of the next host, if that serves."""
    (host,) = hosts
    neighbor = site.hosts[(site.hosts.index(host) + 1) % len(site.hosts)]
    if not neighbor.running or not is_serving(neighbor):
        site.note("  the neighbor does not serve")
        return
    _while_stopped(site, [neighbor], f"tar -chzf /root/copy.tgz -C {_get_data_dir(site)} member")
    site.switch_on(host)
    shutil.copy(neighbor.root / "root/copy.tgz", host.root / "root")
    _while_stopped(
        site, hosts, f"cd {_get_data_dir(site)}; rm -rf member/*; tar -xzf /root/copy.tgz --keep-directory-symlink"
    )


def leave_force_new_cluster(site: Site, hosts: list[LabHost]) -> None:
    """Restart etcd with ``--force-new-cluster`` in a drop-in of its unit, and leave the drop-in there."""
    drop_in = "[Service]\\nEnvironment=ETCD_FORCE_NEW_CLUSTER=true\\n"
    script = f"mkdir -p $(dirname {_DROP_IN}); printf '{drop_in}' >{_DROP_IN}; systemctl daemon-reload"
    _while_stopped(site, hosts, script)
    remove = partial(site.try_script, script=_REMOVE_DROP_IN)
    site.repairs.append(
        Repair("remove the drop-in", ("host-blocked",), f"drop-in|{_DROP_IN}", partial(run_on_hosts, hosts, remove))
    )


def force_new_cluster(site: Site, hosts: list[LabHost]) -> None:
    """Start etcd once with ``--force-new-cluster``."""
    leave_force_new_cluster(site, hosts)
    site.repairs.pop()
    wait_for_start = "timeout 10 systemctl start etcd || true"
    run_on_hosts(hosts, partial(site.try_script, script=f"{wait_for_start}; {_REMOVE_DROP_IN}"))


def remove_member(site: Site, hosts: list[LabHost]) -> None:
    """Remove a member with etcdctl."""
    (host,) = hosts
    member_id = f"$(etcdctl member list | grep ', {host.name},' | cut -d, -f1)"
    _change_members(site, host, f"remove {member_id}")


def add_member_again(site: Site, hosts: list[LabHost]) -> None:
    """Remove a member with etcdctl and add it again, but leave its old data."""
    (host,) = hosts
    remove_member(site, hosts)
    _change_members(site, host, f"add {host.name} --peer-urls {_peer_url(site, host)}")
    _while_stopped(site, hosts, "true")


def add_unknown_member(site: Site, hosts: list[LabHost]) -> None:
    """Add a member with etcdctl that never starts."""
    _change_members(site, None, "add stranger --peer-urls https://198.18.0.99:2380")


def _change_members(site: Site, subject: LabHost | None, arguments: str) -> None:
    """Run ``etcdctl member`` on a serving host other than ``subject``."""
    peer = next((host for host in site.hosts if host is not subject and host.running and is_serving(host)), None)
    if peer is None:
        site.note("  no member serves")
        return
    # etcd refuses until its members have been connected for five seconds.
    site.try_script(peer, f"for try in 1 2 3 4 5 6 7; do etcdctl member {arguments} && exit; sleep 1; done; false")


def _peer_url(site: Site, host: LabHost) -> str:
    return f"https://{site.addresses[host.name]}:2380"
