"""When check-cluster runs."""

from deployments.server.specs import Placement, build_deployment_specs
from tests.support.config import etcd_specs as specs


def test_all_data_is_compared_once_a_day_between_two_hourly_checks() -> None:
    deployments = build_deployment_specs({"prod-a": specs.make_cluster()}, Placement("pool"))
    (check,) = (deployment for deployment in deployments if deployment.flow.name == "check-cluster")
    hourly, daily = check.schedules.values()
    assert (hourly["parameters"], daily["parameters"]) == ({"cluster": "prod-a"}, {"cluster": "prod-a", "deep": True})
    hourly_minute, *hourly_fields = hourly["schedule"]["cron"].split()
    daily_minute, daily_hour, *daily_fields = daily["schedule"]["cron"].split()
    assert (hourly_fields, daily_hour.isdigit(), daily_fields) == (["*"] * 4, True, ["*"] * 3)
    assert abs(int(hourly_minute) - int(daily_minute)) == 30
