"""A lab of real Debian hosts in containers, and the cached programs that tests run."""
