"""renew-certificates and rotate-ca. Creating and reading keys and certificates is in :mod:`tasks.machines.pki`."""
