"""What the kinds have in common whose members another tool has set up (``etcd.existing``).

That setup is never changed, so etcd always opens ``DATA_DIR/member``, and knows nothing of the state file. A member is
switched by making that name a link to the data that the state file names; ``etcd_place`` in ``other_setup.sh`` does so
before each start, and refuses while the member is held. Settings and certificates are those of the running process.
"""

import posixpath
import shlex
from abc import abstractmethod

from tasks.base.config.cluster import Cluster
from tasks.base.proxy import UNSET_PROXY_SETTING
from tasks.errors import Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds.base import MEMBER_SETTINGS_FUNCTIONS, HostKind, MemberPort
from tasks.machines.hosts.service_logs import REPORT_FUNCTIONS
from tasks.machines.hosts.settings import exchange
from tasks.machines.hosts.settings.sources import SOURCE_FUNCTIONS
from tasks.machines.ssh.scripts import DURABLE_FUNCTIONS, FileWrite, load_script, shell_assignments

_FUNCTIONS = load_script(__file__, "other_setup.sh")
_DATA_FUNCTIONS = load_script(__file__, "other_setup_data.sh")

#: Settings that name a certificate, by the name that it has on our own hosts.
_SETTING_BY_CERTIFICATE = {
    "ca.crt": "ETCD_TRUSTED_CA_FILE",
    "server.crt": "ETCD_CERT_FILE",
    "peer.crt": "ETCD_PEER_CERT_FILE",
}

# The data of another tool's member gets a name here, and moves there when its member starts on other data.
_LINK_EXISTING_DATA_SCRIPT = """
mkdir -p -m 0700 -- "$path"
[ -e "$path/member" ] || ln -sT ../member "$path/member"
"""


class OtherSetupHost(HostKind):
    """A host on which another tool has set up etcd. Only the member's data is managed."""

    permits_setup_changes = False
    reads_state_file = False
    guarantees_metrics_port = False

    @property
    def _join_unit(self) -> str:
        return f"etcd-flows-join-{self.host.client_port}" if self.host.paths.prefix else "etcd-flows-join"

    @property
    def join_log_location(self) -> str:
        """It runs in a temporary unit first."""
        return f"`journalctl -u {self._join_unit}`, {self.log_location}"

    def prelude_script(self) -> str:
        """The functions of ``other_setup.sh``, and those that it needs from the kind."""
        host = self.host
        values = shell_assignments(
            etcd_base=host.paths.data_dir,
            etcd_state=host.paths.state_file,
            etcd_bin=host.paths.install_dir,
            etcd_port=str(host.client_port),
            etcd_runs=host.existing,
            etcd_peer_port=str(host.peer_port),
            etcd_join_unit=self._join_unit,
            etcd_unset_proxy=UNSET_PROXY_SETTING,
            etcd_data_functions=DURABLE_FUNCTIONS + _DATA_FUNCTIONS,
        )
        functions = _DATA_FUNCTIONS + MEMBER_SETTINGS_FUNCTIONS + SOURCE_FUNCTIONS + _FUNCTIONS
        return values + exchange.known_settings_script(host) + functions + self._functions_script()

    @abstractmethod
    def _functions_script(self) -> str:
        """Define the shell functions that are listed at the top of ``other_setup.sh``."""

    def require_settings_script(self, *, with_next_start: bool = False) -> str:
        """Find the member's process, and have the worker read its settings if they have changed."""
        return f"require_settings running{' next' if with_next_start else ''}\n"

    def read_required_settings(self, code: int, stdout: bytes) -> bool:
        """See :mod:`tasks.machines.hosts.settings.exchange`."""
        return exchange.read_required_settings(self.host, code, stdout)

    def status_script(self) -> str:
        """The status of the other tool's service, or of the temporary unit of a member that joins."""
        return f"print_member_status $(\n{self._service_status_script()})\n"

    @abstractmethod
    def _service_status_script(self) -> str:
        """As :meth:`status_script`, for the other tool's service."""

    def ready_test_script(self) -> str:
        """There has to be a process, whose settings say how to reach it: the kubelet or a script may start it later."""
        return f'{super().ready_test_script()} && etcd_find && [ "$etcd_pid" != 0 ]'

    def report_failure_script(self) -> str:
        """Report on the temporary unit of a member that joins, and otherwise on the other tool's service."""
        report_join = 'unit_report "$etcd_join_unit" "$(stat -c %Y -- "/run/$etcd_join_unit.env")"'
        report_service = self._report_service_failure_script()
        return f"if etcd_is_joining; then\n{REPORT_FUNCTIONS}{report_join}\nelse\n{report_service}\nfi"

    @abstractmethod
    def _report_service_failure_script(self) -> str:
        """As :meth:`report_failure_script`, for the other tool's service."""

    def format_file_source(self, path: str) -> str:
        """A certificate is where the member's settings say, and is read with the member's rights."""
        if setting := _SETTING_BY_CERTIFICATE.get(posixpath.basename(path)):
            return f'"$(etcd_file {setting} {shlex.quote(path)})" read_as_member'
        return shlex.quote(path)

    def report_version_script(self, program: str, user: str) -> str:
        """Report the version of the other tool's program, wherever it is."""
        return 'blob etcd "$(etcd_version)"'

    def get_settings(self, facts: HostFacts) -> dict[str, str]:
        """Return the settings of the running process; none if the member is stopped."""
        return facts.service.environ or {}

    def etcdctl_words(self) -> tuple[str, ...]:
        """A shell function that finds an etcdctl, and gives it a certificate that the member accepts."""
        return "member_etcdctl", f"--endpoints={self.host.client_url}"

    def read_key_pair_script(self, port: MemberPort) -> str:
        """The one with which etcdctl logs in, or with which the member itself is a client of its peers."""
        login = shlex.join(["print_login_key_pair", f"--endpoints={self.host.client_url}"])
        return self.require_settings_script() + (login if port == "client" else "read_etcd_key_pair ETCD_PEER")

    def choose_adopted_data_dir(self, data_dir: str, timeline_dir: str) -> str:
        """Data directly in the cluster file's directory gets that of its timeline, since a link will replace it."""
        return timeline_dir if data_dir == self.host.paths.data_dir else data_dir

    def adopt_data_script(self, directory: str) -> str:
        """Link the data from there; it is not moved while etcd runs."""
        return shell_assignments(path=directory) + _LINK_EXISTING_DATA_SCRIPT

    def verify_open_data_script(self) -> str:
        """Compare the open files of the process: the other tool's setup decides what it opens."""
        return "etcd_check_data\n"

    def start_script(self) -> str:
        """Link the data that the state file names, and start etcd. A member without data joins in a temporary unit."""
        return f'etcd_place\nif [ -z "$etcd_joins" ]; then\n{self._start_service_script()}fi\n'

    @abstractmethod
    def _start_service_script(self) -> str:
        """Have the other tool's setup start etcd, now and at every boot."""

    def render_service_file(self, cluster: Cluster) -> FileWrite:
        """Refuse: the other tool owns the service's file."""
        raise self._setup_change_error()

    def restart_and_defragment_script(self, setting: str) -> str:
        """Refuse: this would need another setting, and the other tool owns those."""
        raise self._setup_change_error()

    def _setup_change_error(self) -> Refused:
        message = f"etcd-flows does not change {self.host.existing}, which another tool manages"
        return Refused(message, host=self.host.name, remedy="use that tool")
