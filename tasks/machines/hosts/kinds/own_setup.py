"""What the kinds have in common whose members etcd-flows sets up.

Their service reads the state file at every start. So a member is switched by writing that file, and
:func:`start_guard_script` refuses to start it while it is held, whoever tries.
"""

import shlex

from tasks.machines.hosts.data_dir_files import PREPARED_RECORD_FILE, START_EMPTY_MARKER, TIMELINE_RECORD_FILE
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds.base import HostKind, MemberPort
from tasks.machines.ssh.scripts import PRINT_SYNC_COMMAND

#: Name of the client certificate for requests to members on their hosts.
ETCDCTL_CERT_NAME = "etcdctl-etcd-client"
MANAGED_FILE_HEADER = (
    "Written by etcd-flows from the cluster file, and written again on its next run: change the cluster file instead."
)


class OwnSetupHost(HostKind):
    """A host on which etcd-flows has installed etcd, with the paths and the settings of the cluster file."""

    permits_setup_changes = True
    reads_state_file = True
    guarantees_metrics_port = True

    def prelude_script(self) -> str:
        """Nothing: the cluster file says where everything is."""
        return ""

    def format_file_source(self, path: str) -> str:
        """Every file is at its own path."""
        return shlex.quote(path)

    def get_settings(self, facts: HostFacts) -> dict[str, str]:
        """Return the settings of the env file."""
        return parse_env_file(facts.file(self.host.paths.env_file).text)

    def etcdctl_words(self) -> tuple[str, ...]:
        """The installed etcdctl, with the client certificate that was issued for it."""
        paths = self.host.paths
        return (
            f"{paths.install_dir}/etcdctl",
            f"--endpoints={self.host.client_url}",
            f"--cacert={paths.pki_dir}/ca.crt",
            f"--cert={paths.pki_dir}/{ETCDCTL_CERT_NAME}.crt",
            f"--key={paths.pki_dir}/{ETCDCTL_CERT_NAME}.key",
        )

    def read_key_pair_script(self, port: MemberPort) -> str:
        """Print etcdctl's key pair for the client port, and the member's own for the peer port."""
        name = ETCDCTL_CERT_NAME if port == "client" else "peer"
        path = f"{self.host.paths.pki_dir}/{name}"
        return shlex.join(["cat", "--", f"{path}.crt", f"{path}.key"])

    def choose_adopted_data_dir(self, data_dir: str, timeline_dir: str) -> str:
        """The data stays where it is: the state file can name any directory."""
        return data_dir

    def adopt_data_script(self, directory: str) -> str:
        """Nothing: the data is already there."""
        return ""

    def verify_open_data_script(self) -> str:
        """Nothing: etcd gets its data directory from the state file."""
        return ""


def start_guard_script() -> str:
    """Shell commands that fail unless the member may start: only on the data in its state file, and not if it is held.

    A member without its data has lost its votes. Two of them would form a new, empty cluster with the old ids, and the
    remaining data would then look damaged (seen on etcd 3.6). Without a write-ahead log etcd starts from scratch,
    whatever else exists (its ``wal.Exist``). A member that joins, or that is part of a new cluster, may do that once.

    The commands run as etcd's user, since it can write where they work. They use the variables of the state file, and
    log in the same format as etcd.
    """
    missing = (
        "the data of timeline $TIMELINE is missing. If its disk is not mounted, mount it. Otherwise, "
        "check-cluster shows how to repair it"
    )
    lines = (
        """say() { printf '{"level":"fatal","msg":"refused to start: %s"}\\n' "$1" >&2; exit 1; }""",
        '[ "$HELD" != yes ] || say "this member is held for a restore; check-cluster shows how to continue"',
        'for dir in "${ETCD_DATA_DIR%/*}" "$ETCD_DATA_DIR" "$ETCD_DATA_DIR/member" "$ETCD_DATA_DIR/member/wal"',
        'do [ ! -e "$dir" ] || [ -x "$dir" ] || say "$dir: permission denied"',
        "done",
        f'cd "$ETCD_DATA_DIR" 2>/dev/null && {{ ls member/wal/*.wal || [ -e {START_EMPTY_MARKER} ]; }} '
        ">/dev/null 2>&1 || "
        f'say "{missing}"',
        f"[ ! -e {PREPARED_RECORD_FILE} ] || "
        f"{{ mv -fT {PREPARED_RECORD_FILE} {TIMELINE_RECORD_FILE} && $({PRINT_SYNC_COMMAND}) .; }}",
    )
    return "; ".join(lines)
