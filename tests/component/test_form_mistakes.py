"""Wrong values and combinations, generated from the declarations, end as the user's mistake in every form."""

import itertools
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from importlib import import_module
from typing import Any, get_args, get_origin

import pytest

from flows.declarations import FLOWS
from flows.declarations.backups import DisasterRestore, RestoreDrill, RestoreKeys, VerifySnapshots
from flows.declarations.clusters import BootstrapCluster, CheckCluster, RemoveMember, ReplaceMember
from flows.declarations.deployments import DEFAULT_WORK_POOL
from flows.declarations.options import FlowOption, FlowOptions, format_field_title
from flows.runtime.cluster_flow import get_direct_flow
from flows.runtime.prefect.advice import DeployedCluster
from flows.runtime.prefect.flow import format_flow_run_name
from flows.runtime.prefect.form_input import read_form_options
from tasks.base.messages import Options
from tasks.base.output.report import FlowFailed
from tasks.errors import EtcdFlowsError, InputError, Refused
from tests.support.prefect.demo_site import CLUSTER, DemoSite, create_demo_cluster
from tests.support.prefect.recording_run import RecordingRun

pytestmark = pytest.mark.component

#: Any text is right in these; a wrong confirmation has tests of its own.
FREE_TEXTS = ("reason", "requested_by", "confirm")
TYPO = "lastest"
#: Also what is left of a careless paste.
WRONG_TEXTS = (TYPO, "before {yesterday} 100% ü/..", "two\nlines")
#: No advice can contain their right values: paths, fingerprints, and what was lost or is to be removed.
FIELDS_THAT_ONLY_THE_USER_KNOWS = (
    *("file", "from_data_dir", "from_cluster", "trust_signers"),
    *("undo", "undelete", "keys", "resources", "names", "apply", "remove", "dead"),
)

#: A flow, and the values in its fields.
Form = tuple[type[FlowOptions], dict[str, Any]]


class FormRun(RecordingRun):
    """A run that a person has started from a form."""

    deployed = is_attended = True


@pytest.fixture(scope="module")
def site() -> Iterator[DemoSite]:
    with create_demo_cluster(member_count=1) as created_site, pytest.MonkeyPatch.context() as patch:
        created_site.run("snapshot-backup", CLUSTER)
        for name in ("ETCD_FLOWS_CLUSTERS", "XDG_STATE_HOME"):
            patch.setenv(name, created_site.environ[name])
        patch.chdir(created_site.directory)  # a wrong text may be a relative path, which a flow creates
        yield created_site


def make_value(option: FlowOption, text: str) -> Any:
    """A value of the option's type that is not its default."""
    if get_origin(option.type) is tuple:
        return [text]
    return {str: text, bool: True, int: 7, float: 7.0}.get(option.type) or get_args(option.type)[-1]


def fill_required_fields(declaration: type[FlowOptions]) -> dict[str, Any]:
    values = {option.name: make_value(option, "etcd-01") for option in declaration.options() if option.required}
    return values | ({"plan_only": True} if hasattr(declaration, "plan_only") else {})


def list_text_options(declaration: type[FlowOptions]) -> list[FlowOption]:
    options = declaration.options()
    return [option for option in options if option.type in (str, tuple[str, ...]) and option.name not in FREE_TEXTS]


def run_form(declaration: type[FlowOptions], values: dict[str, Any]) -> Any:
    """Run a flow as a worker does, and return its report."""
    module_name = declaration.flow.module_name
    flow = get_direct_flow(getattr(import_module(f"flows.{module_name}"), module_name))
    return flow.run(CLUSTER, read_form_options(declaration, values))


def submit_form(declaration: type[FlowOptions], values: dict[str, Any]) -> str:
    """Run a flow; return what is wrong with its end, or nothing."""
    with FormRun() as run:
        try:
            run_form(declaration, values)
        except EtcdFlowsError as error:
            is_finding = isinstance(error, FlowFailed) and declaration.flow.name == "preflight-cluster"
            if error.exit_code not in (InputError.exit_code, Refused.exit_code) and not is_finding:
                return f"{values}: {type(error).__name__}: {error}"
        except Exception as error:  # noqa: BLE001 - all crashes are listed
            return f"{values}: crashed: {error!r}"
    faults = [event for event in run.events if not event.endswith(".completed")]
    return f"{values}: sent {faults}" if faults else ""


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize("declaration", [*filter(list_text_options, FLOWS)], ids=lambda declared: declared.flow.name)
def test_a_wrong_text_in_any_field_is_no_failure_and_calls_nobody(declaration: type[FlowOptions]) -> None:
    forms = [
        fill_required_fields(declaration) | {option.name: make_value(option, text)}
        for option, text in itertools.product(list_text_options(declaration), WRONG_TEXTS)
    ]
    assert [problem for values in forms if (problem := submit_form(declaration, values))] == []


@pytest.mark.parametrize("declaration", FLOWS, ids=lambda declared: declared.flow.name)
def test_any_two_fields_give_a_run_a_name_and_options_or_bad_input(declaration: type[FlowOptions]) -> None:
    conflicts = 0
    for pair, text in itertools.product(itertools.combinations(declaration.options(), 2), (*WRONG_TEXTS, "a\0b")):
        values = fill_required_fields(declaration) | {option.name: make_value(option, text) for option in pair}
        assert CLUSTER in format_flow_run_name(declaration, {"cluster": CLUSTER, **values})
        try:
            read_form_options(declaration, values)
        except InputError as error:
            assert error.remedy  # noqa: PT017 - most pairs are valid
            conflicts += text.isprintable()
    assert conflicts or declaration is not RestoreKeys


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize("declaration", [BootstrapCluster, DisasterRestore, RestoreKeys])
def test_any_two_sources_of_data_are_no_failure_and_call_nobody(declaration: type[FlowOptions]) -> None:
    sources = {"snapshot": "latest", "from_snapshot": "latest", "undo": "2", "undelete": "shop", "clone": True}
    sources |= {"file": "/none.db", "from_data_dir": "etcd-01:/none", "from_cluster": CLUSTER, "apply": "0" * 12}
    fields = [(name, value) for name, value in sources.items() if hasattr(declaration, name)]
    forms = [fill_required_fields(declaration) | dict(pair) for pair in itertools.combinations(fields, 2)]
    assert [problem for values in forms if (problem := submit_form(declaration, values))] == []


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize("declaration", [RestoreDrill, VerifySnapshots, RestoreKeys])
def test_a_wrong_scratch_directory_is_bad_input(declaration: type[FlowOptions]) -> None:
    values = {"snapshot": "latest", "prefixes": ["/"]} if declaration is RestoreKeys else {}
    with FormRun() as run, pytest.raises(InputError, match="no directory can be created in /dev/null/scratch"):
        run_form(declaration, values | {"scratch": "/dev/null/scratch"})
    assert run.events == []


def type_advice(advice: str, declaration: type[FlowOptions], values: dict[str, Any]) -> Form:
    """Fill in the form that the first suggestion in a text names, with nothing but what the text says."""
    wrong_field = next((name for name, value in values.items() if value in (TYPO, [TYPO])), [*values][-1])
    if advice.startswith("omit "):
        return declaration, {name: value for name, value in values.items() if name != wrong_field}
    if named := re.search(r"deployment ([\w-]+)/\S+ with ([^`]+)", advice):
        declaration, values, advice = next(flow for flow in FLOWS if flow.flow.name == named[1]), {}, named[2]
    options = {format_field_title(option.name): option for option in declaration.options()}
    titles = "|".join(options)
    typed = re.findall(rf'({titles}): ("[^"]+"|[^\s,;]+)', advice) or re.findall(rf""""({titles})" \(('')""", advice)
    if not (named or typed):  # another value for the field with the typo, or that was filled in last
        suggestion = re.search(r"(?:write|use|specify) (?:one of ([\w-]+)|('[^']+'|latest|\d{8}T[\w-]+))", advice)
        assert suggestion, f"there is nothing to type: {advice}"
        typed = [(format_field_title(wrong_field), suggestion[1] or suggestion[2])]
    return declaration, values | {options[title].name: make_value(options[title], text) for title, text in typed}


def follow_advice(declaration: type[FlowOptions], values: dict[str, Any]) -> list[str]:
    """Submit a form, and type the advice of each refusal until a run succeeds; return that advice."""
    followed = list[str]()
    while True:
        try:
            with FormRun():
                run_form(declaration, values)
        except (InputError, Refused) as error:
            deployed = DeployedCluster(CLUSTER, DEFAULT_WORK_POOL, declaration.flow.name)
            advice = deployed.format_message(error.remedy or "")
        else:
            return followed
        assert advice not in followed, f"the advice goes round in a circle: {followed}"
        followed.append(advice)
        declaration, values = type_advice(advice, declaration, values)


# Extended: the next test follows one piece of advice of each kind.
@pytest.mark.extended
@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("declaration", "option"),
    [
        pytest.param(declaration, option, id=f"{declaration.flow.name}-{option.name}")
        for declaration in FLOWS
        # The site's only member can't be replaced, and a worker's check needs Prefect's server.
        if declaration not in (ReplaceMember, CheckCluster)
        for option in list_text_options(declaration)
        if option.name not in FIELDS_THAT_ONLY_THE_USER_KNOWS
    ],
)
def test_the_advice_for_a_typo_in_any_field_leads_to_a_run_that_succeeds(
    declaration: type[FlowOptions], option: FlowOption
) -> None:
    others = {name: value for name, value in fill_required_fields(declaration).items() if name != option.name}
    follow_advice(declaration, others | {option.name: make_value(option, TYPO)})


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("declaration", "values"),
    [
        (BootstrapCluster, {"from_snapshot": "latest"}),
        (RemoveMember, {"member": "etcd-01", "plan_only": True}),
        (DisasterRestore, {"plan_only": True}),
        (RestoreKeys, {"plan_only": True, "prefixes": ["/"]}),
        (RestoreKeys, {"plan_only": True, "snapshot": "latest"}),
        (VerifySnapshots, {"snapshots": [TYPO]}),
        (RestoreDrill, {"snapshot": "NOW"}),
    ],
)
def test_advice_that_is_typed_as_it_stands_leads_to_a_run_that_succeeds(
    declaration: type[FlowOptions], values: dict[str, Any]
) -> None:
    now = f"{datetime.now(UTC):%F %T}"
    assert follow_advice(declaration, {name: now if value == "NOW" else value for name, value in values.items()})


def test_the_advice_for_all_keys_restores_them_when_it_is_typed_as_it_stands(site: DemoSite) -> None:
    site.write_keys("deleted")
    site.run("snapshot-backup", CLUSTER)
    site.run("etcdctl", CLUSTER, "--", "del", "/services/deleted")
    deployed = DeployedCluster(CLUSTER, DEFAULT_WORK_POOL, "restore-keys")
    typed_prefix = deployed.format_message(Options("--prefix", "")).partition(": ")[2]
    with FormRun():
        report = run_form(RestoreKeys, {"snapshot": "latest", "prefixes": [typed_prefix]})
    values = {"apply": report.plan}
    with FormRun(), pytest.raises(Refused) as refusal:
        run_form(RestoreKeys, values)
    advice = deployed.format_message(refusal.value.remedy or "")
    assert advice == f"run again with Confirm: {CLUSTER}"
    with FormRun():
        run_form(RestoreKeys, values | {"confirm": CLUSTER})
    assert "/services/deleted" in site.run("etcdctl", CLUSTER, "--", "get", "/services/deleted")


def test_the_listed_time_of_a_snapshot_leads_to_that_snapshot(site: DemoSite) -> None:
    site.run("snapshot-backup", CLUSTER, "--reason", "listed")
    row = next(line for line in site.run("snapshots", "list", CLUSTER).splitlines() if line.endswith("listed"))
    (listed_time,) = re.findall(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", row)
    with FormRun(), pytest.raises(InputError) as refusal:
        run_form(RestoreDrill, {"snapshot": f"at {listed_time} UTC"})
    advised_id = re.findall(r"specify ([\w-]+)", str(refusal.value.remedy))[0]
    assert advised_id.endswith(row.split()[0])
    with FormRun():
        run_form(RestoreDrill, {"snapshot": advised_id})


@pytest.mark.parametrize(
    ("pasted", "meant"),
    [
        ({"snapshot": " 'before 2026-11-24\u00a014:30 UTC'\n"}, {"snapshot": "before 2026-11-24 14:30 UTC"}),
        ({"namespaces": ["shop\u200b ", ""]}, {"namespaces": ("shop",)}),
        ({"prefixes": ["''"], "keys": ["''"]}, {"prefixes": ("",), "keys": ("''",)}),
        ({"reason": '"a" or "b"'}, {"reason": '"a" or "b"'}),
        ({"prefixes": [" "], "keys": ["'a' "]}, {"prefixes": (" ",), "keys": ("'a' ",)}),
    ],
)
def test_pasted_values_are_trimmed_but_keys_are_not(pasted: dict[str, Any], meant: dict[str, Any]) -> None:
    options = read_form_options(RestoreKeys, pasted)
    assert {name: getattr(options, name) for name in meant} == meant
