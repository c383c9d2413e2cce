"""Tasks on hosts. They are retried after transient errors, such as a broken connection."""

from tasks.base.config.cluster import Host
from tasks.base.run import task
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery, read_host_facts
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import open_shell


@task("gather-facts", "facts {host.name}", is_transient_host_error)
def gather_host_facts(host: Host, query: FactQuery) -> HostFacts:
    """Collect the facts of one host; nothing is changed there."""
    with open_shell(host) as shell:
        return read_host_facts(shell, query)
