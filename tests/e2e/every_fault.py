"""Each part of a serving cluster is broken in turn: check-cluster names the cause, or its promises are kept.

``make promises`` runs this, in about two hours. ``FAULTS`` selects some, by a regular expression for their names.
"""

import os
import re

import pytest

from tests.support.promises.faults import FAULT_TABLES
from tests.support.promises.fixtures import site
from tests.support.promises.trial import Trial
from tests.support.robustness.site import Site
from tests.support.skips import needs_real_power_cuts

__all__ = ["site"]

pytestmark = [*needs_real_power_cuts(), pytest.mark.timeout(4 * 3600)]


def test_a_fault_is_named_or_breaks_no_promise(site: Site) -> None:
    site.reset(is_large=False)
    all_faults = [fault for list_faults in FAULT_TABLES.values() for fault in list_faults(site)]
    faults = [fault for fault in all_faults if re.search(os.environ.get("FAULTS", ""), fault.name)]
    assert Trial(site).list_failures(faults) == []
