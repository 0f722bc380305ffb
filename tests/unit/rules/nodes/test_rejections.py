"""The errors of engines that count as something that a node lacks."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.nodes.rejections import cause_of
from swarmlet.runtime.docker.images.pulls import _pull_error


def cause_in(error):
    return cause_of(pb.Task(status=pb.TaskStatus(state=pb.TASK_STATE_FAILED, err=error)))


@pytest.mark.parametrize(
    "error",
    [
        "failed to discover GPU vendor from CDI: no known GPU vendor found",
        "CDI device injection failed: unresolvable CDI devices nvidia.com/gpu=all",
    ],
)
def test_a_missing_gpu_is_recognized_on_engine_29(error):
    assert cause_in(error) is cause_in("could not select device driver") is not None


@pytest.mark.parametrize("prefix", ["error from registry", "toomanyrequests"])
def test_a_rate_limit_is_named_first_and_still_counts_as_a_missing_image(prefix):
    reason = f"{prefix}: You have reached your unauthenticated pull rate limit."

    error = str(_pull_error("nginx:latest", b"", reason))

    assert error.startswith("registry rate limit reached") and "--with-registry-auth" in error
    assert cause_in(error) is not None
