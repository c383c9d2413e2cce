"""A static pod: ``etcd.existing`` names a manifest, which kubeadm has written and the kubelet runs.

Hold: the kubelet runs every pod whose manifest is in its directory, and there is no other way to stop one. So
``pod_stop`` (the shell functions are in ``static_pod.sh``) does this:

1. It moves the manifest, unchanged, from ``/etc/kubernetes/manifests`` to ``/etc/kubernetes/manifests-stopped``, and
   syncs both directories. Not even a reboot starts the pod now.
2. It restarts the kubelet, which would otherwise wait up to five minutes before it starts a pod that has crashed.
3. It ends the process: a kubelet that has not reached an API server since it started leaves it running.

Start: unless the state file still has ``HELD=yes``, the new data is linked (see
:mod:`tasks.machines.hosts.kinds.other_setup`), and ``pod_start`` moves the manifest back. If the kubelet then waits for
the node's API server, that is ended.

The other pods of the control plane are stopped and started in the same way, by hooks that each restore gets. A host on
which the kubelet would run a copy of a manifest can't be held, and is refused:
:mod:`tasks.machines.install.static_pod_checks`.
"""

import posixpath
import shlex

from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts, ServiceFact
from tasks.machines.hosts.kinds.other_setup import OtherSetupHost
from tasks.machines.hosts.service_logs import REPORT_FUNCTIONS, explain_service_failure, has_rejected_data
from tasks.machines.hosts.static_pods import find_pod_by_manifest
from tasks.machines.ssh.scripts import load_script, shell_assignments

_FUNCTIONS = load_script(__file__, "static_pod.sh")


class StaticPodHost(OtherSetupHost):
    """A host whose kubelet runs etcd."""

    required_programs = ("systemctl", "systemd-run")

    manager_name = "the kubelet"

    @property
    def stopped_manifests_dir(self) -> str:
        """The directory with the manifests of stopped pods, next to the kubelet's."""
        return f"{posixpath.dirname(self.host.existing)}-stopped"

    def _functions_script(self) -> str:
        return shell_assignments(etcd_aside=self.stopped_manifests_dir) + _FUNCTIONS

    def report_service_script(self) -> str:
        """The state of the pod, and the manifests of etcd and Kubernetes."""
        return f"{REPORT_FUNCTIONS}report_pod\nreport_manifests\nreport_other_settings"

    def report_next_start_script(self, facts: HostFacts) -> str:
        """The kubelet restarts a pod whose manifest has changed, so the next start has the same settings.

        It may run a copy of the manifest instead, so only the volumes that all copies have are compared.
        """
        pod = find_pod_by_manifest(facts.static_pods, self.host.existing)
        copies = [other for other in facts.static_pods if pod and other.name == pod.name and not other.stopped]
        mounts = [
            (path, host_path)
            for path, host_path in (pod.mounts.items() if pod else ())
            if host_path and all(copy.mounts.get(path) == host_path for copy in copies)
        ]
        paths = [posixpath.normpath(path) for mount in mounts for path in mount]
        return f"etcd_find\nreport_pod_start {shlex.join(paths)}\n"

    def parse_service(self, lines: FactLines) -> ServiceFact:
        """Parse the state of the pod. It counts as enabled while its manifest is in place."""
        if lines.first("service_pod") is None:  # only the data was observed
            return ServiceFact(known=False)
        active, pid, _ = lines.first_text("service_pod").split()
        if active == "absent":
            return ServiceFact(known=False)
        report = lines.first_text("service_failure")
        return ServiceFact(
            known=True,
            active=active,
            enabled=active != "inactive",
            main_pid=int(pid),
            failure=explain_service_failure(report) if report else "",
            rejects_data=has_rejected_data(report),
        )

    def _service_status_script(self) -> str:
        """Derive the state from the manifest and the process; restarts are not counted."""
        return "pod_status\n"

    def is_restarted_process(self, program: str) -> bool:
        """Any etcd: each start is in a new container, so no unit identifies it."""
        return program == "etcd"

    def _hold_script(self) -> str:
        """A pod that is stopped is also held."""
        return self.stop_script()

    def _running_version_script(self) -> str:
        """The path of the program is one inside the container."""
        return "etcd_find; etcd_version"

    def stop_script(self) -> str:
        """Move the manifest away, restart the kubelet, and end the process."""
        return "pod_stop\n"

    def stop_and_disable_script(self) -> str:
        """Stop it: without its manifest, the pod does not start at boot."""
        return self.stop_script()

    def _start_service_script(self) -> str:
        """Move the manifest back."""
        return "pod_start\n"

    @property
    def log_location(self) -> str:
        """The kubelet's directory for logs, and its own."""
        return "the logs below /var/log/pods on the host, or `journalctl -u kubelet`"

    def read_log_script(self, lines: int) -> str:
        """Print the newest lines of each log that the kubelet has kept of etcd's containers, and its own error."""
        return f"pod_log {lines}\nmanifest_complaint\n"

    def _report_service_failure_script(self) -> str:
        """Print the problems at the end of the log."""
        return f"{REPORT_FUNCTIONS}pod_report"
