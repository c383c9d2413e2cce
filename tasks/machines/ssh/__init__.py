"""Fabric and SSH: connections, host keys, the shell on a host, file transfers and tunnels."""

from tasks.machines.ssh.memory import share_heap_among_threads

# This is done on import, since Prefect starts its threads before it calls a flow.
share_heap_among_threads()
