"""Measurements and reference implementations for the benchmarks."""
