"""Declaring flows: one class per flow. Its command, form, deployment and docs page are generated from that class.

Does not import Prefect or pydantic, because ``etcd-flows --help`` loads all declarations.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, dataclass_transform

from tasks.base.messages import Command, Wording
from tasks.base.overrides import Override

if TYPE_CHECKING:  # a dataclass evaluates its annotations, which would carry out a lazy import
    from tasks.base.config.cluster import Cluster, ClusterCapability


@dataclass(frozen=True)
class FlowInfo:
    """Everything about a flow except its options.

    Args:
        name: Name of the flow and its command. The function is ``flows.NAME.NAME``, with underscores.
        run_name: Name of its runs in Prefect's UI, with options in braces.
        section: Section in the output of ``etcd-flows --help``; empty for a flow without a command.
        examples: Arguments for the examples in its help.
        deployment: Whether each cluster has its own deployment, or all share one; those of ``rare`` flows are shared,
            and listed last. A shared deployment has one schedule for each cluster that wants one.
        schedule: Cron expression (UTC) for a cluster; None to run on demand only.
        scheduled_parameters: Parameters of scheduled runs.
        daily_parameters: For a flow with an hourly schedule: the parameters of one more run a day.
        needs: What it can't do without: ``members`` that respond, also with `endpoints`; ``hosts`` with SSH access; or
            a ``setup`` by etcd-flows.
        confirmation: Whether each run that is no plan needs the cluster's name in the option ``confirm``. With
            ``or approval``, a run of a deployment is left to the flow, which asks for an approval instead.
        applies_to: Whether the flow can be used with a cluster.
        skip_if_late: Whether a scheduled run is skipped if it would start more than an hour late. For flows that
            restart members.
        always_running: Whether a run should be active at all times. Such runs do not use the slots of other scheduled
            runs, do not end during a pause, and are started as soon as they are enabled, and after a crash.
        unfinished_work: What an interrupted run may leave behind; empty if the flow only reads.
    """

    name: str
    run_name: str
    section: Literal["Set up", "Maintain", "Monitor", "Back up", "Restore", ""]
    examples: tuple[str, ...] = ()
    deployment: Literal["per cluster", "shared", "rare"] = "rare"
    schedule: Callable[[Cluster], str | None] = lambda cluster: None
    scheduled_parameters: Mapping[str, Any] = field(default_factory=dict)
    daily_parameters: Mapping[str, Any] = field(default_factory=dict)
    needs: ClusterCapability = "hosts"
    confirmation: Literal["", "required", "or approval"] = ""
    applies_to: Callable[[Cluster], bool] = lambda cluster: True
    skip_if_late: bool = False
    always_running: bool = False
    unfinished_work: str = ""

    @property
    def module_name(self) -> str:
        """Name of the flow's module and function."""
        return self.name.replace("-", "_")

    @property
    def entrypoint(self) -> str:
        """The entrypoint for Prefect: a module path, so that workers need the installed package, and no checkout."""
        return f"flows.{self.module_name}.{self.module_name}"


def format_field_title(parameter: str) -> str:
    """Return what a parameter is called in a form: ``Plan only`` for ``plan_only``."""
    return parameter.replace("_", " ").capitalize()


#: Tag of all our deployments; others are never changed.
DEPLOYMENT_TAG = "etcd-flows"
#: Tag of the deployments that clusters share; the others have the name of their cluster instead.
SHARED_DEPLOYMENT_TAG = "any-cluster"


@dataclass(eq=False)
class FlowOption:
    """An option of a flow.

    Args:
        help: Complete sentences, for the command line, forms and docs.
        default: Default value; ``...`` if the option is required.
        flags: Flags on the command line; only the first one is documented. None for ``--name-of-the-option``; empty if
            the option exists only in forms and the API.
        metavar: Placeholder for the value in help texts.
        choices: Values that a form offers. The flow validates them itself, because its error message is more helpful.
        argument: Whether it is a positional argument of the command.
        is_exact: Whether spaces and quotes around a value from a form belong to it, as they may to a key.
        type: Type of its value: str, bool, int, float, ``tuple[str, ...]`` or a Literal of words.
    """

    help: Wording
    default: Any = ...
    flags: tuple[str, ...] | None = None
    metavar: str | None = None
    choices: Callable[[], Iterable[str]] | None = None
    minimum: int | None = None
    maximum: int | None = None
    argument: bool = False
    is_exact: bool = False
    name: str = ""
    type: Any = None

    def __set_name__(self, owner: type, name: str) -> None:
        """Take name and type from the class that declares the option."""
        self.name, self.type = name, owner.__annotations__[name]

    @property
    def required(self) -> bool:
        """Whether it has no default."""
        return self.default is ...

    @property
    def cli_flags(self) -> tuple[str, ...]:
        """Flags on the command line."""
        if self.flags is not None:
            return self.flags
        return (f"--{self.name.replace('_', '-')}",)


def option(help: Wording, default: Any = ..., **attributes: Any) -> Any:
    """Declare an option; ``attributes`` are further fields of :class:`FlowOption`."""
    return FlowOption(help, default, **attributes)


# Options that many flows have.

#: Ways to specify a snapshot.
SNAPSHOT_SELECTOR_HELP = (
    "`latest` (with all stored changes), an id, its end or its start, 'before 2026-11-24 14:30 UTC', or the state "
    "'at 2026-11-24 15:32:10+01:00' or 'at revision 123456'"
)


def plan_only_option(help: Wording = "Show the plan and change nothing.") -> Any:
    """Declare the option that only shows the plan."""
    return option(help, False, flags=("--plan",))


def confirm_option(otherwise: str = "nothing is changed") -> Any:
    """Declare the option for the confirmation, which is the name of the cluster."""
    return option(f"Name of the cluster, as confirmation; without it {otherwise}.", "", metavar="NAME")


def approval_seconds_option() -> Any:
    """Declare the option for the time that a plan waits for its approval."""
    return option(
        "How long a run of a deployment waits for the approval of its plan, in seconds; then it fails and nothing is "
        "changed.",
        3600.0,
        flags=(),
        minimum=1,
        maximum=30 * 86400,
    )


def requested_by_option(stored_in: str) -> Any:
    """Declare the option for the person who requested the run."""
    return option(
        f"Who asked for this; stored in the {stored_in}. On the command line, by default your user and machine.",
        "",
        metavar="NAME",
    )


def reason_option(stored_in: str) -> Any:
    """Declare the option for the reason of the run."""
    return option(f"Why this is done; stored in the {stored_in}.", "", metavar="TEXT")


def store_option(help: str = "Use only this store; by default the first one that has the snapshot.") -> Any:
    """Declare the option that selects a store."""
    return option(help, "", metavar="NAME")


TRUST_SIGNER_HELP = (
    "Use the backups of a lost machine whose key the cluster file does not list; a refusal shows its fingerprint. This "
    "trusts their data for one run, and no cluster file or CA in them. Repeatable."
)


def trust_signers_option() -> Any:
    """Declare the option that trusts further signers for the data of one run."""
    return option(TRUST_SIGNER_HELP, (), flags=("--trust-signer",), metavar="FINGERPRINT")


def scratch_option() -> Any:
    """Declare the option for the directory of large temporary files."""
    text = "Directory with free space for twice the database; by default $TMPDIR or /var/tmp."
    return option(text, "", metavar="DIR")


def accept_option(*overrides: Override) -> Any:
    """Declare the option that overrides safety checks; ``overrides`` are those that the flow may ask for."""
    text = "Override this safety check; a refusal shows its name. Repeatable."
    return option(text, (), metavar="CHECK", choices=lambda: [override.value for override in overrides])


def preflight_accept_option(*overrides: Override) -> Any:
    """Like :func:`accept_option`, for a flow with preflight checks, which can be overridden, too."""

    def list_choices() -> list[str]:
        preflight_checks = resolve_name("tasks.health.preflight:list_blocking_checks")()
        return [*(override.value for override in overrides), *preflight_checks]

    return replace(accept_option(), choices=list_choices)


@dataclass_transform(kw_only_default=True, field_specifiers=(option,))
class FlowOptions:
    """Base class of all declarations. An instance contains the options of one run.

    The docstring of a declaration describes the flow; its first line is the summary. Declarations are not dataclasses,
    because creating 13 of those takes a quarter of the time that ``--help`` may take.
    """

    flow: ClassVar[FlowInfo]

    def __init__(self, **values: Any) -> None:
        for declared in self.options():
            value = values.pop(declared.name) if declared.required else values.pop(declared.name, declared.default)
            setattr(self, declared.name, value)
        if values:
            raise TypeError(f"{self.flow.name} has no option {', '.join(values)}")

    @classmethod
    def options(cls) -> tuple[FlowOption, ...]:
        """Return all options, in the order of their declaration."""
        return tuple(value for value in vars(cls).values() if isinstance(value, FlowOption))

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, Any]) -> Self:
        """Create the options of a run.

        Args:
            parameters: Parameters from Prefect or the command line, with lists for tuples and None for defaults.
        """
        values = {name: tuple(value) if isinstance(value, list) else value for name, value in parameters.items()}
        return cls(**{name: value for name, value in values.items() if value is not None})

    def to_cli_args(self, *without: str) -> tuple[str, ...]:
        """Return the flags and values that repeat these options on the command line; defaults are left out.

        Args:
            without: Names of options to leave out.
        """
        words = list[str]()
        for declared in self.options():
            value = getattr(self, declared.name)
            if declared.name in without or declared.argument or not declared.cli_flags or value == declared.default:
                continue
            for item in value if isinstance(value, tuple) else (value,):
                words += [declared.cli_flags[0]] if item is True else [declared.cli_flags[0], str(item)]
        return tuple(words)

    def to_command(self, cluster: Cluster) -> Command:
        """Return the command that runs the flow again with these options."""
        arguments = [getattr(self, declared.name) for declared in self.options() if declared.argument]
        return Command(self.flow.name, *filter(None, arguments), *self.to_cli_args(), cluster=cluster)

    @property
    def unfinished_work(self) -> str:
        """What a run with these options may leave behind if it is interrupted; empty if it only reads."""
        return "" if getattr(self, "plan_only", False) else self.flow.unfinished_work

    def run_name(self, cluster_name: str) -> str:
        """Return the name of a run with these options in Prefect's UI."""
        return self.flow.run_name.format(cluster=cluster_name, **vars(self))
