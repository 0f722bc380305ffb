"""A stack whose image, config and secret have versions, and a swarm that records what tasks get."""

from functools import partial

from swarmlet.api import pb
from swarmlet.control.audit import AuthoredControl
from swarmlet.control.serving.frontend import send_request
from tests.builders import a_node
from tests.unit.compose.compose_files import a_stack
from tests.unit.stack.swarm import Swarm

SHOP = """
services:
  db: {image: "${DB}", secrets: [pw]}
  web:
    image: "${IMAGE}"
    configs: [site]
    secrets: [pw]
    depends_on: [db]
    pre_start: [{image: "${STEP}"}]
    deploy: {replicas: 3, update_config: {failure_action: "${ON_FAILURE}"}}
    x-swarmlet: {update_canary: "${CANARY}"}
  worker: {image: "${IMAGE}", configs: [site], depends_on: [web]}
configs: {site: {content: "${SITE}"}}
secrets: {pw: {environment: PW}}
"""


def shop(version: int, text: str = SHOP, **given: str):
    variables = {"IMAGE": f"app:{version}", "SITE": f"site{version}", "PW": f"pw{version}"}
    defaults = {"DB": "db:1", "STEP": "done:1", "ON_FAILURE": "pause", "CANARY": "0"}
    return a_stack(text, **(defaults | variables | given))


class RecordingSwarm(Swarm):
    def __init__(self) -> None:
        super().__init__(a_node())
        self.call = partial(send_request, AuthoredControl(self.control, pb.Author(kind="user", name="ann")))
        self._given: dict[str, tuple[str, str]] = {}
        self._taken = 0
        self.checks.append(lambda _: self._record())

    def _record(self) -> None:
        for task in self.view.tasks:
            if task.id not in self._given:
                name = task.service_name.removeprefix("shop_") + (".pre_start" if task.one_off else "")
                self._given[task.id] = name, self.given_to(task)

    def given_to(self, task: pb.Task) -> str:
        """Returns the task's image and the data of its configs and secrets, as one string."""
        container = task.spec.container_spec
        files = [self.view.configs.get(config.config_id) for config in container.configs]
        files += [self.view.secrets.get(secret.secret_id) for secret in container.secrets]
        return " ".join([container.image, *(file.spec.data.decode() for file in files)])

    def new_tasks(self) -> list[tuple[str, str]]:
        """Returns the service key and `given_to` of each task created since the last call, in order."""
        found = list(self._given.values())[self._taken :]
        self._taken = len(self._given)
        return found

    def runs(self, key: str) -> list[str]:
        """Returns `given_to` of each running task of a service, sorted."""
        return sorted(map(self.given_to, self.running(f"shop_{key}")))

    def update(self, key: str, **fields):
        service = self.service(f"shop_{key}")
        return self.ask("update_service", service_id=service.id, version=service.version.index, **fields)

    def update_data(self, kind: str, name: str, data: str, **fields):
        current = self.view.table_of_kind(kind).by_name(name)
        spec = type(current.spec)(labels=current.spec.labels, data=data.encode())
        request = {f"{kind}_id": current.id, "version": current.version.index}
        return self.ask(f"update_{kind}", spec=spec, **request, **fields)

    def revisions(self, key: str):
        return self.view.history.revisions_of(self.service(f"shop_{key}").id)
