"""The advice as check-cluster gives it, for a state that a test has made up."""

from unittest import mock

from flows.checks.refusals import CHECKS
from tasks.base.run import Run
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.observe import Observation
from tasks.health.registry import find_blockers, run_checks


def advise_with_blockers(evidence: Evidence) -> Advice:
    """Return the advice, after the flows that it names were asked whether they would refuse."""
    observation = Observation(evidence)
    with Run(), mock.patch("flows.checks.refusals.locate_etcd_release"):  # it would ask GitHub
        results = run_checks(CHECKS, observation)
    blockers = {flow: find_blockers(results, flow) for flow in observation.advice.flows}
    return observation.with_evidence(blockers=blockers).advice
