"""The kinds of hosts: who has set up a member, and what runs it. Each kind is one class, in one module.

==========================  =========================  =====================  ===========================
module                      what runs etcd             who has set it up      how a member is held
==========================  =========================  =====================  ===========================
:mod:`.own_unit`            systemd                    etcd-flows             its unit refuses to start
:mod:`.other_unit`          systemd                    another tool           its unit is disabled
:mod:`.static_pod`          the kubelet                kubeadm                its manifest is moved away
:mod:`.supervisor`          supervisord, for the demo  etcd-flows             supervisord is shut down
==========================  =========================  =====================  ===========================

:mod:`.base` has the interface. :mod:`.own_setup`, :mod:`.other_setup` and :mod:`.systemd` have what two kinds share.
``tests/e2e/test_host_kinds.py`` is the contract that each kind has to pass.
"""

from tasks.base.config.cluster import Host
from tasks.machines.hosts.kinds.base import HostKind
from tasks.machines.hosts.kinds.other_unit import OtherUnitHost
from tasks.machines.hosts.kinds.own_unit import OwnUnitHost
from tasks.machines.hosts.kinds.static_pod import StaticPodHost
from tasks.machines.hosts.kinds.supervisor import SupervisorHost


def get_host_kind(host: Host) -> HostKind:
    """Return the class that knows how the member on this host is run."""
    if host.service == "supervisor":
        return SupervisorHost(host)
    if host.service == "static-pod":
        return StaticPodHost(host)
    return OtherUnitHost(host) if host.existing else OwnUnitHost(host)


def describe_log_location(host: Host) -> str:
    """Where the logs of etcd on a host are: the plural subject of a sentence in messages."""
    return get_host_kind(host).log_location


def see_log_remedy(host: Host) -> str:
    """The remedy for a problem that only etcd's log on a host explains."""
    return f"{describe_log_location(host)} show the reason"
