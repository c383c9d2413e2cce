"""A check that a worker runs prepares the repair of an emptied member, and only the cluster's receivers hear of it."""

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from deployments.cli.commands import demo
from tasks.base.local.user import describe_local_user
from tests.lab.system import LabError, wait_until
from tests.support.etcd.loopback import CLI
from tests.support.ports import free_ports
from tests.support.prefect.webhooks import Webhook
from tests.support.prefect.worker_site import WorkerSite, run_worker_site

# Extended: ten runs of a worker. The soak has the automatic repair, and the watcher.
pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(1200)]

SAVE_EMPTY_BLOCK = """
import sys
from prefect.blocks.notifications import CustomWebhookNotificationBlock
CustomWebhookNotificationBlock(name="all", url=sys.argv[1]).save("all")
"""


@dataclass
class Service:
    """A worker for the cluster `real`; `other` is only registered. The webhooks are by cluster, and `all`."""

    site: WorkerSite
    webhooks: dict[str, Webhook]

    def check(self) -> None:
        deployment = self.site.request("/deployments/name/check-cluster/real-check-cluster")
        run = self.site.request(f"/deployments/{deployment['id']}/create_flow_run", {})
        self.wait_for_state(run, "Completed", "Degraded", "Failed")

    def wait_for_state(self, run: dict[str, Any], *names: str) -> str:
        def read_state() -> Any:
            return self.site.request(f"/flow_runs/{run['id']}")["state"]

        with suppress(LabError):
            wait_until(f"the run is {names}", lambda: read_state()["name"] in names, 120)
        state = read_state()
        assert state["name"] in names, f"{state['message']}\n{(self.site.directory / 'first.log').read_text()[-5000:]}"
        return str(state["message"])

    def list_repairs(self) -> list[dict[str, Any]]:
        runs = self.site.request("/flow_runs/filter", {"flows": {"name": {"any_": ["replace-member"]}}})
        return sorted((run for run in runs if run["deployment_id"]), key=lambda run: run["created"])

    def wait_for_message(self, text: str, count: int = 1) -> str:
        def list_bodies() -> list[str]:
            return [message["body"] for message in self.webhooks["real"].bodies if text in message["body"]]

        wait_until(f"a message has {text!r}", lambda: len(list_bodies()) >= count, 60)
        assert len(list_bodies()) == count
        return list_bodies()[-1]

    def empty(self, member: str) -> None:
        host = self.site.directory / "hosts" / member
        demo.kill_processes_under(host)
        for wal in list(host.rglob("member/wal")):
            shutil.rmtree(wal.parent)


@pytest.fixture
def service(etcd_release_dir: Path) -> Iterator[Service]:
    webhooks = {name: Webhook() for name in ("real", "other", "all")}
    with run_worker_site() as site:
        hosts = [
            {"name": name, "address": "127.0.0.1", "prefix": str(site.directory / "hosts" / name)}
            | {"connection": "local", "service": "supervisor"}
            | dict(zip(("client_port", "peer_port", "metrics_port"), free_ports(3), strict=True))
            for name in ("etcd-01", "etcd-02", "etcd-03")
        ]
        (site.directory / "clusters").mkdir()
        (site.directory / "backups").mkdir()
        real: dict[str, Any] = {
            "hosts": hosts,
            "ssh": {"sudo": "none"},
            "etcd": {"release": {"source": str(etcd_release_dir), "cache": str(site.directory / "cache")}},
            "snapshots": {"stores": [{"name": "local", "directory": str(site.directory / "backups")}]},
        }
        other: dict[str, Any] = {"endpoints": [f"http://127.0.0.1:{free_ports(1)[0]}"]}
        for name, settings in {"real": real, "other": other}.items():
            document = {"name": name, "receivers": [{"name": "oncall", "webhook": {"url": webhooks[name].url}}]}
            (site.directory / f"clusters/{name}.yaml").write_text(yaml.safe_dump(document | settings))
        site.run(*CLI, "bootstrap-cluster", "real")
        site.run(sys.executable, "-c", SAVE_EMPTY_BLOCK, webhooks["all"].url)
        site.run(*CLI, "deploy", "--notify", "custom-webhook/all")
        site.run(*CLI, "deploy", "other")  # this keeps the receiver of `real`
        plan = json.loads(site.run(*CLI, "deploy", "--plan", "--json"))
        assert {*plan["automations"].values()} == {"keep"}
        for deployment in site.request("/deployments/filter", {}):
            site.request(f"/deployments/{deployment['id']}/pause_deployment", {})  # no schedule interferes
        site.start_worker("first")
        yield Service(site, webhooks)
    for webhook in webhooks.values():
        webhook.server.shutdown()


def test_a_repair_waits_for_approval_and_ends_if_the_fault_has_gone(service: Service) -> None:
    site = service.site
    service.empty("etcd-02")
    service.check()
    fault = service.wait_for_message("etcd-02 has lost its data")
    assert fault.splitlines()[-1].endswith("run: etcd-flows approve real"), "one next step, and no link to loopback"
    (unneeded,) = service.list_repairs()
    assert "promote etcd-02" in service.wait_for_message(f"etcd-flows approve real {unneeded['id']}")
    site.run(*CLI, "replace-member", "real", "etcd-02", "--confirm", "real")
    assert "etcd-02 is a full member now" in service.wait_for_message("Requested by")
    service.check()
    assert "the fault has gone" in service.wait_for_state(unneeded, "Skipped")
    service.wait_for_message("resolved after")
    service.check()  # the watcher would not need that
    assert "the fault has gone" in service.wait_for_message(f"Run {unneeded['id']} is Skipped")

    service.empty("etcd-02")
    service.check()
    _, repair = service.list_repairs()
    service.wait_for_state(repair, "AwaitingApproval")
    service.check()
    assert len(service.list_repairs()) == 2, "a second check starts no second repair"
    shown = site.run(*CLI, "approve", "real")
    assert "promote etcd-02" in shown
    assert f"etcd-flows approve real {repair['id']} --confirm real" in shown
    site.run(*CLI, "approve", "real", repair["id"][:13], "--confirm", "real", "--reason", "it is empty")
    assert "etcd-02 is a full member now" in service.wait_for_state(repair, "Completed")
    assert "Requested by the service" in service.wait_for_message(f"Approved by {describe_local_user()}: it is empty")

    service.empty("etcd-03")
    service.check()
    fault = service.wait_for_message("etcd-03 has lost its data")
    assert "another member was replaced less than a day ago" in fault
    assert "etcd-flows replace-member real etcd-03" in fault
    service.wait_for_message("resolved after", 2)
    assert len(service.list_repairs()) == 2

    bodies = {name: sorted(message["body"] for message in hook.bodies) for name, hook in service.webhooks.items()}
    assert len(bodies["real"]) == 11, "three faults, two plans, two replacements, and four ends"
    assert bodies == {"real": bodies["real"], "all": bodies["real"], "other": []}

    deployment = site.request("/deployments/name/replace-member/replace-member")
    parameters = {"cluster": "real", "member": "etcd-03"}
    unwanted = site.request(f"/deployments/{deployment['id']}/create_flow_run", {"parameters": parameters})
    service.wait_for_state(unwanted, "AwaitingApproval")
    site.run(*CLI, "approve", "real", unwanted["id"], "--reject")
    assert f"rejected by {describe_local_user()}" in service.wait_for_state(unwanted, "Rejected")
    service.check()
    service.wait_for_message(f"Run {unwanted['id']} is Rejected")

    (site.directory / "clusters/real.yaml").write_text("typo: 1")
    deployment = site.request("/deployments/name/check-cluster/real-check-cluster")
    service.wait_for_state(site.request(f"/deployments/{deployment['id']}/create_flow_run", {}), "BadInput")
    service.wait_for_message("its flows can't run")  # through the registered block, as the run knows no receiver
    message = service.webhooks["real"].bodies[-1]
    assert (message["cluster"], message["severity"], message["status"]) == ("real", "warning", "open")
