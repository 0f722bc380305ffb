"""A whole cluster on one machine, for trying it out, for tests and for measurements.

Every node is one daemon with its own state directory and loopback address, a host with namespaces and an
engine of its own, or a virtual machine. Nodes are started, and made to fail, from outside, as by an operator
or a power failure. Nothing here is imported by the product itself.

    layout        what a lab is made of, on disk, before anything runs
    processes     finding, stopping and killing what belongs to a node, by its marker
    pidfiles      finding the processes of virtual machines, also on a Mac
    containers    finding, pausing and killing what a node runs on a Docker Engine
    partitions    cutting a node off the network
    hosts         namespaces as hosts, each with its engine, and the switch between them
    hostinit      the first process of such a host
    rootfs        root file systems of other Debians for hosts, and the release that they run
    hostroot      how a host gets such a root file system
    mounts        mounts, as the kernel makes them
    engines       whether an engine answers, and loading images into it
    images        images that all engines of a lab have
    backends      the same operations for nodes that share the machine and for nodes that are hosts
    client        talking to a node over its local socket
    view          the state of the nodes, for every kind of lab
    cluster       the lab as a whole: up, start, kill, down
    power         stopping and starting a whole lab
    vms           the lab of virtual machines
    loadgen       a constant stream of HTTP requests that counts what fails
    example, web  the web service that the lab suggests and shows
    router_image  an image of the router without a registry
    demo, show    a real cluster whose nodes are killed, shown step by step
    cli           the commands
"""
