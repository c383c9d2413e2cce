"""Applications with Services, owners and CRDs, and the accidents that happen to them."""

import json
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from tests.lab.system import wait_until
from tests.support.kubernetes.apiserver import ApiServer
from tests.support.kubernetes.services import SERVICE_SPECS, create_service, make_service
from tests.support.kubernetes.workloads import WIDGETS, Manifest, create_random_workload, make_manifest


def make_crd(plural: str, kind: str, group: str, scope: str = "Namespaced") -> Manifest:
    """Return a CRD whose objects may have any fields."""
    spec = {**WIDGETS["spec"], "group": group, "scope": scope, "names": {"plural": plural, "kind": kind}}
    return {**WIDGETS, "metadata": {"name": f"{plural}.{group}"}, "spec": spec}


#: Each application's namespace is owned by a Tenant.
TENANTS = make_crd("tenants", "Tenant", "example.com", "Cluster")


def create_crd(api: ApiServer, crd: Manifest) -> None:
    """Create a CRD, and wait until it is served."""
    api.kubectl("create", "-f-", stdin=json.dumps(crd))
    api.kubectl("wait", "--for=condition=Established", f"crd/{crd['metadata']['name']}")


@dataclass
class Application:
    """A namespace with a random workload, a Tenant of the same name, and a CRD of its own."""

    api: ApiServer
    name: str
    rng: random.Random

    @property
    def crd(self) -> Manifest:
        """The CRD of its Gadgets."""
        return make_crd("gadgets", "Gadget", f"{self.name}.example.com")

    def kubectl(self, *words: str, stdin: str = "") -> str:
        """Run kubectl in its namespace."""
        return self.api.kubectl("-n", self.name, *words, stdin=stdin)

    def create(self) -> None:
        """Create everything; :data:`TENANTS` and :data:`WIDGETS` have to exist."""
        create_random_workload(self.api, self.name, self.rng)
        create_crd(self.api, self.crd)
        tenant = self._create(make_manifest("example.com/v1", "Tenant", self.name))
        self.kubectl("patch", "namespace", self.name, "-p", json.dumps({"metadata": {"ownerReferences": [tenant]}}))
        self._create(make_manifest("rbac.authorization.k8s.io/v1", "ClusterRole", self.name), tenant)
        gadget = self._create(make_manifest(f"{self.name}.example.com/v1", "Gadget", "main"))
        part = self._create(make_manifest(f"{self.name}.example.com/v1", "Gadget", "part"), gadget)
        self._create(make_manifest("v1", "ConfigMap", "part"), part)
        self._create(make_service("public", **SERVICE_SPECS[self.rng.choice(["dual-stack", "balancer"])]), gadget)
        for kind in self.rng.sample(sorted(SERVICE_SPECS), 2):
            create_service(self.api, self.name, kind, **SERVICE_SPECS[kind])

    def _create(self, item: Manifest, owner: Manifest | None = None) -> Manifest:
        """Create an object, and return a reference to it."""
        item["metadata"]["ownerReferences"] = [owner] if owner else []
        uid = self.kubectl("create", "--validate=false", "-f-", "-ojsonpath={.metadata.uid}", stdin=json.dumps(item))
        return {"apiVersion": item["apiVersion"], "kind": item["kind"], "name": item["metadata"]["name"], "uid": uid}

    def choose_cascade(self) -> str:
        """Return an option of ``kubectl delete``."""
        return f"--cascade={self.rng.choice(['background', 'foreground'])}"


class IncidentRecipe(NamedTuple):
    """What an operator would type to find and undo an accident."""

    selectors: tuple[str, ...]  # of ``history``
    options: tuple[str, ...] = ("--prefix", "/registry/")  # of ``restore-keys --from``


def _delete_namespace(application: Application) -> IncidentRecipe:
    application.kubectl("delete", "namespace", application.name)
    return IncidentRecipe(("--namespace", application.name))


def _delete_tenant(application: Application) -> IncidentRecipe:
    application.kubectl("delete", "tenant", application.name, application.choose_cascade())
    path = f"/api/v1/namespaces/{application.name}"
    wait_until("the namespace is deleted", lambda: application.api.client.get(path).status_code == 404, 120)
    return IncidentRecipe(("--namespace", application.name))


def _delete_crd(application: Application) -> IncidentRecipe:
    name = application.crd["metadata"]["name"]
    application.kubectl("delete", "crd", name)
    return IncidentRecipe(("--resource", application.rng.choice(["crd", name])))


def _delete_gadget(application: Application) -> IncidentRecipe:
    resource = application.crd["metadata"]["name"]
    application.kubectl("delete", resource, "main", application.choose_cascade())
    return IncidentRecipe(("--resource", resource, "--namespace", application.name))


def _delete_controller(application: Application) -> IncidentRecipe:
    resource = application.rng.choice(["deployments", "statefulsets", "jobs"])
    name = application.rng.choice(application.kubectl("get", resource, "-oname").split())
    application.kubectl("delete", name, application.choose_cascade())
    return IncidentRecipe(("--resource", resource, "--namespace", application.name))


def _delete_services(application: Application) -> IncidentRecipe:
    application.kubectl("delete", "services", "--all")
    return IncidentRecipe(("--resource", "services", "--namespace", application.name))


def _close_ports(application: Application) -> IncidentRecipe:
    application.kubectl("patch", "service", "public", "-p", '{"spec": {"type": "ClusterIP"}}')
    options = ("--resource", "services", "--resource", "ranges", "--on-conflict", "overwrite")
    return IncidentRecipe(("--resource", "services", "--namespace", application.name), options)


#: Each causes an accident, and returns when kubectl is done; controllers may still be working.
ACCIDENTS: dict[str, Callable[[Application], IncidentRecipe]] = {
    "namespace": _delete_namespace,
    "tenant": _delete_tenant,
    "crd": _delete_crd,
    "gadget": _delete_gadget,
    "controller": _delete_controller,
    "services": _delete_services,
    "ports": _close_ports,
}
