"""What a new task needs besides the name of its image: a registry login, and the image of a rollback."""

from swarmlet.api import pb


def complete_image(task: pb.Task, service: pb.Service) -> None:
    """Sets the task's registry credentials to those that the service now has for the task's image.

    Also sets `task.rollback_image` to the previous spec's image, or to empty if the task has that image.
    """
    container = task.spec.container_spec
    present, previous = (spec.task_template.container_spec for spec in (service.spec, service.previous_spec))
    # Credentials that were copied from an earlier task may have expired.
    logins = (candidate.pull_auth for candidate in (present, previous) if candidate.image == container.image)
    if login := next(logins, b""):
        container.pull_auth = login
    task.rollback_image = "" if previous.image == container.image else previous.image
