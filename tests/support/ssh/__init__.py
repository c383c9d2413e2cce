"""A real sshd."""
