"""`swarmlet stack history`: the deployments that `stack rollback` can undo."""

from swarmlet.api import pb
from swarmlet.cli.commands.service.history import created_columns
from swarmlet.cli.images.resolve import LocalNames
from swarmlet.cli.output.formatting import write_rows
from swarmlet.client.client import Client
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.control.changes.revision_changes import HistoryEntry
from swarmlet.rules.commands.records import stack_subject, unfinished
from swarmlet.stack.history import past_deployments, read_histories, truncated_histories
from swarmlet.stack.outcomes import new_images, outcome_of

_HEADERS = {
    "Steps": "STEPS",
    "CreatedSince": "CREATED",
    "CreatedAt": "CREATED AT",
    "Author": "AUTHOR",
    "Commit": "COMMIT",
    "Outcome": "OUTCOME",
    "Images": "IMAGES",
}


def write_history(client: Client, stack: str, template: str | None) -> None:
    """Prints the stack's deployments, the oldest first."""
    histories = result_of(read_histories(cluster_of(client), stack))
    deployments = past_deployments(stack, histories)
    local_names = LocalNames(client)
    work = client.read(client.control.GetWork, pb.GetWorkRequest(name=stack_subject(stack))).work
    unfinished_since_ns = [record.started_at.ToNanoseconds() for record in unfinished(work)]
    rows = []
    for index, deployment in enumerate(deployments):
        if truncated_histories(stack, histories, deployment):
            # It may lack services, and its number may be wrong.
            continue
        first, last = deployment[0][1], deployment[-1][1]
        outcome = outcome_of(deployment, histories)
        if outcome == "deployed" and any(ns <= last.created_at.ToNanoseconds() for ns in unfinished_since_ns):
            outcome = "unfinished"
        services_by_image: dict[str, list[str]] = {}
        for spec in new_images(deployment, histories):
            services_by_image.setdefault(local_names.describe(spec), []).append(spec.name)
        images = (
            f"{image} ({', '.join(name.removeprefix(f'{stack}_') for name in names)})"
            for image, names in services_by_image.items()
        )
        rows.append(
            {
                "Steps": len(deployments) - index,
                **created_columns(first),
                "Author": HistoryEntry(first, []).author,
                "Commit": first.deployment.commit[:12],
                "Outcome": outcome,
                "Images": ", ".join(images),
            }
        )
    write_rows(rows, _HEADERS, [key for key in _HEADERS if key != "CreatedAt"], template=template)
