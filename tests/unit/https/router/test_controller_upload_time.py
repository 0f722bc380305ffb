"""Every entry point that serves routes allows long uploads."""

import pytest

from swarmlet.api import pb
from swarmlet.https.router.controller import router_spec


@pytest.mark.parametrize(("proxies", "entry_points"), [([], {"https"}), (["10.0.0.0/8"], {"http", "https"})])
def test_uploads_may_take_ten_minutes_behind_a_proxy_too(proxies, entry_points):
    arguments = router_spec(pb.RouterConfig(trusted_proxies=proxies)).task_template.container_spec.args

    assert {word.split(".")[1] for word in arguments if word.endswith("readTimeout=10m")} == entry_points
