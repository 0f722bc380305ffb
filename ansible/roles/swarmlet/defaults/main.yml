---
# More flags for `swarmlet daemon`, one an item.
swarmlet_daemon_flags: []

# Labels of the node, for constraints and preferences of services. Others that it has are kept.
swarmlet_labels: {}

# The firewall that is told who the other nodes are: ufw, firewalld or none.
# "auto" takes what is active on the host.
swarmlet_firewall: auto

# The IPv4 address or the interface for packets of containers between nodes, as wg0. Empty: `swarmlet_address`.
swarmlet_data_path_addr: ""

# UDP, for packets of containers between nodes. A swarm keeps the port that it was made with.
swarmlet_data_path_port: 4789

# Swarmlet answers at /run/docker.sock, so that plain `docker` reaches the swarm. This restarts the engine once,
# and is refused while containers run there.
swarmlet_as_docker: false

# Off for hosts that share a kernel with others, as containers do.
swarmlet_kernel_settings: true

# Where releases lie, with their Python; the link `current` is the one that runs.
swarmlet_directory: /opt/swarmlet

swarmlet_packages: [iproute2, iptables, nftables]

# Upgrades: whether a node's tasks move away first, and how long to wait for each thing to happen.
swarmlet_drain: true
swarmlet_patience_seconds: 300

# Whether upgrade.yml may replace a newer release.
swarmlet_allow_downgrade: false
