"""Reads the constraints in a migration plan."""


def constraints(plan):
    return list(plan.specs.services[0].task_template.placement.constraints)
