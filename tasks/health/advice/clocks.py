"""The advice for clocks that are wrong. Pure; :mod:`tasks.health.advice.diagnoses` has the conditions."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta

lazy from cryptography import x509

from tasks.base.next_steps import NextStep
from tasks.data.cluster.clocks import CORRECT_CLOCKS, describe_clock_offsets, find_clock_offsets
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import join_names, start_steps
from tasks.machines.pki.certificates import parse_pem_certificates
from tasks.machines.pki.renewal import host_cert_path


def advise_on_wrong_clocks(evidence: Evidence) -> Advice | None:
    """Advise on clocks that disagree about whether a certificate is valid. Renewing it would only add wrong dates."""
    facts, now = evidence.state.facts, datetime.now(UTC)
    offsets = find_clock_offsets(facts)
    if not offsets:
        return None
    times = [now, *(now + timedelta(seconds=offset) for offset in offsets.values())]
    if not any(_is_valid_only_at_some(certificate, times) for certificate in _list_certificates(evidence)):
        return None
    do_all_serve = len(evidence.state.serving_members) == len(evidence.cluster.hosts)
    step = NextStep("fix", f"On {join_names(offsets)} and on this machine, {CORRECT_CLOCKS}", members=tuple(offsets))
    return Advice(
        f"WRONG CLOCK: {describe_clock_offsets(offsets, facts)}.",
        (step, *start_steps(evidence)),
        tuple(offsets),
        details=("certificates that are valid by one clock are not by the other; do not renew them for that",),
        stake="all members still serve clients" if do_all_serve else "",
    )


def _list_certificates(evidence: Evidence) -> Iterator[x509.Certificate]:
    for name, facts in evidence.state.facts.items():
        for cert_name in ("server", "peer"):
            content = facts.file(host_cert_path(evidence.cluster.host(name), cert_name)).content
            with suppress(ValueError):  # other rows are about missing and damaged files
                yield from parse_pem_certificates(content or b"")


def _is_valid_only_at_some(certificate: x509.Certificate, times: list[datetime]) -> bool:
    verdicts = [certificate.not_valid_before_utc <= time <= certificate.not_valid_after_utc for time in times]
    return any(verdicts) and not all(verdicts)
