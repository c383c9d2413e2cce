"""Breaks each part of a serving cluster in turn; check-cluster has to say so, or its promises are put to the test."""
