---
argument_specs:
  main:
    short_description: Installs Swarmlet and starts its daemon
    options:
      swarmlet_address:
        description: The address at which the other nodes reach this one; set in the inventory, for all nodes.
        required: true
      swarmlet_directory:
        description: Where releases lie, with their Python.
      swarmlet_daemon_flags:
        description: More flags for `swarmlet daemon`.
        type: list
        elements: str
      swarmlet_data_path_addr:
        description: The IPv4 address or the interface for packets of containers between nodes; set in the inventory.
      swarmlet_data_path_port:
        description: UDP port for packets of containers between nodes, of a swarm that is made anew.
        type: int
      swarmlet_firewall:
        description: The firewall that is told who the other nodes are.
        choices: [auto, ufw, firewalld, none]
      swarmlet_as_docker:
        description: Whether Swarmlet answers at /run/docker.sock, in place of the engine.
        type: bool
      swarmlet_kernel_settings:
        description: Whether to load modules and to write sysctls.
        type: bool
      swarmlet_labels:
        description: Labels of the node.
        type: dict
