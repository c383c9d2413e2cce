"""A plan as Prefect's artifact view shows it, which is half a window wide."""

from __future__ import annotations

from dataclasses import dataclass

from tasks.plans.model import Step, make_plan
from tasks.plans.phases import HostPhase
from tasks.plans.render import as_markdown


@dataclass(frozen=True)
class Nothing:
    """An action."""

    def fingerprint(self) -> str:
        return "nothing"

    def apply(self, *_: object) -> None:
        """Makes it an action on one host."""


def test_notes_are_a_list_and_hosts_with_the_same_to_do_stand_together() -> None:
    bare = Step("etcd-01", "hold", "stop etcd", Nothing())
    told = Step("etcd-01", "pki", "issue server", Nothing(), why="it is missing")
    same = (bare, Step("etcd-02", "hold", "stop etcd", Nothing()))
    more = Step("etcd-01", "env", "write env file", Nothing(), changes=("+ ETCD_NAME=`x`",))
    phases = (HostPhase("change-host", "stop", same), HostPhase("change-host", "prepare", (told, more)))
    text = as_markdown(make_plan("disaster-restore", "prod-a", phases, notes=("first", "second")))
    assert "* first\n* second\n" in text
    assert "## 1. stop (2 hosts in parallel)\n\n* **etcd-01, etcd-02**: stop etcd\n" in text
    assert (
        "## 2. prepare\n\n* **etcd-01**\n  1. issue server *(it is missing)*\n  2. write env file\n"
        "     * `+ ETCD_NAME='x'`\n"
    ) in text
