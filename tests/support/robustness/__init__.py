"""Random histories of faults on real hosts, after which the advice is followed and judged: ``make robustness``."""
