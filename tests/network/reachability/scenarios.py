"""The swarms and acts after each of which the table is checked. A scenario is a list of acts, in order."""

from ipaddress import ip_network

from tests.network.reachability.model import NOTICE_PORT, Network, Port, Service
from tests.network.reachability.table_lab import MANAGER, PROCESS_NODE, WORKER

BOTH = (MANAGER, WORKER)
FRONT = Network("front", (ip_network("10.1.1.0/24"), ip_network("fd00:1:1::/64")))
BACK = Network("back", (ip_network("10.1.2.0/24"), ip_network("fd00:1:2::/64")))
SEALED = Network("sealed", (ip_network("10.1.3.0/24"), ip_network("fd00:1:3::/64")), is_internal=True)


def tcp_and_udp(published, target, **options):
    return Port(published, target, "tcp", **options), Port(published, target, "udp", **options)


def deploying(lab):
    for network in (FRONT, BACK, SEALED):
        lab.create_network(network)
    lab.create(Service("web", BOTH, (FRONT,), tcp_and_udp(8080, 7000)))
    lab.create(Service("db", (WORKER,), (BACK,), tcp_and_udp(5432, 7000, host_ip="127.0.0.1")))
    lab.create(Service("vault", BOTH, (SEALED,)))
    lab.run_container(Service("guest", (WORKER,), (FRONT,)))


def publishing_ports_of_other_kinds(lab):
    address = str(lab.swarm.nodes[MANAGER].link_addresses[0])
    ports = (
        *tcp_and_udp(8081, 7000, source="preserve"),
        *tcp_and_udp(8082, 7000, host_ip=address),
        *tcp_and_udp(8083, 7001, mode="host"),
        Port(8084, 7001, mode="host", host_ip="127.0.0.1"),
    )
    lab.create(Service("edge", (WORKER,), (), ports))
    lab.run_container(Service("plain", (WORKER,)))


def removing_ports_of_other_kinds(lab):
    lab.update("edge", ports=(Port(8081, 7000),))


def publishing_an_internal_service(lab):
    lab.update("vault", ports=tcp_and_udp(8200, 7001))


def removing_the_internal_services_port(lab):
    lab.update("vault", ports=())


def rolling_back_to_the_internal_services_port(lab):
    lab.roll_back("vault")


def publishing_an_internal_service_and_rolling_back(lab):
    lab.update("vault", ports=())
    publishing_an_internal_service(lab)
    lab.roll_back("vault")


def changing_a_ports_number(lab):
    lab.update("web", ports=tcp_and_udp(8090, 7000))


def changing_a_ports_target(lab):
    lab.update("web", ports=tcp_and_udp(8090, 7001))


def moving_a_port_to_the_loopback(lab):
    lab.update("web", ports=tcp_and_udp(8090, 7001, host_ip="127.0.0.1"))


def rolling_back_a_port(lab):
    lab.roll_back("web")


def removing_one_protocol_of_a_port(lab):
    lab.update("db", ports=lab.swarm.services["db"].ports[:1])


def removing_the_last_port(lab):
    lab.update("db", ports=())


def adding_networks(lab):
    lab.update("db", networks=(BACK, FRONT, SEALED))


def removing_all_but_an_internal_network(lab):
    lab.update("db", networks=(SEALED,))


def rolling_back_networks(lab):
    lab.roll_back("db")


def adding_a_rule_to_docker_user(lab):
    lab.drop_outside(WORKER, is_on=True)


def removing_the_rule(lab):
    lab.drop_outside(WORKER, is_on=False)


def stopping_the_managers_daemon(lab):
    lab.stop_daemon(MANAGER)
    lab.commands.until(
        lambda: any(port == NOTICE_PORT for *_, port in lab.survey().listeners[WORKER]),
        "the worker listens for notices of crashed tasks",
    )


def stopping_the_workers_daemon(lab):
    """Without a manager, nobody gives the node up, however long the probes take."""
    lab.stop_daemon(WORKER)


def starting_the_daemons(lab):
    lab.start_daemon(WORKER)
    lab.start_daemon(MANAGER)


def removing_a_service(lab):
    lab.remove("web")


def leaving_the_swarm(lab):
    lab.leave(WORKER)


def deploying_beside_a_node_without_overlays(lab):
    lab.run_tasks_as_processes(PROCESS_NODE)
    deploying(lab)


def publishing_a_process(lab):
    lab.create(Service("script", (PROCESS_NODE,), (), tcp_and_udp(8100, 7001)))


def removing_the_port_of_the_process(lab):
    lab.update("script", ports=())


def losing_the_node_without_overlays(lab):
    lab.remove("script")
    lab.leave(PROCESS_NODE)
    lab.swarmlet("node", "rm", "--force", PROCESS_NODE)


SHORT = [
    deploying,
    publishing_an_internal_service,
    removing_the_internal_services_port,
    changing_a_ports_number,
    adding_a_rule_to_docker_user,
    removing_a_service,
]
PORTS = [
    deploying,
    publishing_an_internal_service,
    removing_the_internal_services_port,
    rolling_back_to_the_internal_services_port,
    publishing_an_internal_service_and_rolling_back,
    changing_a_ports_number,
    changing_a_ports_target,
    moving_a_port_to_the_loopback,
    rolling_back_a_port,
    removing_one_protocol_of_a_port,
    removing_the_last_port,
    publishing_ports_of_other_kinds,
    removing_ports_of_other_kinds,
]
NETWORKS_AND_NODES = [
    deploying,
    publishing_ports_of_other_kinds,
    adding_a_rule_to_docker_user,
    removing_the_rule,
    stopping_the_managers_daemon,
    stopping_the_workers_daemon,
    starting_the_daemons,
    removing_the_last_port,
    adding_networks,
    removing_all_but_an_internal_network,
    rolling_back_networks,
    removing_a_service,
    leaving_the_swarm,
]
WITHOUT_OVERLAYS = [
    deploying_beside_a_node_without_overlays,
    publishing_a_process,
    adding_a_rule_to_docker_user,
    removing_the_rule,
    changing_a_ports_number,
    changing_a_ports_target,
    removing_one_protocol_of_a_port,
    removing_the_last_port,
    removing_the_port_of_the_process,
    losing_the_node_without_overlays,
]
