"""Builds service specs."""

from swarmlet.api import pb


def spec(image="app:2", *, placement=None, login=b"", replicas=3, port=None, **fields):
    template = {"container_spec": {"image": image, "pull_auth": login}, "placement": placement}
    if port is not None:
        fields["endpoint_spec"] = {"ports": [{"published_port": port[0], "target_port": port[1]}]}
    return pb.ServiceSpec(task_template=template, mode={"replicated": {"replicas": replicas}}, **fields)
