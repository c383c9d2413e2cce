"""Which command replaces a certificate."""

from contextlib import suppress
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.errors import EtcdFlowsError
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.pki.rotation_files import read_ca_rotation

#: How to continue a replacement of the CA, by its next stage.
_ROTATION_INSTRUCTIONS = {
    "issue": "once all clients trust the new CA, let it issue the certificates",
    "retire": "once all clients have certificates of the new CA, remove the old one",
}


class RenewalAdvice(NamedTuple):
    """What to do about a certificate, and the command that does it."""

    instruction: str
    command: Command

    @property
    def remedy(self) -> Message:
        """The instruction and the command in one line, for a finding."""
        return Message(f"{self.instruction}: ", self.command)


def read_next_rotation_stage(cluster: Cluster) -> str:
    """Read from the state directory which stage of rotate-ca is next: ``trust``, ``issue`` or ``retire``."""
    with suppress(EtcdFlowsError):  # without the CA's files, rotate-ca names the stage on the machine that has them
        return read_ca_rotation(cluster.pki).next_stage
    return "trust"


def lacks_ca_key(cluster: Cluster) -> bool:
    """Whether only the operator can bring the CA's key to this machine; encrypted backups contain it."""
    if cluster.is_externally_managed or cluster.snapshots.encryption.enabled:
        return False
    with suppress(EtcdFlowsError):  # check-cluster reports files that can't be read
        authority = load_ca_without_key(cluster)
        return authority is None or not authority.can_issue
    return False


def advise_renewal(cluster: Cluster, cert_name: str, rotation_stage: str) -> RenewalAdvice:
    """Say how to replace a certificate, given by its file name without ``.crt``."""
    if cert_name == "ca":
        command = Command("rotate-ca", "--stage", rotation_stage, "--plan", cluster=cluster)
        return RenewalAdvice(_ROTATION_INSTRUCTIONS.get(rotation_stage, "replace it"), command)
    return RenewalAdvice("replace it", Command("renew-certificates", cluster=cluster))
