"""The interface of all kinds of hosts: how to observe, hold, stop, switch and start a member, and to read its logs.

A method whose name ends with ``_script`` returns commands for :meth:`tasks.machines.ssh.shell.Shell.run`. All are safe
to repeat. They never check whether a member is healthy: a service can be active while its member is not.

A restore takes the same steps on every kind:

1. It writes ``HELD=yes`` to the host's state file, and runs :meth:`HostKind.hold_script`.
2. It switches the member: it writes the state file again, with the new data directory, and without the hold.
3. It runs :meth:`HostKind.start_script`, which starts etcd on the data that the state file names.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar, Literal

from tasks.base.config.cluster import Cluster, Host
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts, ServiceFact
from tasks.machines.hosts.kinds.kill_timer import RUNNING_VERSION_SCRIPT, with_kill_timer
from tasks.machines.ssh.scripts import FileWrite, load_script

#: Shell functions for the kinds whose members root manages.
MEMBER_SETTINGS_FUNCTIONS = load_script(__file__, "member_settings.sh")

MAX_SERVICE_RESTARTS = 3  # automatic restarts after which flows stop waiting for a member; its manager never gives up
#: etcd gets SIGTERM, flushes and ends in a few seconds; both managers kill it within this time.
SERVICE_STOP_SECONDS = 90

#: One of the two ports on which a member asks for a certificate.
MemberPort = Literal["client", "peer"]


@dataclass(frozen=True)
class DirectorySpec:
    """A directory that must exist on a host before its files are written."""

    path: str
    mode: int
    owner: str
    group: str


@dataclass(frozen=True)
class HostKind(ABC):
    """How the member on one host is run. :func:`tasks.machines.hosts.kinds.get_host_kind` chooses the class."""

    host: Host

    # --- What it permits, and what it guarantees

    #: Whether etcd-flows may change the member's programs, settings and certificates. If not, only its data is managed,
    #: and the cluster file does not say which settings it runs with.
    permits_setup_changes: ClassVar[bool]
    #: Whether every start reads the state file, whoever causes it. If not, the member also starts without that file,
    #: and only :meth:`start_script` gives it the data and the settings that the file names.
    reads_state_file: ClassVar[bool]
    #: Whether etcd is known to serve metrics on the host's metrics port.
    guarantees_metrics_port: ClassVar[bool]
    #: Whether the permit to start without data is removed exactly when the member becomes ready.
    keeps_start_permit_until_ready: ClassVar[bool] = False
    #: Whether several members may share a machine, each with all its files below its own prefix.
    permits_shared_machine: ClassVar[bool] = False
    #: Whether scripts have to run as root.
    needs_root: ClassVar[bool] = True

    # --- Its words in plans and messages

    #: What runs etcd.
    manager_name: ClassVar[str]
    #: Summaries of the steps with :meth:`start_script` and :meth:`stop_and_disable_script`.
    start_summary: ClassVar[str] = "start etcd"
    stop_summary: ClassVar[str] = "stop etcd, and do not start it at boot"
    #: Follows "etcd is running" for a member that is enabled.
    enabled_note: ClassVar[str] = ""
    #: Follows the advice to edit a file of the service, if the change needs more to take effect.
    reload_note: ClassVar[str] = ""

    # --- Observe

    #: Programs that its scripts call, in addition to those that every host needs.
    required_programs: ClassVar[tuple[str, ...]] = ()
    #: Where kubeadm may have left the manifest of another etcd, and certificates of clients, on the same machine.
    neighbor_manifest_paths: ClassVar[tuple[str, ...]] = ()
    neighbor_certificate_paths: ClassVar[tuple[str, ...]] = ()

    @abstractmethod
    def prelude_script(self) -> str:
        """Return the shell variables and functions that are put in front of every script on this host."""

    def require_settings_script(self, *, with_next_start: bool = False) -> str:
        """Return the commands that have to come before those that use the settings of the running member.

        They may end the script, for :meth:`read_required_settings`. So all commands before them must be safe to repeat,
        and the script must have no input.
        """
        return ""

    def read_required_settings(self, code: int, stdout: bytes) -> bool:
        """Whether a script with this exit code and output has to be sent again, with a new :meth:`prelude_script`.

        Raises:
            CommandFailed: The output is damaged.
        """
        return False

    @abstractmethod
    def format_file_source(self, path: str) -> str:
        """Return the words that tell ``report_file`` of ``observe.sh`` where to read the file with this path."""

    @abstractmethod
    def report_version_script(self, program: str, user: str) -> str:
        """Return the commands that report the version of etcd, with the functions of ``observe.sh``.

        Args:
            program: Where etcd-flows installs etcd.
            user: The user that the cluster file runs etcd as.
        """

    @abstractmethod
    def report_service_script(self) -> str:
        """Return the commands that report the service and its process, for :meth:`parse_service`."""

    @abstractmethod
    def parse_service(self, lines: FactLines) -> ServiceFact:
        """Return the state of the service, without the facts of its process; unknown if it was not reported.

        Raises:
            ValueError: The output is damaged.
        """

    @abstractmethod
    def report_next_start_script(self, facts: HostFacts) -> str:
        """Return the commands that report what a restart would find, with ``../next_start.sh``; empty if it can't."""

    @abstractmethod
    def get_settings(self, facts: HostFacts) -> dict[str, str]:
        """Return the member's settings by the names of their variables, as far as the facts show them."""

    @abstractmethod
    def status_script(self) -> str:
        """Print ``ACTIVE PID RESTARTS``: a state as in systemd, PID 0 without a process, automatic restarts only."""

    def ready_test_script(self) -> str:
        """Return a shell test of the state ``$1`` that fails while the manager knows that etcd does not serve yet."""
        return ":"

    def has_start_failed(self, pid: int, restarts: int) -> bool:
        """Whether a service that is ``activating`` has failed, and is not only loading its data."""
        return pid == 0 or restarts >= MAX_SERVICE_RESTARTS

    def is_restarted_process(self, program: str) -> bool:
        """Whether a process of this program counts as the member while that is being restarted, whatever its id."""
        return False

    # --- Reach the running member

    @abstractmethod
    def etcdctl_words(self) -> tuple[str, ...]:
        """Return the command line of etcdctl for the member's own endpoint, with a certificate that it accepts."""

    @abstractmethod
    def read_key_pair_script(self, port: MemberPort) -> str:
        """Print a certificate and its key with which one can connect to this port of the member."""

    # --- Hold and stop

    def hold_script(self, kill_after: float | None = None) -> str:
        """Stop a member that its state file holds, so that not even a reboot starts it; fail if etcd still runs.

        Args:
            kill_after: Seconds after which etcd is killed if it has not stopped; None: it is not killed early.
        """
        hold = self._hold_script()
        if kill_after is None:
            return hold
        timed_hold = with_kill_timer(hold, kill_after, self.status_script(), self._running_version_script())
        return timed_hold + self._forget_failure_script()

    @abstractmethod
    def _hold_script(self) -> str:
        """As :meth:`hold_script`, without killing etcd early."""

    def _running_version_script(self) -> str:
        """Print what ``etcd --version`` does for the running process, ``$pid``."""
        return RUNNING_VERSION_SCRIPT

    def _forget_failure_script(self) -> str:
        """Make the manager forget that etcd was killed."""
        return ""

    @abstractmethod
    def stop_script(self) -> str:
        """Stop etcd, and fail if it is still running afterwards. It may start again at boot."""

    @abstractmethod
    def stop_and_disable_script(self) -> str:
        """Stop etcd, and make sure that it does not start at boot."""

    # --- Switch to other data

    @abstractmethod
    def choose_adopted_data_dir(self, data_dir: str, timeline_dir: str) -> str:
        """Return the directory that gets the record when existing data gets its first timeline.

        Args:
            data_dir: Where that data is.
            timeline_dir: The usual directory of that timeline.
        """

    @abstractmethod
    def adopt_data_script(self, directory: str) -> str:
        """Make the existing data appear in the result of :meth:`choose_adopted_data_dir`; runs as the data's owner."""

    @abstractmethod
    def verify_open_data_script(self) -> str:
        """Fail if the running member has opened other data than the state file names; empty if it never can."""

    # --- Start

    @abstractmethod
    def start_script(self) -> str:
        """Start etcd on the data that the state file names, now and at every boot; a held member does not start.

        It does not wait, since etcd is ready only once there is a quorum. A running member is not restarted.
        """

    def reload_script(self) -> str:
        """Make the manager read its files again."""
        return ""

    def restart_script(self) -> str:
        """Restart etcd with its current files; waits until the old process has ended, not for the new one."""
        return self.reload_script() + self.stop_script() + self.start_script()

    # --- Read logs

    @property
    @abstractmethod
    def log_location(self) -> str:
        """Where the logs of etcd are: the plural subject of a sentence in messages."""

    @property
    def join_log_location(self) -> str:
        """As :attr:`log_location`, for a member that joins its cluster."""
        return self.log_location

    @abstractmethod
    def read_log_script(self, lines: int) -> str:
        """Print the newest lines of etcd's log."""

    @abstractmethod
    def report_failure_script(self) -> str:
        """Print what :func:`tasks.machines.hosts.service_logs.explain_service_failure` reads."""

    # --- Set up; see :attr:`permits_setup_changes`

    #: Owner and group of the files that etcd-flows writes; empty for the user that runs the scripts.
    file_owner: ClassVar[str] = "root"

    def get_data_owner(self, cluster: Cluster) -> str:
        """Return the owner of the data, who also reads the settings; empty for the user that runs the scripts."""
        return cluster.etcd.user

    def get_key_permissions(self, cluster: Cluster) -> tuple[int, str]:
        """Return mode and group of the private keys that etcd reads."""
        return 0o600, "root"

    def get_system_user(self, cluster: Cluster) -> str:
        """Return the user that etcd-flows creates for etcd, and gives the data to; empty if there is none."""
        return ""

    @property
    def unit_file(self) -> str:
        """Path of the systemd unit that etcd-flows writes; empty if it writes none."""
        return ""

    @property
    def service_paths(self) -> tuple[str, ...]:
        """Paths of the files in which etcd-flows defines the service, or would do so after an adoption."""
        return ()

    @property
    def config_dirs(self) -> tuple[DirectorySpec, ...]:
        """The directories that the config files and the service need, parents first, without the data directory."""
        return (DirectorySpec(self.host.paths.env_file.rpartition("/")[0], 0o755, "root", "root"),)

    @abstractmethod
    def render_service_file(self, cluster: Cluster) -> FileWrite:
        """Return the file that defines the service.

        Raises:
            Refused: The kind permits no changes of its setup.
            InputError: The manager could not work with the host's paths.
        """

    def forget_service_script(self) -> str:
        """Make the manager forget the service, after its files were removed."""
        return ""

    @abstractmethod
    def restart_and_defragment_script(self, setting: str) -> str:
        """Restart etcd, and defragment its database before it serves again.

        Args:
            setting: The variable that makes etcd do so at its start.

        Raises:
            Refused: The kind permits no changes of its setup.
        """
