"""A bucket's lifecycle rules: they must not remove snapshots, and have to remove the versions of deleted ones.

Sources: Amazon S3 API, "LifecycleRule"; Google Cloud Storage, "Configuration examples for Object Lifecycle Management".
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from xml.etree import ElementTree

from tasks.base.config.snapshots import S3_ARCHIVE_CLASSES
from tasks.data.snapshots.stores.backend import LifecycleProblem
from tasks.data.snapshots.stores.retries import retry_request
from tasks.data.snapshots.stores.s3_bucket import RAW_BODY, S3Bucket
from tasks.data.snapshots.stores.s3_errors import parse_s3_error_response
from tasks.errors import StoreError

#: A rule in Amazon's form, as boto3 returns it.
LifecycleRule = dict[str, Any]

_RULE_REMEDY = (
    "use a lifecycle rule that removes only noncurrent versions (NoncurrentVersionExpiration; at Google, IsLive: "
    "false); snapshots.retention removes old snapshots"
)
#: Google's conditions that no current object meets.
_NONCURRENT_CONDITIONS = ("DaysSinceNoncurrentTime", "NoncurrentTimeBefore", "NumberOfNewerVersions")


def read_lifecycle_rules(bucket: S3Bucket) -> list[LifecycleRule] | None:
    """Return the rules of a bucket; None if the server or the credentials don't allow to read them.

    Raises:
        StoreUnavailable: There was no answer.
    """

    def request() -> dict[str, Any]:
        with bucket.translate_errors("read the lifecycle rules"):
            return bucket.call("get_bucket_lifecycle_configuration")

    try:
        response = retry_request(request)
    except StoreError as error:
        error_response = parse_s3_error_response(error.__cause__)
        if error.transient and (error_response is None or error_response.code.isdigit()):
            raise
        return [] if error_response and error_response.code == "NoSuchLifecycleConfiguration" else None
    rules: list[LifecycleRule] = response.get("Rules", [])
    return rules if all("Status" in rule for rule in rules) else list(convert_google_rules(response[RAW_BODY]))


def convert_google_rules(document: bytes) -> Iterator[LifecycleRule]:
    """Yield Google's rules that delete, in Amazon's form. All of its storage classes can be read immediately. Pure."""
    rules = ElementTree.fromstring(document).findall("{*}Rule")  # noqa: S314 - boto3 has parsed it in the same way
    for number, rule in enumerate(rules, 1):
        if rule.find("{*}Action/{*}Delete") is None:
            continue
        is_for_noncurrent = rule.findtext("{*}Condition/{*}IsLive") == "false" or any(
            rule.findtext(f"{{*}}Condition/{{*}}{name}", "0") != "0" for name in _NONCURRENT_CONDITIONS
        )
        action = {"NoncurrentVersionExpiration": {}} if is_for_noncurrent else {"Expiration": {"Days": 0}}
        prefixes = [element.text or "" for element in rule.findall("{*}Condition/{*}MatchesPrefix/{*}Prefix")]
        for prefix in prefixes or [""]:
            yield {"ID": f"no. {number}", "Status": "Enabled", "Prefix": prefix, **action}


def find_lifecycle_problem(
    rules: Sequence[LifecycleRule] | None, key_prefix: str, tags: Mapping[str, str], keeps_versions: bool
) -> LifecycleProblem | None:
    """Return the first rule that removes or archives current objects below a prefix, or that a rule is missing. Pure.

    Args:
        rules: None if they can't be read.
        keeps_versions: Whether a deleted object stays as a noncurrent version, until a rule removes it.
    """
    if rules is None:
        text = "it keeps deleted snapshots as noncurrent versions, and its lifecycle rules can't be read"
        remedy = "allow s3:GetLifecycleConfiguration, or make sure yourself that a rule removes noncurrent versions"
        return LifecycleProblem(text, remedy) if keeps_versions else None
    own_rules = [rule for rule in rules if _applies_to_store(rule, key_prefix, tags)]
    for rule in own_rules:
        subject = f"its lifecycle rule {rule.get('ID', '')!r}"
        if rule.get("Expiration", {}).keys() & {"Days", "Date"}:
            return LifecycleProblem(f"{subject} deletes snapshots by age, even those that must be kept", _RULE_REMEDY)
        if any(transition.get("StorageClass") in S3_ARCHIVE_CLASSES for transition in rule.get("Transitions", ())):
            return LifecycleProblem(f"{subject} archives snapshots, so that restores take hours longer", _RULE_REMEDY)
    if keeps_versions and not any("NoncurrentVersionExpiration" in rule for rule in own_rules):
        text = "no lifecycle rule removes noncurrent versions: deleted snapshots take up space forever"
        return LifecycleProblem(text, _RULE_REMEDY)
    return None


def _applies_to_store(rule: LifecycleRule, key_prefix: str, tags: Mapping[str, str]) -> bool:
    rule_filter = rule.get("Filter", {})
    rule_filter = rule_filter.get("And", rule_filter)
    prefix = rule_filter.get("Prefix", rule.get("Prefix", ""))
    rule_tags = [*rule_filter.get("Tags", ()), *([rule_filter["Tag"]] if "Tag" in rule_filter else [])]
    return (
        rule["Status"] == "Enabled"
        and (key_prefix.startswith(prefix) or prefix.startswith(key_prefix))
        and all(tags.get(tag["Key"]) == tag["Value"] for tag in rule_tags)
    )
