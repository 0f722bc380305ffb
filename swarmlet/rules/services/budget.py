"""Which services share a disruption budget, and how a wait for one is shown.

`manager.orchestrator.budget` decides what a budget allows.
"""

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL


def budget_group(spec: pb.ServiceSpec) -> tuple[str, str] | None:
    """Returns the stack and the name of the service's group, if it has one.

    Two stacks of one file, such as staging and production, must not wait for each other.
    """
    group = spec.disruption_budget.group
    return (spec.labels.get(STACK_LABEL, ""), group) if group else None


def allows_no_stop(spec: pb.ServiceSpec) -> bool:
    """Whether the service has a budget of 0, so that a task may stop only after its successor has started."""
    return spec.HasField("disruption_budget") and not spec.disruption_budget.max_unavailable


def raises_budget(before: pb.ServiceSpec, after: pb.ServiceSpec) -> bool:
    """Whether the change lets more replicas be missing, or removes the budget."""
    is_higher = after.disruption_budget.max_unavailable > before.disruption_budget.max_unavailable
    return before.HasField("disruption_budget") and (is_higher or not after.HasField("disruption_budget"))


def describe_wait(wait: pb.BudgetWait) -> str:
    """Returns a message that says why a disruption budget delays a change, and how to continue anyway."""
    return f"{wait.reason}. To go on anyway: {wait.remedy}"
