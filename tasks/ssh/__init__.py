"""Fabric and SSH: connections, host keys, the shell on a host, file transfers and tunnels."""
