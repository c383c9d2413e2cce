"""What experts do if one member has survived: ``etcd --force-new-cluster`` on its host, then one learner at a time.

It keeps no previous data, raises no revisions, and verifies nothing.
"""

import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.bench.manual_restore import KILL, READ, SETTINGS, build_ssh_options
from tests.support.cli.cluster_cli import STATE_FILE

#: Starts the member with further settings, which are read after all others, and count for this start only.
_START_WITH_SETTINGS = f"""
cp {STATE_FILE} /run/state.env
printf '%s\\n' "$@" >>{STATE_FILE}
systemctl start etcd
cp /run/state.env {STATE_FILE}
"""
_FORCE_NEW_CLUSTER = f"""set -eu
{KILL}
set -- ETCD_FORCE_NEW_CLUSTER=true
{_START_WITH_SETTINGS}
{READ}
"""
#: etcd refuses a change of members until it has been connected to the others for some time, and a promotion until the
#: learner has caught up.
_JOIN = f"""set -eu
{SETTINGS}
ask() {{
  until /opt/bin/etcdctl --endpoints "$survivor" --cacert "$ETCD_TRUSTED_CA_FILE" \\
    --cert "${{ETCD_CERT_FILE%/*}}/etcdctl-etcd-client.crt" --key "${{ETCD_CERT_FILE%/*}}/etcdctl-etcd-client.key" \\
    "$@" 2>/dev/null
  do sleep 0.05; done
}}
added=$(ask member add "$ETCD_NAME" --learner --peer-urls "$ETCD_INITIAL_ADVERTISE_PEER_URLS")
install -o etcd /dev/null "$ETCD_DATA_DIR/start-empty"
set -- $(echo "$added" | grep ^ETCD_INITIAL_CLUSTER)
{_START_WITH_SETTINGS}
set -- $added
ask member promote "$2"
"""


@dataclass(frozen=True)
class ManualQuorumRecovery:
    """An operator with ssh. Only the last host has data.

    Args:
        command_prefix: The words that run a program on the operator's machine.
    """

    lab: Lab
    hosts: Sequence[LabHost]
    command_prefix: tuple[str, ...] = ()

    def run(self) -> float:
        """Recover the cluster, and return the seconds until all members vote."""
        *emptied_hosts, survivor = self.hosts
        started_at = time.monotonic()
        self._ssh(survivor, _FORCE_NEW_CLUSTER)
        for host in emptied_hosts:
            self._ssh(host, f"survivor=https://{survivor.address}:2379\n{_JOIN}")
        return time.monotonic() - started_at

    def _ssh(self, host: LabHost, script: str) -> None:
        argv = [*self.command_prefix, "ssh", *build_ssh_options(self.lab), f"root@{host.address}", script]
        result = subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)
        assert result.returncode == 0, f"{host.name}: {result.stdout}{result.stderr}"
