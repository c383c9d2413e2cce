"""Refusing hosts whose kubelet would run something else than the cluster file says. Pure."""

import posixpath
import shlex
from collections.abc import Iterator

from tasks.base.config.cluster import Host
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.errors import Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.static_pods import CONTROL_PLANE_PODS, StaticPod, find_pod_by_manifest
from tasks.machines.timelines.host_timelines import get_state_file


def static_pod_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Why etcd-flows could not start the host's member, or give it other data; empty if it can."""
    etcd_pod = find_pod_by_manifest(facts.static_pods, host.existing)
    if etcd_pod is None:
        return ()
    # Their remedy restarts the member, so while that runs, they must not keep the other members from being repaired.
    manifest_errors = () if facts.service.running else tuple(other_manifest_errors(host, facts))
    if _different_data_error(host, facts, etcd_pod):  # which data directory is right is not known yet
        return manifest_errors
    return (*manifest_errors, *_data_dir_errors(host, facts, etcd_pod))


def _different_data_error(host: Host, facts: HostFacts, etcd_pod: StaticPod) -> Refused | None:
    """The kubelet may be running the copy. Moving that away would then start etcd on outdated data."""
    pods = [pod for pod in facts.static_pods if pod.name == etcd_pod.name and (pod == etcd_pod or not pod.stopped)]
    data_dirs = {pod.path: pod.host_path(pod.flags["data-dir"]) for pod in pods if pod.flags.get("data-dir")}
    data_dirs = {path: data_dir for path, data_dir in data_dirs.items() if data_dir}
    wal_dirs = sorted({f"{data_dir}/member/wal" for data_dir in data_dirs.values()})
    if len(wal_dirs) < 2:
        return None
    choices = ", ".join(f"{path} has {data_dir}" for path, data_dir in data_dirs.items())
    return Refused(
        f"the kubelet runs one of several manifests that give etcd different data: {choices}",
        host=host.name,
        remedy=f"keep the one whose data was written last, as {host.existing}, and move the others out of that "
        f"directory; to see which that is, run `{shlex.join(['ls', '-lt', '--full-time', *wal_dirs])}` on {host.name}",
    )


def other_manifest_errors(host: Host, facts: HostFacts) -> Iterator[Refused]:
    """Yield why pods can't be stopped by moving their manifests away: the kubelet would run a copy, on the old data."""
    etcd_pod = find_pod_by_manifest(facts.static_pods, host.existing)
    if etcd_pod is None:
        return
    if error := _different_data_error(host, facts, etcd_pod):
        yield error
        return
    directory = posixpath.dirname(host.existing)
    usual_paths = {etcd_pod.name: host.existing, **{name: f"{directory}/{name}.yaml" for name in CONTROL_PLANE_PODS}}
    file_names = {posixpath.basename(pod.path) for pod in facts.static_pods}
    copies = []
    for pod in facts.static_pods:
        usual_path = usual_paths.get(pod.name, pod.path)
        if pod.stopped or pod.path == usual_path:
            continue
        if posixpath.basename(usual_path) in file_names:
            copies.append(pod.path)
        else:
            message = f"the manifest of {pod.name} is {pod.path}, so etcd-flows could not stop that pod"
            yield Refused(
                message, host=host.name, remedy=f"run on the host: {shlex.join(['mv', pod.path, usual_path])}"
            )
    if copies:
        move = shlex.join(["mv", "--backup=numbered", *copies, f"{posixpath.dirname(directory)}/"])
        yield Refused(
            f"the kubelet also runs copies of manifests, so their pods could not be stopped: {', '.join(copies)}",
            host=host.name,
            remedy=f"move them, on one host at a time, since that stops these pods; on {host.name}, run `{move}`",
        )


def _data_dir_errors(host: Host, facts: HostFacts, pod: StaticPod) -> Iterator[Refused]:
    planned = facts.service.planned
    if not (path_in_pod := planned.values.get("ETCD_DATA_DIR") if planned else pod.flags.get("data-dir")):
        return
    data_dir, state_file = pod.host_path(path_in_pod), get_state_file(facts)
    if not data_dir:
        yield Refused(
            f"{pod.path} has no hostPath volume for --data-dir={path_in_pod}: the data ends with the container",
            host=host.name,
            remedy="take a backup, then correct the manifest",
        )
    elif data_dir != posixpath.normpath(host.paths.data_dir):
        yield Refused(
            f"{pod.path} gives etcd the data in {data_dir}, but the cluster file has {host.paths.data_dir}",
            host=host.name,
            remedy=f"set data_dir: {format_yaml_value(data_dir)} for this host, or etcd.data_dir for all",
        )
    elif state_file and not f"{state_file.data_dir}/".startswith(f"{data_dir}/"):
        yield Refused(
            f"etcd was moved to {data_dir} since etcd-flows has last started it on {state_file.data_dir}",
            host=host.name,
            remedy=f"delete that record on the host: {shlex.join(['rm', host.paths.state_file])}",
        )
