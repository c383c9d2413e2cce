"""Certificates on simulated hosts."""
