"""A lab for manual tests: ``python -m tests.lab up [N] | status | down [ID...]`` (``make lab-up`` and so on)."""

import argparse
import sys
import time
from pathlib import Path

import yaml

from tests.lab import releases
from tests.lab.lab import LABS, PREFIX, Lab, is_abandoned, list_lab_ids, remove_abandoned_labs, remove_lab
from tests.lab.system import LabError, processes_in

KEPT_LAB_ID = "lab"


def _etcd_section() -> dict[str, object]:
    """Return the cluster file's ``etcd`` section with a local source, because the lab can't reach the release page."""
    version = releases.VERSIONS[0]
    try:
        return {"version": version, "release": {"source": str(releases.ensure_mirror([version]))}}
    except releases.ReleaseUnavailable as error:
        print(f"warning: {error}\nwarning: put a release source into the cluster file yourself", file=sys.stderr)
        return {"version": version}


def up(count: int) -> None:
    """Boot hosts that outlive this process, write a cluster file for them, and print how to use it."""
    remove_abandoned_labs()
    if KEPT_LAB_ID in list_lab_ids():
        sys.exit("there is a lab already; make lab-status shows it, make lab-down removes it")
    begin = time.monotonic()
    lab = Lab(KEPT_LAB_ID, keep=True)
    try:
        hosts = lab.boot_fresh_hosts(count)
    except BaseException:
        lab.close()
        raise
    known_hosts = lab.write_known_hosts(lab.directory / "known_hosts")
    content = {
        "name": "lab",
        "hosts": [{"name": host.name, "address": host.address} for host in hosts],
        "ssh": {"user": "root", "key": str(lab.client_key), "known_hosts": str(known_hosts)},
        "etcd": _etcd_section(),
    }
    (lab.directory / "cluster.yaml").write_text(yaml.safe_dump(content, sort_keys=False))
    print(f"{count} hosts are up in {time.monotonic() - begin:.1f} s")
    _print_usage(lab.directory, lab.namespace)


def _print_usage(directory: Path, namespace: str) -> None:
    namespace_prefix = f"ip netns exec {namespace}"
    program = Path(sys.executable).with_name("etcd-flows")
    print(
        f"""
Their network is the namespace {namespace}; everything that talks to them runs in there:

  {namespace_prefix} ssh -i {directory}/id_ed25519 -o UserKnownHostsFile={directory}/known_hosts root@198.18.0.11
  {namespace_prefix} {program} bootstrap-cluster {directory}/cluster.yaml --plan
  {namespace_prefix} {program} bootstrap-cluster {directory}/cluster.yaml

make lab-down removes them."""
    )


def status() -> None:
    """Print all labs and their running hosts."""
    lab_ids = list_lab_ids()
    for lab_id in lab_ids:
        spaces = sorted(Path("/run/netns").glob(f"{PREFIX}{lab_id}-etcd-*"))
        running_hosts = [space.name.rpartition("-etcd-")[2] for space in spaces if processes_in(space.name)]
        state = (
            "left behind by a killed run"
            if is_abandoned(lab_id)
            else "kept"
            if lab_id == KEPT_LAB_ID
            else "of a test run"
        )
        print(f"{lab_id}: {state}; hosts up: {', '.join(f'etcd-{number}' for number in running_hosts) or 'none'}")
    if KEPT_LAB_ID in lab_ids:
        _print_usage(LABS / KEPT_LAB_ID, PREFIX + KEPT_LAB_ID)
    elif not lab_ids:
        print("no lab")


def down(ids: list[str]) -> None:
    """Remove the labs with these ids; by default, the lab of ``up`` and all abandoned labs."""
    removed_ids = remove_abandoned_labs() if not ids else []
    for lab_id in ids or [name for name in list_lab_ids() if name == KEPT_LAB_ID]:
        remove_lab(lab_id, kill_namespace_processes=False)
        removed_ids.append(lab_id)
    print(f"removed: {', '.join(removed_ids)}" if removed_ids else "nothing to remove")


def main() -> None:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.lab", description=__doc__)
    verbs = parser.add_subparsers(dest="verb", required=True)
    verbs.add_parser("up").add_argument("count", type=int, nargs="?", default=3)
    verbs.add_parser("status")
    verbs.add_parser("down").add_argument("ids", nargs="*")
    arguments = parser.parse_args()
    try:
        if arguments.verb == "up":
            up(arguments.count)
        elif arguments.verb == "down":
            down(arguments.ids)
        else:
            status()
    except LabError as error:
        sys.exit(f"lab: {error}")


if __name__ == "__main__":
    main()
